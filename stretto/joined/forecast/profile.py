"""What a dry run has measured."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Final, NamedTuple

from msgspec import structs

from stretto.hooks.messages.data import DataState
from stretto.hooks.messages.rounds import StepParts
from stretto.hooks.settings import Options
from stretto.hooks.shared.reasons import Cause, Reason, because
from stretto.joined.protocol.divisions import Division, division_of, predict_division
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.run_state import RunConfig
from stretto.joined.protocol.status import Participant, Report

DRY_RUN_MACHINES: Final = 2
"""The script takes itself for one of so many. If they would divide its epochs, so would more machines."""
_UNKNOWN_LENGTH: Final = 1000


class GradientProfile(NamedTuple):
    """The bytes of an all-reduce by bits, their number in a step, and whether an optimizer such as Muon needs them."""

    sizes: dict[int, int]
    all_reduces: int
    orthogonalizes: bool = False


@dataclass(frozen=True)
class SliceProfile:
    """The steps with a slice of each batch.

    Attributes:
        seconds: of a step, by the fraction of the batch.
        failed: the fraction with which the script has failed; 0 if it has not.
    """

    seconds: dict[float, float] = field(default_factory=dict)
    failed: float = 0.0

    def covers(self, fraction: float) -> bool:
        return fraction >= min(self.seconds, default=1.0)


class Pause(NamedTuple):
    """What a script does between two epochs. It ``is_divided`` if the machines would evaluate together."""

    seconds: float
    is_divided: bool = False


@dataclass(frozen=True, kw_only=True)
class ScriptProfile:
    """The measurements of a script on one machine.

    Attributes:
        first, last: what it has reported at these sync points.
        first_step: the steps of the checkpoint that it has resumed.
        step_seconds: the mean of the timed steps, without Stretto; 0 if there were none.
        is_warm: whether those were enough, and followed the warm-up.
        sharing_seconds: what the hooks add to a step that is shared, without the all-reduce.
        gradients: None if it has offered none.
        pause: None if the dry run has not passed the end of an epoch.
        reason: why two machines would have this division.
        whole: the data of a first start with whole epochs, if the command was then restarted to divide them.
    """

    options: Options
    first: Report
    last: Report
    slots: tuple[Slot, ...]
    first_step: int
    step_seconds: float
    is_warm: bool
    gradients: GradientProfile | None
    sharing_seconds: float = 0.0
    slices: SliceProfile = field(default_factory=SliceProfile)
    pause: Pause | None = None
    reason: Reason | None = None
    whole: DataState | None = None

    @property
    def timed_division(self) -> Division:
        """The division by which the script has trained in the dry run."""
        return self.division_named(self.last.data.division)

    def division_named(self, name: str) -> Division:
        return division_of(RunConfig(options=self.options, machines=DRY_RUN_MACHINES, division=name))

    def division_on(self, machines: int) -> Division:
        """Return the division that a run on this number of machines would choose."""
        report = structs.replace(self.first, deviation=self.last.deviation)
        return predict_division(self.options, machines, Participant(0, self.first_step, report))

    @property
    def is_default(self) -> bool:
        """Whether the run may choose. A named division or strategy keeps all machines."""
        return self.options.divide == "auto" and self.options.strategy is None

    def divided_by(self, option: str) -> ScriptProfile:
        """Return the profile with this value of ``--divide``."""
        return replace(self, options=replace(self.options, divide=option))

    @property
    def turn_obstacle(self) -> str:
        harm = "" if self.options.divide == "turns" else self.last.data.turn_harm
        return self.first.data.recipe.turn_obstacle or self.last.data.recipe.turn_obstacle or harm

    @property
    def can_take_turns(self) -> bool:
        return not (self.turn_obstacle or self.timed_division.has_shards)

    @property
    def has_batch_norm(self) -> bool:
        return self.last.data.recipe.slices_batch_norm or self.last.deviation == because(Cause.SLICED_BATCH_NORM)

    @property
    def deviation(self) -> Reason | None:
        """Why even an all-reduce would train another model, apart from batch norm."""
        return None if self.last.deviation == because(Cause.SLICED_BATCH_NORM) else self.last.deviation

    @property
    def parts(self) -> StepParts:
        """The divided and the repeated seconds of a step. A loop without micro-batches counts as divided altogether."""
        measured = self.last.parts or StepParts(0.0, 0.0)
        repeated = min(self.step_seconds, measured.repeated)
        return StepParts(self.step_seconds - repeated, repeated, measured.spread)

    def time_step(self, fraction: float) -> float:
        """Interpolate the seconds for this part of a step. Below the smallest timed one, that is only a bound."""
        timed = self.slices.seconds | {1.0: self.step_seconds + self.sharing_seconds}
        timed[0.0] = min(self.parts.repeated, *timed.values())
        below, above = next(pair for pair in pairwise(sorted(timed)) if fraction <= pair[1])
        return timed[below] + (timed[above] - timed[below]) * (fraction - below) / (above - below)

    @property
    def last_step(self) -> int | None:
        """The number of the last step; None unless the training is known to end by steps."""
        return self.options.last_step or self.last.data.recipe.last_step

    @property
    def steps_per_epoch(self) -> int:
        if self.whole is not None:
            return self.whole.steps_per_epoch
        data = self.last.data
        return data.steps_per_epoch * (DRY_RUN_MACHINES if self.timed_division.has_shards and data.is_divided else 1)

    @property
    def steps_left(self) -> int:
        """The steps that remain; 0 if the length of the training is not known."""
        return max(0, (self.last_step or (self.whole or self.last.data).recipe.steps) - self.first_step)

    @property
    def steps(self) -> int:
        """The steps that the times of a forecast are for."""
        return self.steps_left or self.steps_per_epoch or _UNKNOWN_LENGTH

    @property
    def pause_per_step(self) -> float:
        return self.pause.seconds / self.steps_per_epoch if self.pause else 0.0

    @property
    def seconds(self) -> float:
        """What the ``steps`` take alone, with their pauses."""
        return self.steps * (self.step_seconds + self.pause_per_step)
