"""What ``agent.gather()``, ``agent.sum()``, ``agent.mean()`` and ``agent.barrier()`` do."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import reduce
from numbers import Number
from operator import add
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from stretto.agent.combining.gradients import GradientFlow, Members
from stretto.agent.evaluation import Evaluations
from stretto.core.logging import logger
from stretto.core.torch_internals import is_graph_freed, tree_leaves, tree_map
from stretto.errors import UsageError
from stretto.training.gradient_weight import GradientWeight
from stretto.training.peers import Peers
from stretto.training.position import Position
from stretto.training.state import TrainingState

type Weighted = Sequence[tuple[Any, float]]
"""The value of each agent, with its weight."""
type Combine = Callable[[Weighted], Any]
_NO_WEIGHT: Final = 1e-6
"""A batch with less weight only repeats samples of another agent."""


class Values:
    """Combines the values that the scripts of all agents pass.

    Args:
        peers_for: returns the peers for a call.

    Attributes:
        gradients: lets gradients flow between the agents.
        team_mean: averages a number over the processes of this agent that have different samples, weighted by these
            if its second argument is True; None for one process.
    """

    def __init__(
        self,
        position: Position,
        state: TrainingState,
        weight: GradientWeight,
        evaluations: Evaluations,
        peers_for: Callable[[str], Peers],
    ) -> None:
        self._position, self._state, self._weight = position, state, weight
        self._evaluations, self._peers_for = evaluations, peers_for
        self.gradients = GradientFlow(position, state, weight, peers_for)
        self._is_local = False
        self._has_told_of_repeats = False
        self._trained_lengths: set[int] = set()
        """The lengths of the tensors with gradients that the script has gathered."""
        self.team_mean: Callable[[float, bool], float] | None = None

    @contextmanager
    def local(self) -> Iterator[None]:
        before, self._is_local = self._is_local, True
        try:
            yield
        finally:
            self._is_local = before

    @property
    def is_local(self) -> bool:
        """Whether layers and metrics exchange nothing: inside ``agent.local()``, or if all agents have all samples."""
        return self._is_local or self._evaluations.has_whole_dataset

    @property
    def has_no_samples(self) -> bool:
        """Whether the present training batch only repeats samples of another agent."""
        in_loop = any(shard.in_progress for shard in self._position.data.shards)
        return self._weight.value < _NO_WEIGHT and in_loop and not self._evaluations.in_progress

    def barrier(self) -> None:
        with self._exchange("agent.barrier()") as (peers, call):
            peers.mean([0.0], call)

    def gather(self, value: Any, call: str = "agent.gather()") -> list[Any]:
        """Return the values of all agents, by rank. See :meth:`stretto.agent.Agent.gather`."""
        with self._exchange(call) as (peers, named):
            return [value] if peers.is_alone else self._gather(peers, value, value, named)

    def gather_samples(self, value: Any, for_loss: bool | None) -> list[Any]:
        """The same for the script, whose tensors may have a row for each sample.

        The rows of a batch without samples are left out if a loss is computed from them: they would count twice.
        ``for_loss`` says whether a loss uses them. With None, that is inferred from gradients and lengths.
        """
        self._evaluations.on_gather()
        self._trained_lengths |= {len(x) for x in tree_leaves(value) if _trains(x) and x.ndim}
        with self._exchange("agent.gather()") as (peers, call):
            if peers.is_alone:
                return [value]
            sent = self._without_repeats(value, for_loss) if self.has_no_samples and for_loss is not False else value
            return self._gather(peers, value, sent, call)

    def _without_repeats(self, value: Any, for_loss: bool | None) -> Any:
        """Return ``value`` itself if it has no rows for a loss, else a copy without them."""
        is_left_out = _has_rows if for_loss else self._has_rows_for_loss
        if any(map(is_left_out, tree_leaves(value))):
            return tree_map(lambda x: x[:0] if is_left_out(x) else x, value)
        if not self._has_told_of_repeats and any(map(self._may_be_for_loss, tree_leaves(value))):
            self._has_told_of_repeats = True
            logger.warning(
                f"step {self._position.committed_steps + 1} has too few samples for all agents, so this agent repeats "
                "those of another one, and a gathered tensor without gradients has them twice. If a loss uses it, as "
                "with the keys of MoCo v3, call agent.gather(x, for_loss=True); for_loss=False keeps the rows "
                "without a warning. With a framework, the agent is accelerator.agent or trainer.strategy.agent"
            )
        return value

    def _has_rows_for_loss(self, x: Any) -> bool:
        """Whether this is a tensor with a gradient, or may be the labels of one.

        Labels have the length of the batch or of such a tensor, and are gathered before the backward pass. In the first
        step it is not known yet whether the script gathers tensors with gradients.
        """
        may_train = bool(self._trained_lengths) or (torch.is_grad_enabled() and not self._position.optimizer_steps)
        return _has_rows(x) and (_trains(x) or (may_train and self._may_be_for_loss(x)))

    def _may_be_for_loss(self, x: Any) -> bool:
        lengths = {shard.latest_length for shard in self._position.data.joint_step.shards} | self._trained_lengths
        return _has_rows(x) and self._computes_loss and len(x) in lengths

    @property
    def _computes_loss(self) -> bool:
        """Whether the backward pass of this batch is still to come, and the script has not turned to an evaluation."""
        return not (self._state.synchronizer.backward_ran or self._evaluations.is_recent)

    def _own_weight(self, value: Any, weight: float) -> float:
        """Return 0 for a term of the loss that comes from a batch without samples; else ``weight``.

        Such a term may have no gradient, like the center of DINO. Only ``model.eval()`` tells it from an evaluation.
        """
        if not self.has_no_samples:
            return weight
        is_training = torch.is_grad_enabled() or any(model.training for model in self._state.models)
        return 0.0 if any(map(_trains, tree_leaves(value))) or (self._computes_loss and is_training) else weight

    def sum(self, value: Any) -> Any:
        """Return the sum over agents. See :meth:`stretto.agent.Agent.sum`."""
        return self._recorded(value, lambda own: self._combine(own, 1.0, _add, "agent.sum()"), "agent.sum()")

    def mean(self, value: Any, weight: Tensor | float | None) -> Any:
        """Return the mean over agents. See :meth:`stretto.agent.Agent.mean`."""
        count = None if weight is None else _to_float(weight)
        if count is not None and not 0 <= count < math.inf:
            raise UsageError(f"agent.mean(weight={count:g}): pass a number that is not negative, such as len(batch)")
        if _is_number(value):
            return self._recorded(value, lambda own: self._mean_of_number(own, count), "")
        call = "agent.mean() of several numbers"
        return self._recorded(
            value, lambda own: self._combine(own, 1 if count is None else count, _average, call), call
        )

    def _mean_of_number(self, value: Any, weight: float | None) -> Any:
        """Return a float, unless a backward pass can still go through ``value``. This is faster than a gather."""
        value = value.detach() if _trains(value) and is_graph_freed(value) else value
        count = (
            1.0 if weight is None and not _trains(value) else self._own_weight(value, 1 if weight is None else weight)
        )
        numbers = [_to_float(value) * count if count else 0.0, count]
        numbers = numbers if self.team_mean is None else [self.team_mean(x, weight is None) for x in numbers]
        with self._exchange("agent.mean()") as (peers, call):
            total, mean_count = peers.mean(numbers, call).tolist()
        mean = total / mean_count if mean_count else math.nan
        if not _trains(value) or self.team_mean is not None:
            return mean
        if peers.is_alone:
            return value
        own = value * (count / (mean_count * self._position.size) if count else 0.0)
        return self.gradients.attach([own], [torch.full_like(own, mean)], 0, self._members, call)[0]

    def _combine(self, value: Any, weight: float, combine: Combine, call: str) -> Any:
        parts = self.gather([value, self._own_weight(value, weight)], call)
        return _map([(part, count) for part, count in parts], combine, call)

    @property
    def _members(self) -> Members:
        return () if self._position.is_waiting else self._position.members

    def _recorded(self, value: Any, combine: Callable[[Any], Any], call: str) -> Any:
        """Return ``combine(value)``, or the result of that time if the script repeats an epoch that is trained."""
        if call and self.team_mean is not None:
            raise UsageError(f"{call}: an agent of several processes can only take agent.mean() of a single number")
        record = self._state.recorded_means
        result = record.next_recorded()
        if result is not None:
            return _to_devices(result, value)
        result = combine(value)
        record.record(result)
        return result

    @contextmanager
    def _exchange(self, call: str) -> Iterator[tuple[Peers, str]]:
        """Yield the peers, and the name of the call for error messages."""
        yield self._peers_for(call), self._evaluations.name_call(call)
        self._evaluations.after_exchange()

    def _gather(self, peers: Peers, value: Any, sent: Any, call: str) -> list[Any]:
        """Return what all agents have ``sent``. If that is less than ``value``, this agent alone gets its ``value``."""
        rank, leaves = self._position.rank, tree_leaves(sent)
        parts = peers.gather([rank, [i for i, x in enumerate(leaves) if _trains(x)], sent], call)
        own = [part[0] for part in parts].index(rank)
        values = [_to_devices(part[2], value) for part in parts]
        if torch.is_grad_enabled() and any(part[1] for part in parts):
            members = self._members if len(parts) >= self._position.size else ()
            values = self._attach(values, [part[1] for part in parts], own, leaves, members, call)
        return values if sent is value else [*values[:own], tree_map(_tied_to(values), value), *values[own + 1 :]]

    def _attach(
        self, values: list[Any], trained: list[list[int]], own: int, leaves: list[Any], members: Members, call: str
    ) -> list[Any]:
        """Give gradients to the tensors whose indices are in ``trained``, by agent."""
        received = [tree_leaves(value)[i] for value, indices in zip(values, trained, strict=True) for i in indices]
        start = sum(map(len, trained[:own]))
        attached = self.gradients.attach([leaves[i] for i in trained[own]], received, start, members, call)
        replaced = dict(zip(map(id, received), attached, strict=True))
        return [tree_map(lambda x: replaced.get(id(x), x), value) for value in values]


def _has_rows(x: Any) -> bool:
    return isinstance(x, Tensor) and x.ndim > 0


def _trains(x: Any) -> bool:
    return isinstance(x, Tensor) and x.requires_grad and torch.is_grad_enabled()


def _tied_to(values: Any) -> Callable[[Any], Any]:
    """Return a function after which the backward pass of a tensor also reaches the exchange that gave ``values``."""
    gathered = next((x for x in tree_leaves(values) if _trains(x)), None)
    return lambda x: x + gathered.reshape(-1)[:0].sum().real if gathered is not None and _trains(x) else x


def _is_number(value: Any) -> bool:
    if isinstance(value, Tensor):
        return value.ndim <= 1 and value.numel() == 1 and not value.is_complex()
    return isinstance(value, Number | np.bool_) or (isinstance(value, np.ndarray) and value.ndim == 0)


def _to_float(value: Any) -> float:
    return float(value.detach() if isinstance(value, Tensor) else value)


def _to_devices(value: Any, like: Any) -> Any:
    """Move tensors to the devices of those in ``like``: one by one if there are as many, else all to the first."""
    devices = [x.device for x in tree_leaves(like) if isinstance(x, Tensor)]
    if all(device.type == "cpu" for device in devices):
        return value
    count = sum(isinstance(x, Tensor) for x in tree_leaves(value))
    remaining = iter(devices if count == len(devices) else devices[:1] * count)
    return tree_map(lambda x: x.to(next(remaining)) if isinstance(x, Tensor) else x, value)


def _add(parts: Weighted) -> Any:
    """Add in the order of ranks, so that all agents round alike."""
    return reduce(add, [x for x, weight in parts if weight] or [parts[0][0] * 0], 0)


def _average(parts: Weighted) -> Any:
    total = sum(weight for _, weight in parts)
    return reduce(add, [x * (weight / total) for x, weight in parts if weight] or [parts[0][0] * math.nan])


def _map(parts: Weighted, combine: Combine, call: str) -> Any:
    """Combine what is at the same place in all values. A key of a dict is combined over the agents that have it."""
    values = [value for value, _ in parts]
    if all(isinstance(value, Mapping) for value in values):
        keys = dict.fromkeys(key for value in values for key in value)
        return {key: _map([(x[key], weight) for x, weight in parts if key in x], combine, call) for key in keys}
    if not all(isinstance(value, list | tuple) for value in values):
        _check_numbers(values, call)
        return combine(parts)
    if len({len(value) for value in values}) > 1:
        raise UsageError(f"{call}: the agents pass lists of different lengths: use agent.gather() to join samples")
    combined = [_map([(x[i], weight) for x, weight in parts], combine, call) for i in range(len(values[0]))]
    return combined if isinstance(values[0], list) else tuple(combined)


def _check_numbers(values: Sequence[Any], call: str) -> None:
    for x in values:
        if not isinstance(x, Tensor | np.ndarray | np.bool_ | Number):
            raise UsageError(f"{call} takes numbers, tensors, and dicts or lists of them, not a {type(x).__name__}")
    shapes = {tuple(x.shape) for x in values if getattr(x, "ndim", 0)}
    if len(shapes) > 1:
        raise UsageError(f"{call}: the agents pass the shapes {sorted(shapes)}: use agent.gather() to join samples")
