"""Optimizers on the server: PyTorch's own, and outer optimizers for pseudo-gradients.

An optimizer that steps each element on its own can step any part of a parameter. :class:`OptimizerSpec` describes such
an optimizer in plain values. Its hyperparameters (learning rate, momentum, …) are those of the pushing agent and come
with each push, so learning rate schedulers work. :class:`TorchOptimizer` applies it to one partition. Where agents push
pseudo-gradients, :class:`OuterServerOptimizer` applies the strategy's outer optimizer instead, whose hyperparameters
are part of its text.

A partition is stepped in short ranges. Their temporary tensors are so small that malloc reuses the memory. A step of
Adam over 4 MiB at once gets new memory from the operating system each time and takes about ten times as long, mostly
for 2,000 page faults. A range never contains elements of two parameters: a parameter without a gradient is skipped, as
in PyTorch, and has its own step count.

In float32 and float64 the result does not depend on how a parameter is cut. In 16 bits it does: PyTorch rounds the last
elements of a range, which do not fill a vector register, differently. The same holds for ``fused=True``, which is used
if the agent's optimizer has it.
"""

from __future__ import annotations

import inspect
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec
import torch
from torch import Tensor

from stretto.core import OuterOptimizer
from stretto.core.registry import parse
from stretto.errors import UsageError
from stretto.parameter_server.messages import Rows, Update

if TYPE_CHECKING:
    from stretto.parameter_server.partitioning import Partition

INITIAL_STATE_OPTIONS: Final = ("initial_accumulator_value",)
"""Options that matter only when the optimizer's state is created."""
_RANGE_BYTES: Final = 256 << 10


def _without_wrappers(kind: type[torch.optim.Optimizer]) -> type[torch.optim.Optimizer]:
    """Return the optimizer class without PyTorch's wrappers.

    The guard against torch.compile would import it, which costs each communicator 1.3 s and 70 MB. The wrapper of
    ``step`` for hooks and profiling takes longer than the step of a small partition.
    """
    return type(kind.__name__, (kind,), {"add_param_group": inspect.unwrap(kind.add_param_group)})


class TorchOptimizer:
    """A ``torch.optim`` optimizer over the values of one partition."""

    def __init__(self, spec: OptimizerSpec, partition: Partition, values: Tensor) -> None:
        self.spec, self.partition = spec, partition
        self.ranges: list[tuple[int, int]] = []
        self._parameters: list[int] = []  # the parameter that each range belongs to
        self.params: list[Tensor] = []
        self._groups = sorted({piece.group for piece in partition.pieces})
        # The hyperparameters come with the first push.
        options = spec.flags | {"foreach": False, "fused": spec.flags.get("fused", False) and not partition.width}
        groups = [{"params": self._split_group(group, values), **options} for group in self._groups]
        initial_options = {key: value for key, value in spec.flags.items() if key in INITIAL_STATE_OPTIONS}
        kind: Any = _without_wrappers(getattr(torch.optim, spec.name))
        self.optimizer: torch.optim.Optimizer = kind(groups, **initial_options)
        self._step = inspect.unwrap(kind.step)
        self._current: tuple[Sequence[float], float] | None = None

    def step(
        self, update: Update, hyperparameters: Sequence[float], scale: float, unused: Collection[int] = frozenset()
    ) -> None:
        """Take one step with the gradient ``update``; see :meth:`ServerOptimizer.step`.

        Raises:
            UsageError: the optimizer cannot step a table with these hyperparameters.
        """
        self._set_hyperparameters(hyperparameters, scale)
        if isinstance(update, Rows):
            if self._parameters[0] not in unused:
                self._step_rows(update)
        else:
            for p, (start, stop), parameter in zip(self.params, self.ranges, self._parameters, strict=True):
                p.grad = update[start:stop] if parameter not in unused else None
            with torch.no_grad():
                self._step(self.optimizer)
        for p in self.params:
            p.grad = None

    def state_of(self, p: Tensor) -> dict[str, Any]:
        """Return the optimizer's state of one of ``params``. Steps change it in place."""
        state: dict[str, Any] = self.optimizer.state[p]
        return state

    def state(self) -> list[dict[str, Any]]:
        """Return the optimizer's state of each range, in plain values. Tensors are not copied."""
        return [dict(self.optimizer.state[p]) for p in self.params]

    def load(self, state: list[dict[str, Any]], ranges: Sequence[Sequence[int]] | None = None) -> None:
        """Load what :meth:`state` returned. Tensors are copied. ``ranges``: the ranges then, if they differ."""
        if ranges is not None and [tuple(x) for x in ranges] != self.ranges:
            state = [_merge_ranges(state, ranges, start, stop) for start, stop in self.ranges]
        for p, saved in zip(self.params, state, strict=True):
            self.optimizer.state[p] = {k: x.clone() if isinstance(x, Tensor) else x for k, x in saved.items()}

    @property
    def legacy_ranges(self) -> list[tuple[int, int]]:
        """The ranges in states of older versions, which span neighboring parameters of one group."""
        length = self.partition.elements if self.partition.width else _RANGE_BYTES // self.params[0].element_size()
        ranges: list[tuple[int, int]] = []
        for group in self._groups:
            merged: list[list[int]] = []
            for piece in self.partition.pieces:
                if piece.group == group and merged and merged[-1][1] == piece.start:
                    merged[-1][1] = piece.stop
                elif piece.group == group:
                    merged.append([piece.start, piece.stop])
            ranges += [(at, min(at + length, last)) for first, last in merged for at in range(first, last, length)]
        return ranges

    def move_values(self, values: Tensor) -> None:
        """Step ``values`` from now on: other memory with the same content."""
        for p, (start, stop) in zip(self.params, self.ranges, strict=True):
            p.data = self._view(values, start, stop)

    def _step_rows(self, update: Rows) -> None:
        (table,) = self.params
        # The rows were checked when they were received.
        with torch.no_grad(), torch.sparse.check_sparse_tensor_invariants(enable=False):
            table.grad = torch.sparse_coo_tensor(update.rows[None], update.values, table.shape, is_coalesced=True)
            self._step(self.optimizer)

    def _split_group(self, group: int, values: Tensor) -> list[Tensor]:
        """Cut the parameters of one param group into ranges; return their views."""
        length = self.partition.elements if self.partition.width else _RANGE_BYTES // values.itemsize
        views = []
        for piece in self.partition.pieces:
            for start in range(piece.start, piece.stop, length) if piece.group == group else ():
                self.ranges.append((start, min(start + length, piece.stop)))
                self._parameters.append(piece.parameter)
                views.append(self._view(values, *self.ranges[-1]))
        self.params += views
        return views

    def _view(self, values: Tensor, start: int, stop: int) -> Tensor:
        view = values.detach()[start:stop]
        return view.view(-1, self.partition.width) if self.partition.width else view

    def _set_hyperparameters(self, hyperparameters: Sequence[float], scale: float) -> None:
        if self._current == (hyperparameters, scale):
            return
        self.spec.check(self.partition, hyperparameters)
        for number, group in zip(self._groups, self.optimizer.param_groups, strict=True):
            group.update(self.spec.group_options(hyperparameters, number))
            group["lr"] *= scale
        self._current = hyperparameters, scale


def _merge_ranges(
    state: Sequence[dict[str, Any]], ranges: Sequence[Sequence[int]], start: int, stop: int
) -> dict[str, Any]:
    """Return the state of the elements from ``start`` to ``stop``, put together from states of other ``ranges``."""
    merged: dict[str, Any] = {}
    for saved, (first, last) in zip(state, ranges, strict=True):
        low, high = max(first, start), min(last, stop)
        for key, x in saved.items() if low < high else ():
            if isinstance(x, Tensor) and x.dim():
                merged.setdefault(key, x.new_zeros(stop - start))[low - start : high - start] = x[
                    low - first : high - first
                ]
            else:
                merged.setdefault(key, x)
    return merged


class OuterServerOptimizer:
    """An outer optimizer, which applies the agents' pseudo-gradients one at a time.

    The strategy's schedule says how many batches are a window. A pseudo-gradient of ``w`` windows is w times the mean
    of one window. So it is applied as ``w * scale`` of an outer step with ``pseudo_gradient / w``: an agent that stops
    in the middle of a window moves the weights by all that it trained, and its push counts as a smaller part of the
    outer step. On arrival ``scale`` is 1/n (:mod:`stretto.parameter_server.consistency`), so the windows of n agents
    make one outer step.

    Args:
        text: the outer optimizer, such as ``"nesterov"``.
        values: the partition's values.
    """

    def __init__(self, text: str, values: Tensor) -> None:
        self.params, self.ranges = [values.detach()], [(0, values.numel())]
        self._outer: OuterOptimizer = parse(text, "outer")
        self._state: dict[str, Any] = {"remembered": [self._outer.init(values)]}

    def step(
        self, update: Update, hyperparameters: Sequence[float], scale: float, unused: Collection[int] = frozenset()
    ) -> None:
        """Apply a pseudo-gradient. The only hyperparameter is its number of windows.

        Raises:
            UsageError: the number of windows is not positive and finite, or the update is of rows.
        """
        windows = hyperparameters[0]
        if isinstance(update, Rows) or not 0 < windows < float("inf"):
            raise UsageError(
                f"cannot apply a pseudo-gradient of {windows} windows: it must be dense, and of a positive number"
            )
        pseudo_gradient = update if windows == 1 else update / windows
        with torch.no_grad():
            change, state = self._outer.update(pseudo_gradient, self._state["remembered"][0], windows * scale)
            self.params[0].sub_(change)
        self._state["remembered"] = [state]

    @property
    def legacy_ranges(self) -> list[tuple[int, int]]:
        return self.ranges

    def state_of(self, p: Tensor) -> dict[str, Any]:
        """Return the outer optimizer's state, in a list, since outer optimizers never change their state in place."""
        return self._state

    def state(self) -> list[dict[str, Any]]:
        return [dict(self._state)]

    def load(self, state: list[dict[str, Any]], ranges: Sequence[Sequence[int]] | None = None) -> None:
        (saved,) = state
        self._state = {"remembered": [_clone_tensors(saved["remembered"][0])]}

    def move_values(self, values: Tensor) -> None:
        self.params = [values.detach()]


def _clone_tensors(x: Any) -> Any:
    if isinstance(x, dict):
        return {key: _clone_tensors(value) for key, value in x.items()}
    return x.clone() if isinstance(x, Tensor) else x


DENSE_OPTIMIZERS: Final = ("SGD", "Adam", "AdamW", "NAdam", "RAdam", "Adamax", "RMSprop", "Adagrad", "Adadelta")
TABLE_OPTIMIZERS: Final = ("SGD", "Adagrad", "SparseAdam")

_EXECUTION_OPTIONS: Final = ("foreach", "capturable", "differentiable")
"""Options that change how an optimizer computes, but not the result."""


class ServerOptimizer(Protocol):
    """An optimizer over the values of one partition.

    Attributes:
        params: views of these values.
        ranges: the elements that each view covers.
    """

    params: list[Tensor]
    ranges: list[tuple[int, int]]

    @property
    def legacy_ranges(self) -> list[tuple[int, int]]:
        """The ranges in states of older versions, which do not contain them."""
        ...

    def step(
        self, update: Update, hyperparameters: Sequence[float], scale: float, unused: Collection[int] = frozenset()
    ) -> None:
        """Take one step with the gradient ``update``, which is not changed.

        Args:
            hyperparameters: see :meth:`OptimizerSpec.read_hyperparameters`.
            scale: factor of the learning rate.
            unused: parameters without a gradient: they and their optimizer state stay as they are.

        Raises:
            UsageError: the optimizer cannot step with these hyperparameters.
        """
        ...

    def state_of(self, p: Tensor) -> dict[str, Any]:
        """Return the optimizer's state of one of ``params``. Steps change it in place."""
        ...

    def state(self) -> list[dict[str, Any]]:
        """Return the optimizer's state of each range, in plain values. Tensors are not copied."""
        ...

    def load(self, state: list[dict[str, Any]], ranges: Sequence[Sequence[int]] | None = None) -> None:
        """Load what :meth:`state` returned. Tensors are copied. ``ranges``: the ranges then, if they differ."""
        ...

    def move_values(self, values: Tensor) -> None:
        """Step ``values`` from now on: other memory with the same content."""
        ...


class OptimizerSpec(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename={"hyperparameters": "numbers"}):
    """Describes an optimizer, without the values of its hyperparameters.

    Attributes:
        name: its class in ``torch.optim``, or the text of an outer optimizer.
        flags: options that are the same for all param groups.
        hyperparameters: their names, such as ``lr`` and ``betas.0``.
        groups: the number of param groups.
        outer: whether it is an outer optimizer.
    """

    name: str
    flags: dict[str, bool | float]
    hyperparameters: tuple[str, ...]
    groups: int
    outer: bool = False

    @classmethod
    def from_optimizer(cls, optimizer: torch.optim.Optimizer) -> OptimizerSpec:
        """Describe an agent's own optimizer.

        Raises:
            UsageError: it cannot step a part of a parameter alone, or its param groups differ in an option.

        >>> OptimizerSpec.from_optimizer(torch.optim.Adam([torch.zeros(2)])).hyperparameters
        ('lr', 'betas.0', 'betas.1', 'eps', 'weight_decay')
        """
        kind = type(optimizer)
        known = {*DENSE_OPTIMIZERS, *TABLE_OPTIMIZERS}
        if kind.__name__ not in known or getattr(torch.optim, kind.__name__, None) is not kind:
            raise UsageError(
                f"a parameter server cannot use {kind.__module__}.{kind.__qualname__}: it must be able to step a part "
                f"of a parameter alone; use {', '.join(DENSE_OPTIMIZERS)} of torch.optim, SparseAdam for embedding "
                "tables, or a strategy without a server, such as allreduce()"
            )
        defaults = {key: value for key, value in optimizer.defaults.items() if key not in _EXECUTION_OPTIONS}
        options = [
            key
            for key, value in defaults.items()
            if value is None or isinstance(value, bool) or key in INITIAL_STATE_OPTIONS
        ]
        names = [
            name for key, value in defaults.items() if key not in options for name in _hyperparameter_names(key, value)
        ]
        flags, *others = [_read_flags(options, group) for group in optimizer.param_groups]
        for number, other in enumerate(others, 1):
            for key, value in flags.items() - other.items():
                raise UsageError(
                    f"param group {number} has {key}={other[key]} and group 0 has {value}: with a parameter server all "
                    "groups must have the same; numbers such as lr and weight_decay may differ"
                )
        return cls(kind.__name__, flags, tuple(names), len(optimizer.param_groups))

    @classmethod
    def from_outer_optimizer(cls, outer: OuterOptimizer) -> OptimizerSpec:
        """Describe the outer optimizer that applies pseudo-gradients. Each push contains its number of windows.

        >>> from stretto.strategies.outer_optimizers import Nesterov
        >>> OptimizerSpec.from_outer_optimizer(Nesterov(0.7)).name
        'nesterov'
        """
        return cls(str(outer), {}, ("windows",), 1, outer=True)

    def read_hyperparameters(self, optimizer: torch.optim.Optimizer) -> tuple[float, ...]:
        """Return the optimizer's current hyperparameters, group by group, as a push contains them."""
        values: list[float] = []
        for group in optimizer.param_groups[: self.groups]:
            for name in self.hyperparameters:
                key, _, index = name.partition(".")
                values.append(float(group[key][int(index)] if index else group[key]))
        return tuple(values)

    def check(self, partition: Partition, hyperparameters: Sequence[float]) -> None:
        """Check that this optimizer can step ``partition`` with these hyperparameters.

        Raises:
            UsageError: the partition is of an embedding table, and the optimizer does not support sparse gradients, or
                not with these hyperparameters; or the optimizer supports only sparse gradients.
        """
        if self.name not in (TABLE_OPTIMIZERS if partition.width else DENSE_OPTIMIZERS):
            what, known = (
                ("an embedding table with sparse gradients", TABLE_OPTIMIZERS)
                if partition.width
                else ("dense gradients", DENSE_OPTIMIZERS)
            )
            raise UsageError(f"{self.name} does not support {what}; use {', '.join(known)}")
        for number in {piece.group for piece in partition.pieces} if partition.width else ():
            group = self.group_options(hyperparameters, number)
            for key in ("momentum", "weight_decay"):
                if group.get(key):
                    raise UsageError(
                        f"{self.name} cannot step an embedding table with {key}={group[key]}, which would change all "
                        f"rows; put embedding tables into a param group with {key}=0"
                    )

    def group_options(self, hyperparameters: Sequence[float], number: int) -> dict[str, Any]:
        """Return the hyperparameters of one param group, by their names there."""
        options: dict[str, Any] = {}
        width = len(self.hyperparameters)
        values = hyperparameters[number * width : (number + 1) * width]
        for name, value in zip(self.hyperparameters, values, strict=True):
            key, _, index = name.partition(".")
            options[key] = (*options.get(key, ()), value) if index else value
        return options

    def create(self, partition: Partition, values: Tensor) -> ServerOptimizer:
        """Create this optimizer for ``values`` (1-d) of a partition. Its steps change them in place."""
        return OuterServerOptimizer(self.name, values) if self.outer else TorchOptimizer(self, partition, values)


def _hyperparameter_names(key: str, value: Any) -> list[str]:
    return [f"{key}.{index}" for index in range(len(value))] if isinstance(value, tuple) else [key]


def _read_flags(options: Sequence[str], group: dict[str, Any]) -> dict[str, bool | float]:
    return {key: float(group[key]) if key in INITIAL_STATE_OPTIONS else bool(group[key]) for key in options}
