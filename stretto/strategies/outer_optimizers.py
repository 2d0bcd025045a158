"""Outer optimizers: compute the update of the shared weights from a mean gradient or pseudo-gradient.

With a parameter server, the pseudo-gradient of one of n agents may arrive alone. Then ``part`` is its fraction of a
full round: 1/n, if the agent trained as many batches as the others.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar, Final

from torch import Tensor

from stretto.core import CodecState, OuterOptimizer
from stretto.core.registry import register
from stretto.errors import UsageError

_ROUNDING_ERROR: Final = 1e-6
"""Larger than the floating-point error of adding 1/n n times, and smaller than any agent's part."""


@register("mean", kind="outer")
@dataclass(frozen=True)
class Mean:
    """Use the mean as the step."""

    kind: ClassVar[str] = "outer"

    def init(self, like: Tensor) -> CodecState:
        return None

    def update(self, mean: Tensor, state: CodecState, part: float = 1.0) -> tuple[Tensor, CodecState]:
        return (mean if part == 1 else mean * part), state

    def momentum_of(self, state: CodecState) -> Tensor | None:
        return None

    def state_from_momentum(self, velocity: Tensor) -> CodecState:
        return None


@register("nesterov", kind="outer")
@dataclass(frozen=True)
class Nesterov:
    """Nesterov momentum: ``v ← momentum v + mean``, step ``lr (mean + momentum v)``, like
    ``torch.optim.SGD(nesterov=True)``.

    If ``part`` is below 1, the mean is only scaled by it. For pseudo-gradients that arrive one by one, use
    :class:`DelayedNesterov`.

    Sutskever et al.: On the importance of initialization and momentum in deep learning, 2013, in PyTorch's form.

    Raises:
        UsageError: ``lr`` or ``momentum`` is invalid.
    """

    lr: float = 0.7
    momentum: float = 0.9
    kind: ClassVar[str] = "outer"

    def __post_init__(self) -> None:
        _check_rates(self, self.lr, self.momentum)

    def init(self, like: Tensor) -> CodecState:
        return None

    def update(self, mean: Tensor, state: CodecState, part: float = 1.0) -> tuple[Tensor, CodecState]:
        if part != 1:
            mean = mean * part
        if not self.momentum:
            return mean * self.lr, state
        velocity = _velocity(mean, state, self.momentum)
        return (mean + velocity * self.momentum) * self.lr, velocity

    def momentum_of(self, state: CodecState) -> Tensor | None:
        found: Tensor | None = state
        return found

    def state_from_momentum(self, velocity: Tensor) -> CodecState:
        return velocity.clone() if self.momentum else None


@register("delayed_nesterov", kind="outer")
@dataclass(frozen=True)
class DelayedNesterov:
    """Nesterov momentum for pseudo-gradients that arrive one by one; the momentum is applied once per round.

    For a pseudo-gradient g with the fraction p of a round, the step is ``lr p g``. Let s be the sum of ``p g``, and q
    the sum of p, since the last complete round. When q reaches 1, ``v ← momentum v + s / q``, and ``lr momentum v`` is
    added to the step. So n pseudo-gradients with p = 1/n give the same result as one step of :class:`Nesterov` with
    their mean, and no single one is accelerated.

    Liu et al.: Asynchronous Local-SGD Training for Language Modeling, 2024 (arXiv 2401.09135), algorithm 3 with c = 0
    and p = 1/N. Its buffer of N pseudo-gradients is one round here, so it adapts to the number of agents.

    >>> import torch
    >>> outer, state = DelayedNesterov(lr=1.0, momentum=0.5), None
    >>> for gradient in (2.0, 4.0, 2.0):
    ...     step, state = outer.update(torch.tensor(gradient), state, part=1 / 2)
    ...     print(step.item())
    1.0
    3.5
    1.0

    Raises:
        UsageError: ``lr`` or ``momentum`` is invalid.
    """

    lr: float = 0.7
    momentum: float = 0.9
    kind: ClassVar[str] = "outer"

    def __post_init__(self) -> None:
        _check_rates(self, self.lr, self.momentum)

    def init(self, like: Tensor) -> CodecState:
        return {"came": 0.0, "sum": None, "velocity": None}

    def update(self, mean: Tensor, state: CodecState, part: float = 1.0) -> tuple[Tensor, CodecState]:
        fraction_done, total, velocity = (state or self.init(mean)).values()
        step = mean if part == 1 else mean * part
        fraction_done, total = fraction_done + part, step.clone() if total is None else total + step
        if fraction_done < 1 - _ROUNDING_ERROR:
            return step * self.lr, {"came": fraction_done, "sum": total, "velocity": velocity}
        velocity = _velocity(total / fraction_done, velocity, self.momentum)
        return (step + velocity * self.momentum) * self.lr, self.init(mean) | {"velocity": velocity}

    def momentum_of(self, state: CodecState) -> Tensor | None:
        return state["velocity"] if state is not None else None

    def state_from_momentum(self, velocity: Tensor) -> CodecState:
        return self.init(velocity) | {"velocity": velocity.clone()}


def rates_of(outer: OuterOptimizer) -> tuple[float, float] | None:
    """Return learning rate and momentum if :func:`stretto.core.arithmetic.outer_step` can make the step of ``outer``.

    Then its state is the velocity. Subclasses may make other steps.
    """
    if type(outer) is Nesterov:
        return outer.lr, outer.momentum
    return (1.0, 0.0) if type(outer) is Mean else None


def _velocity(mean: Tensor, before: Tensor | None, momentum: float) -> Tensor:
    return mean.clone() if before is None else before * momentum + mean


def _check_rates(outer: object, lr: float, momentum: float) -> None:
    if not 0 < lr < math.inf:
        raise UsageError(f"{outer}: the outer lr must be above 0; 0.7 is usual with momentum, and 1.0 without")
    if not 0 <= momentum < 1:
        raise UsageError(f"{outer}: the outer momentum must be from 0 to below 1; 0.9 is usual")
