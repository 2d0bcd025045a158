"""The outer optimizer of ``stretto join``: the isotropic step, plus the large directions that persist."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Final

import torch
from torch import Tensor

from stretto.core import CodecState
from stretto.core.registry import register
from stretto.strategies import isotropic_outer as isotropic
from stretto.strategies.adaptive_outer import cosine_between, relative_length, trust_at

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


@register("steady", kind="outer")
@dataclass(frozen=True)
class Steady:
    """Takes the step of ``isotropic``, and adds a multiple of the *excess*: the part that equalizing has cut off.

    Where agents overshoot, cutting off large singular values helps. But in a policy gradient or a cautious
    fine-tuning, these values are the signal. So the gain of each matrix's excess begins at 1, as in a plain mean. The
    gain rises while the excesses of successive exchanges agree, and otherwise falls to 0. Intervals should have 16
    steps or more: in shorter ones, the momentum of the inner optimizer makes all excesses agree.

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
        sizes, former, tensors = [p.numel() for p in parameters], iter(state["tensors"] if state else ()), []
        for p, own_step, own_velocity in zip(parameters, step.split(sizes), velocity.split(sizes), strict=True):
            tensors.append(dict(next(former, {"exchanges": 0, "trust": isotropic.TRUST_GAIN, "gain": 1.0})))
            if not mean.is_meta and (own_step[:_SAMPLE].any() or own_step.any()):
                self._step(p, own_step, own_velocity, tensors[-1], agents)
        return step, {"velocity": velocity, "tensors": tensors}

    def momentum_of(self, state: CodecState) -> Tensor | None:
        return state["velocity"] if state is not None else None

    def state_from_momentum(self, velocity: Tensor) -> CodecState:
        return {"velocity": velocity.clone(), "tensors": []}

    def _step(self, parameter: Tensor, step: Tensor, velocity: Tensor, state: dict[str, Any], agents: int) -> None:
        """Turn the mean of one tensor into its step, and update its velocity and its state."""
        excess = step.clone() if self.equalizes and isotropic.is_matrix(parameter) else None
        if excess is not None:
            isotropic.equalize_blocks(parameter, step, _ROWS)
            excess.sub_(step)
        cosine = cosine_between(step, velocity)
        trust = isotropic.next_trust(state["trust"], cosine, agents)
        full_lr = isotropic.LR * math.sqrt(max(1, min(agents, _MAX_AGENTS) / isotropic.TRUSTED_AGENTS))
        lr, momentum = 1 + (full_lr - 1) * trust, isotropic.MOMENTUM * trust
        if excess is None:
            lr = 1 + (lr - 1) * min(1, max(0, cosine / _AGREED))
            momentum *= min(1, state["exchanges"] / _WARM_UP)
        velocity.mul_(min(momentum, isotropic.MAX_KEPT * relative_length(step, velocity))).add_(step)
        step.add_(velocity * momentum).mul_(lr)  # (no add_(alpha=): only some processors round its product)
        if excess is not None:
            _update_gain(state, excess, limit=lr / (1 - momentum))
            step.add_(excess.mul_(state["gain"]))
        state.update(trust=trust, exchanges=state["exchanges"] + 1)


def _update_gain(state: dict[str, Any], excess: Tensor, limit: float) -> None:
    sample = excess[:: -(-len(excess) // _SAMPLE) | 1].clone()
    if "excess" in state:
        cosine = cosine_between(sample, state["excess"])
        state["gain"] = min(limit, max(0.0, state["gain"] * trust_at(cosine) + cosine - _PERSISTENT))
    state["excess"] = sample
