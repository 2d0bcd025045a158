"""An outer optimizer that needs no tuning: it adds momentum only where the mean of the weights falls short."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar, Final

import torch
from torch import Tensor

from stretto.core import CodecState
from stretto.core.arithmetic import add_momentum, dot_products
from stretto.core.registry import register

_MOMENTUM: Final = 0.9
_GAIN: Final = 0.35
"""The largest part of the velocity that is added to the mean of two agents."""
_MAX_SCALE: Final = 2.0
"""More agents add up to this many times as much. With 16 agents a higher limit gained little."""
_AGREED: Final = 0.4
"""At this running mean of the cosine between the mean and the velocity, or above, nothing is added."""
_SMOOTHING: Final = 0.25
"""The weight of the latest cosine in the running mean."""
_OVERSHOT: Final = -0.25
"""At this cosine between the mean and the velocity, or below, the velocity is forgotten."""
_SAMPLE: Final = 1 << 15
"""Cosine and lengths are computed from at most this many elements."""
_EXCHANGES_OF_HANDOVER: Final = 8
"""Momentum from the strategy before counts as this many exchanges."""


@register("adaptive", kind="outer")
@dataclass(frozen=True)
class Adaptive:
    """Takes the mean of the agents' weights, and adds momentum as far as the pseudo-gradients are noise.

    Where noise dominates, averaging makes the steps of an optimizer like Adam shorter than those of all-reduce, and
    momentum makes up for that. Elsewhere it overshoots. Each bucket has a velocity ``v ← 0.9 trust v + mean``, and its
    step is ``mean + 0.35 scale trust need v``. The added part is never longer than ``scale`` times the mean.

    * ``scale`` is ``sqrt(agents / 2)``, from 1 to 2, because the mean of n agents' noise shrinks with ``sqrt(n)``.
    * ``need`` falls to 0 as the running mean of the cosine between ``mean`` and ``v`` rises to 0.4. So where successive
      pseudo-gradients agree, as early in a training and in reinforcement learning, the step is that of ``local_sgd``.
    * ``trust`` is ``1 - 1 / t`` at exchange t, so the large first changes fade quickly. A negative cosine means that
      the last step went too far: then ``trust`` falls, to 0 at -0.25.

    >>> outer = Adaptive()
    >>> _, state = outer.update(torch.tensor([1.0, 0.0]), None)
    >>> for mean in ([1.0, 0.0], [0.0, 1.0], [-1.0, 0.0]):  # agrees, is unrelated, points back
    ...     print(outer.update(torch.tensor(mean), state)[0].numpy().round(2))
    [1. 0.]
    [0.08 1.17]
    [-1.  0.]
    """

    kind: ClassVar[str] = "outer"

    def init(self, like: Tensor) -> CodecState:
        return None

    def update(self, mean: Tensor, state: CodecState, part: float = 1.0, agents: int = 2) -> tuple[Tensor, CodecState]:
        """Return the step and the new state. ``mean`` is the mean over ``agents`` agents."""
        if part != 1:
            mean = mean * part
        if state is None:
            return mean, {"exchanges": 1, "agreement": None, "velocity": mean.clone()}
        new, old = _sample(mean), _sample(state["velocity"])
        exchanges, cosine = state["exchanges"] + 1, cosine_between(new, old)
        agreement = cosine if state["agreement"] is None else state["agreement"]
        agreement += _SMOOTHING * (cosine - agreement)
        trust, need = (1 - 1 / exchanges) * trust_at(cosine), _clamp(1 - agreement / _AGREED)
        moved = (old * (_MOMENTUM * trust)).add_(new)  # (the sample of the new velocity)
        scale = min(_MAX_SCALE, math.sqrt(max(1.0, agents / 2)))
        gain = scale * need * min(_GAIN * trust, compare(new, moved)[1])
        step, velocity = add_momentum(mean, state["velocity"], _MOMENTUM * trust, gain)
        return step, {"exchanges": exchanges, "agreement": agreement, "velocity": velocity}

    def momentum_of(self, state: CodecState) -> Tensor | None:
        return state["velocity"] if state is not None else None

    def state_from_momentum(self, velocity: Tensor) -> CodecState:
        return {"exchanges": _EXCHANGES_OF_HANDOVER, "agreement": None, "velocity": velocity.clone()}


def cosine_between(mean: Tensor, velocity: Tensor) -> float:
    """Estimate the cosine between two vectors, with the same bits on every processor; 0 if either is zero."""
    return compare(mean, velocity)[0]


def compare(mean: Tensor, velocity: Tensor) -> tuple[float, float]:
    """Estimate that cosine, and the length of ``mean`` divided by that of ``velocity``; 0 if either is zero."""
    new, mixed, old = dot_products(_sample(mean), _sample(velocity))
    return _ratio(mixed, math.sqrt(new * old)), math.sqrt(_ratio(new, old))


def trust_at(cosine: float) -> float:
    """Return the part of the velocity to keep at this cosine between the mean and the velocity."""
    return _clamp(1 - cosine / _OVERSHOT)


def _sample(x: Tensor) -> Tensor:
    """Return evenly spaced elements of a vector in CPU memory; a zero if it has no values, as in a forecast."""
    if x.is_meta or not x.numel():
        return torch.zeros(1, device="cpu")
    stride = -(-x.numel() // _SAMPLE) | 1  # (odd, so that it meets all columns of usual matrices)
    return (x if stride == 1 else x[::stride]).detach().contiguous().cpu()


def _ratio(x: float, y: float) -> float:
    return x / y if 0 < y < math.inf else 0.0


def _clamp(x: float) -> float:
    return min(1.0, max(0.0, x))
