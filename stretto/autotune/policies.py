"""The policies of ``strategy="auto"`` that estimate what each strategy learns: fixed, greedy, and the bandit."""

from __future__ import annotations

from dataclasses import dataclass
from statistics import NormalDist
from typing import ClassVar, Final

from stretto.autotune.candidates import MIN_GAIN, TrainingPhase, best_index
from stretto.autotune.ladder import LOCAL_RUNGS, RUNGS
from stretto.core.registry import register
from stretto.strategies import streaming_diloco

_GAIN_IF_TRIED = 0.3
"""A change to a strategy that was tried before needs only this part of the usual gain."""
_EXPLORE_AFTER = 60.0
"""Seconds of training before strategies are tried out of curiosity. A training that has lasted this long will probably
last as long again, and so repay the trial."""


@register("fixed", kind="policy")
@dataclass(frozen=True)
class Fixed:
    """Keeps the strategy that training began with."""

    kind: ClassVar[str] = "policy"

    def choose(self, phase: TrainingPhase) -> int:
        return phase.current


@register("greedy", kind="policy")
@dataclass(frozen=True)
class Greedy:
    """Chooses the strategy with the most expected progress.

    Args:
        worth: gain that a change must be expected to bring, as a logarithm. A change to a strategy that was tried
            before needs less, because its progress is known better.
        curious: try each strategy once whose expected progress is nearly that of the best one, because forecasts are
            wrong by about as much. The trial costs little, but a short training does not repay it.
    """

    worth: float = MIN_GAIN
    curious: bool = True
    kind: ClassVar[str] = "policy"

    def choose(self, phase: TrainingPhase) -> int:
        best, candidates = best_index(phase.candidates), phase.candidates
        progress = [candidate.progress.mean for candidate in candidates]
        if self.curious and candidates[phase.current].seconds_tried and phase.elapsed > _EXPLORE_AFTER:
            untried = [i for i, one in enumerate(candidates) if one.configured and not one.seconds_tried]
            promising = [i for i in untried if progress[best] - progress[i] < self.worth]
            if promising:
                return max(promising, key=progress.__getitem__)
        tried = self.curious and candidates[best].seconds_tried
        needed = self.worth * (_GAIN_IF_TRIED if tried else 1)
        return best if progress[best] - progress[phase.current] > needed else phase.current


_NORMAL = NormalDist()
FIRST_ARM: Final = LOCAL_RUNGS[8]
"""The bandit begins with this strategy if it may. Forecasts need the time of a step, and this one measures it for the
price of one small exchange. A long interval would put off the first review."""
ARMS: Final = (
    *RUNGS[:2],
    *(LOCAL_RUNGS[n] for n in (8, 16, 32, 64, 128)),
    *(str(streaming_diloco(n, 2, n // 2, outer="isotropic", codec="int4")) for n in (8, 16, 32, 64, 128)),
)
"""The strategies of the bandit, unless the user names others."""


@register("bandit", kind="policy")
@dataclass(frozen=True)
class Bandit:
    """Thompson sampling: draws the progress of each strategy from its estimated distribution, and takes the best draw.

    Thompson: On the likelihood that one unknown probability exceeds another in view of the evidence of two samples,
    Biometrika 1933. The estimates begin at forecasts. From step 512 on, the agents test them at doubling intervals, by
    training with a more exact strategy for a while. By default it chooses among
    ``allreduce``, ``allreduce(codec=int8)``, and ``diloco`` and ``streaming_diloco`` with ``outer=isotropic``,
    ``codec=int4`` and several intervals.

    Args:
        curiosity: factor of the standard deviation in the draws.
        worth: gain that a change must be expected to bring, as a logarithm.
    """

    curiosity: float = 0.5
    worth: float = MIN_GAIN
    kind: ClassVar[str] = "policy"

    def choose(self, phase: TrainingPhase) -> int:
        drawn = [
            candidate.progress.mean
            + self.curiosity * candidate.progress.deviation * _NORMAL.inv_cdf(min(max(x, 1e-6), 1 - 1e-6))
            for candidate, x in zip(phase.candidates, phase.random, strict=False)
        ]
        best = max(range(len(drawn)), key=drawn.__getitem__)
        return best if drawn[best] - drawn[phase.current] > self.worth else phase.current
