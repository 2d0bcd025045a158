"""The outer optimizer of ``stretto join``: the isotropic step, plus the large directions that persist."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Final, NamedTuple

import torch
from torch import Tensor

from stretto.core import CodecState
from stretto.core.registry import register
from stretto.strategies import isotropic_outer as isotropic
from stretto.strategies.adaptive_outer import compare, cosine_between, trust_at

_ROWS: Final = 64
"""Of a block. Models learned about as much as with 128 rows, which take half again as long."""
_PERSISTENT: Final = 0.3
"""The gain of the excess rises if two excesses in a row have a larger cosine, and falls otherwise."""
_AGREED: Final = 0.4
"""A tensor that is not equalized gets the full learning rate at this cosine between its mean and its velocity."""
_WARM_UP: Final = 4
"""Its momentum rises over this number of exchanges."""
_MAX_AGENTS: Final = 8
"""The learning rate grows up to this number of agents. More were not measured."""
_SAMPLE: Final = 4096
_FEW_ROWS, _MOVED = 1 / 32, 1 / 16
"""The part of a table's rows that is few, and the least move, relative to the largest."""
_BATCH_NUMEL: Final = 1 << 17
"""Tensors of one shape take their steps together, up to this many elements. For less, operators cost more than work."""


class _Part(NamedTuple):
    """What belongs to one parameter. ``step`` and ``velocity`` are 1-d."""

    parameter: Tensor
    step: Tensor
    velocity: Tensor
    state: dict[str, Any]


@register("steady", kind="outer")
@dataclass(frozen=True)
class Steady:
    """Takes the step of ``isotropic``, and adds a multiple of the *excess*: the part that equalizing has cut off.

    Where agents overshoot, cutting off large singular values helps. But in a policy gradient or a cautious
    fine-tuning, these values are the signal. So the gain of each matrix's excess begins at 1, as in a plain mean. The
    gain rises while the excesses of successive exchanges agree, and otherwise falls to 0. Intervals should have 16
    steps or more: in shorter ones, the momentum of the inner optimizer makes all excesses agree.

    A table in which only a few rows move takes the step of a vector. Equalizing would cut these rows down to the noise
    of the others, and the sample by which excesses are compared would miss them.

    Args:
        equalizes: if false, matrices take a Nesterov step as vectors do. That is cheaper, and learns less.
    """

    equalizes: bool = True
    kind: ClassVar[str] = "outer"

    def init(self, like: Tensor) -> CodecState:
        return None

    def update(
        self, mean: Tensor, state: CodecState, part: float = 1.0, agents: int = 2, parameters: Sequence[Tensor] = ()
    ) -> tuple[Tensor, CodecState]:
        """Return the step and the new state. The arguments are those of ``Isotropic.update()``."""
        step, parameters = mean * part, parameters or [mean]
        velocity = torch.zeros_like(mean) if state is None else state["velocity"].clone()
        sizes, former = [p.numel() for p in parameters], iter(state["tensors"] if state else ())
        tensors = [dict(next(former, {"exchanges": 0, "trust": isotropic.TRUST_GAIN, "gain": 1.0})) for _ in sizes]
        parts = map(_Part, parameters, step.split(sizes), velocity.split(sizes), tensors, strict=False)
        moved = [one for one in parts if not mean.is_meta and (one.step[:_SAMPLE].any() or one.step.any())]
        kinds: dict[bool, list[_Part]] = {}
        for one in moved:
            equalizes = self.equalizes and isotropic.is_matrix(one.parameter) and not _moves_few_rows(one)
            kinds.setdefault(equalizes, []).append(one)
        for equalizes, alike in kinds.items():
            for batch in _make_batches(alike):
                self._step(batch, agents, equalizes=equalizes)
        return step, {"velocity": velocity, "tensors": tensors}

    def momentum_of(self, state: CodecState) -> Tensor | None:
        return state["velocity"] if state is not None else None

    def state_from_momentum(self, velocity: Tensor) -> CodecState:
        return {"velocity": velocity.clone(), "tensors": []}

    def _step(self, batch: Sequence[_Part], agents: int, *, equalizes: bool) -> None:
        """Turn the means of these tensors into their steps, and update their velocities and their states."""
        parameters, steps, velocities, states = zip(*batch, strict=True)
        step, velocity = _stack(steps), _stack(velocities)
        excess = step.clone() if equalizes else None
        if excess is not None:
            isotropic.equalize_blocks(parameters[0], step, _ROWS)
            excess.sub_(step)
        rows = zip(step, velocities, states, strict=True)
        lrs, momenta, kept = zip(*(_adapt(*row, agents, is_equalized=excess is not None) for row in rows), strict=True)
        velocity.mul_(_column(kept)).add_(step)
        step.add_(velocity * _column(momenta))  # (no add_(alpha=): only some processors round its product)
        step.mul_(_column(lrs))
        if excess is not None:
            for state, own, lr, momentum in zip(states, excess, lrs, momenta, strict=True):
                _update_gain(state, own, limit=lr / (1 - momentum))
            step.add_(excess.mul_(_column([state["gain"] for state in states])))
        _unstack(step, steps)
        _unstack(velocity, velocities)


def _moves_few_rows(part: _Part) -> bool:
    """Return whether the mean is that of a table in which only a few rows learn, as in textual inversion.

    The shape does not show a table, because a large table comes in blocks of rows.
    """
    shape = part.parameter.shape
    if len(shape) != 2 or _FEW_ROWS * shape[0] < 1:
        return False
    rows = part.step.view(shape)
    sizes = torch.maximum(rows.amax(1), -rows.amin(1))
    return int((sizes >= sizes.max() * _MOVED).sum()) <= _FEW_ROWS * len(sizes)


def _adapt(
    step: Tensor, velocity: Tensor, state: dict[str, Any], agents: int, *, is_equalized: bool
) -> tuple[float, float, float]:
    """Update the state of one tensor. Return its learning rate, its momentum, and the part of its velocity to keep."""
    cosine, length = compare(step, velocity)
    trust = isotropic.next_trust(state["trust"], cosine, agents)
    full_lr = isotropic.LR * math.sqrt(max(1, min(agents, _MAX_AGENTS) / isotropic.TRUSTED_AGENTS))
    lr, momentum = 1 + (full_lr - 1) * trust, isotropic.MOMENTUM * trust
    if not is_equalized:
        lr = 1 + (lr - 1) * min(1, max(0, cosine / _AGREED))
        momentum *= min(1, state["exchanges"] / _WARM_UP)
    state.update(trust=trust, exchanges=state["exchanges"] + 1)
    return lr, momentum, min(momentum, isotropic.MAX_KEPT * length)


def _make_batches(parts: Sequence[_Part]) -> Iterator[list[_Part]]:
    """Only float32 in CPU memory is batched, where :func:`_column` gives the bits that single numbers give."""
    by_shape: dict[torch.Size, list[_Part]] = {}
    for part in parts:
        by_shape.setdefault(part.parameter.shape, []).append(part)
    for alike in by_shape.values():
        x = alike[0].step
        count = max(1, _BATCH_NUMEL // len(x)) if x.is_cpu and x.dtype == torch.float32 else 1
        yield from (alike[start : start + count] for start in range(0, len(alike), count))


def _stack(rows: Sequence[Tensor]) -> Tensor:
    """A single row is not copied."""
    return torch.stack(tuple(rows)) if len(rows) > 1 else rows[0][None]


def _unstack(stack: Tensor, rows: Sequence[Tensor]) -> None:
    if len(rows) > 1:
        for row, values in zip(rows, stack, strict=True):
            row.copy_(values)


def _column(factors: Sequence[float]) -> Tensor | float:
    return torch.tensor(factors, dtype=torch.float32, device="cpu")[:, None] if len(factors) > 1 else factors[0]


def _update_gain(state: dict[str, Any], excess: Tensor, limit: float) -> None:
    sample = excess[:: -(-len(excess) // _SAMPLE) | 1].clone()
    if "excess" in state:
        cosine = cosine_between(sample, state["excess"])
        state["gain"] = min(limit, max(0.0, state["gain"] * trust_at(cosine) + cosine - _PERSISTENT))
    state["excess"] = sample
