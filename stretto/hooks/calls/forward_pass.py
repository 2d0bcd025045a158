"""The recorded calls that lead from a batch to a loss, which can be repeated on another batch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum, auto
from numbers import Integral, Real
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from ..intercept.patch import assigned
from ..shared.generator_states import GeneratorStates
from .call import RecordedCall
from .module_state import ModuleState, keeping_attributes
from .outputs import list_sizes
from .trees import leaves, list_children


class Sizes(Enum):
    """Which of a call's numbers that were sizes of the batch are taken for ``len(x)``. A recording cannot tell."""

    NONE = auto()
    ALL = auto()
    FIRST = auto()
    """As in ``x.view(len(x), 3, 32, 32)`` with 32 samples."""


class RepeatError(ValueError):
    """The calls cannot be repeated. The message is a clause that says why."""


def list_inputs(batch: Any) -> list[Any]:
    """Return its tensors, and its lists of numbers or texts."""
    is_list = isinstance(batch, (list, tuple)) and all(isinstance(x, (Real, str)) for x in batch)
    if isinstance(batch, Tensor) or (is_list and batch):
        return [batch]
    return [x for _, child in list_children(batch) or () for x in list_inputs(child)]


def list_devices(inputs: Sequence[Any]) -> list[torch.device | None]:
    return [x.device if isinstance(x, Tensor) else None for x in inputs]


def copy_inputs(inputs: Sequence[Any], devices: Sequence[torch.device | None]) -> list[Any]:
    pairs = zip(inputs, devices, strict=True)
    return [x[:] if device is None else x.detach().to(device, copy=True) for x, device in pairs]


class Variable:
    """The number of a tensor in a recording. The first ones are those of the batch.

    It has a ``kind`` if the script has read the tensor as an ``int`` or a ``float``.
    """

    def __init__(self, number: int, *, requires_grad: bool = False, kind: type | None = None) -> None:
        self.number = number
        self._requires_grad = requires_grad
        self._kind = kind

    def look_up(self, values: Mapping[int, Any]) -> Any:
        x = values[self.number]
        if self._kind is not None:
            return self._kind(x.item())
        if isinstance(x, Tensor) and x.requires_grad != self._requires_grad:
            raise RepeatError("its loop has a call that cannot be recorded, such as that of a custom Function")
        return x


@dataclass
class Statement:
    """One call.

    Attributes:
        targets: the numbers of the tensors that it changes, with -1 for one from before the step.
        generators, state: the generators and its module before the call. The state lasts only for its batch.
        follows_read: whether the script had values of this batch in Python by then.
        side_effect: what else it changes, if a repetition could not take that back.
    """

    call: RecordedCall
    targets: list[int]
    generators: GeneratorStates
    state: ModuleState | None
    follows_read: bool
    side_effect: str
    outputs: list[int] = field(default_factory=list)

    @property
    def inputs(self) -> set[int]:
        return {x.number for x in leaves(self.call.arguments) if isinstance(x, Variable)}


class ForwardPass:
    """Those of the ``statements`` on which the loss depends. ``shapes`` are those of the recorded batch.

    Attributes:
        is_repeating: whether any is being repeated.
    """

    is_repeating: ClassVar[bool] = False

    def __init__(self, shapes: Sequence[Sequence[int]], statements: Sequence[Statement], loss: Variable) -> None:
        self._shapes = shapes
        self._loss = loss
        self._statements: list[Statement] = []
        needed = {loss.number}
        for one in reversed(statements):
            if not needed.isdisjoint([*one.outputs, *one.targets]):
                if changed := one.side_effect or "a tensor of an earlier step" * (-1 in one.targets):
                    raise RepeatError(f"its forward pass changes {changed}")
                self._statements.append(one)
                needed |= one.inputs
        self._statements.reverse()
        self.uses_batch = min(needed) < len(shapes)

    @property
    def modules(self) -> list[nn.Module]:
        return [module for one in self._statements if (module := one.call.find_module()) is not None]

    @property
    def has_hidden_dropout(self) -> bool:
        """Whether no repetition can give the same loss. cuDNN keeps an RNN's dropout state outside the generator."""
        layers = (layer for module in self.modules for layer in module.modules() if isinstance(layer, nn.RNNBase))
        return any(x.training and x.dropout and x.num_layers > 1 and _uses_cudnn(x) for x in layers)

    @property
    def older_tensors(self) -> list[Tensor]:
        """Those that the loss depends on, and that were neither in the batch nor made by a recorded call."""
        return [x for one in self._statements for x in leaves(one.call.arguments) if isinstance(x, Tensor)]

    @property
    def python_numbers(self) -> list[float]:
        """The arguments that the script may have computed from its batch in Python."""
        late = [one.call.arguments for one in self._statements if one.follows_read]
        return [float(x) for x in leaves(late) if isinstance(x, Real) and not isinstance(x, Integral)]

    @contextmanager
    def isolated(self) -> Iterator[None]:
        """Surround :meth:`run` and its backward pass with it. The modules and the generators then stay as they are."""
        generators = GeneratorStates()
        try:
            with keeping_attributes(self.modules), assigned(ForwardPass, "is_repeating", True):
                yield
        finally:
            generators.restore()

    def run(
        self, batch: Sequence[Any], *, follows: Sizes, prepare: Callable[[Statement], None] = lambda _: None
    ) -> Tensor:
        """Return the loss."""
        values = dict(enumerate(batch))
        sizes: dict[int, int] = {}
        for shape, x in zip(self._shapes, batch, strict=True):
            pairs = zip(list_sizes(shape), list_sizes(getattr(x, "shape", ())), strict=True)
            sizes |= {old: new for old, new in pairs if old != new and follows is not Sizes.NONE}
        unused: dict[int, int] = {}

        def fill(x: Any) -> Any:
            if isinstance(x, Variable):
                return x.look_up(values)
            if type(x) is not int:
                return x
            return unused.pop(x, x) if follows is Sizes.FIRST else sizes.get(x, x)

        last_uses = {number: one for one in self._statements for number in (*one.outputs, *one.inputs)}
        for one in self._statements:
            prepare(one)
            unused = sizes.copy()
            values.update(zip(one.outputs, one.call.make(fill), strict=True))
            for number in {*one.outputs, *one.inputs} - {self._loss.number}:
                if last_uses[number] is one:
                    del values[number]
        loss: Tensor = self._loss.look_up(values)
        return loss


def _uses_cudnn(layer: nn.Module) -> bool:
    return any(map(torch.backends.cudnn.is_acceptable, layer.parameters()))
