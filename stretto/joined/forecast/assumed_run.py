"""Computes the times that a run would measure, and lets the policy choose by them. It has no rules of its own."""

from __future__ import annotations

import math
from statistics import NormalDist
from typing import Final, NamedTuple

from msgspec.structs import replace

from stretto.joined.forecast.profile import GradientProfile, ScriptProfile
from stretto.joined.protocol.layout import count_weights
from stretto.joined.protocol.policy import candidates, choice, constants, costs
from stretto.joined.protocol.policy.values import (
    Candidate,
    DivisionDecision,
    Measurements,
    Permissions,
    UpdateWork,
    Way,
)
from stretto.joined.protocol.sync import cadence

NOTHING: Final = "nothing"
"""Stands for the division if each machine makes all steps on batches of its own."""
REFUSED: Final = "refused"
_PAYLOAD: Final = 0.9
"""The part of a link's rate that headers and acknowledgments leave."""
_MAX_RATE: Final = 400e6
"""The bytes that one core encrypts, sends and sums in a second."""
_UPDATE_BYTES: Final = 0.53
"""For each weight, in an exchange of local steps."""
_USUAL_LENGTH: Final = 2000
"""Intervals may grow with the steps of a training. One of unknown length is taken to have so many."""
# The probe of the link and the first round, in seconds and in delays
_START_SECONDS: Final = 2.0
_START_DELAYS: Final = 100
_NOISY_FROM: Final = 2000
"""A forecast is too short to measure the gradient noise, which grows. It assumes enough of it from this step on."""
_GROWTH: Final = 1.05
"""The policy is asked again whenever the run has grown by this factor."""


class AssumedLink(NamedTuple):
    """Each machine sends ``rate`` bytes in a second, which arrive after ``delay`` seconds."""

    name: str
    rate: float
    delay: float


class Outcome(NamedTuple):
    """What the steps of a run take, with the ``way`` and the exchange that it ends with.

    Attributes:
        nbytes: the size of all that the machines sum.
        since: the step after which it has that way.
        otherwise: the seconds of a step in the best other way that keeps the model; 0 if there is none.
    """

    bits: int | None
    interval: int
    seconds: float
    nbytes: float
    way: Way = "steps"
    since: int = 0
    otherwise: float = 0.0


class AssumedRun:
    """A run on equal machines that reach each other, and do not fail."""

    def __init__(self, profile: ScriptProfile, machines: int, link: AssumedLink) -> None:
        self._profile = profile
        self._machines = machines
        self._delay = link.delay
        # Each machine sends each part of a sum to its owner, and its own part to all others.
        self._rate = min(_MAX_RATE, _PAYLOAD * link.rate) * machines / (2 * (machines - 1))
        self.division = profile.division_on(machines)

    def name_division(self) -> str:
        if not self.division.has_shards:
            return self.division.name
        recipe = self._profile.last.data.recipe
        if recipe.generates or (recipe.resumes_whole_epochs and self._shortening > 1):
            return REFUSED
        return NOTHING if self._shortening == 1 else self.division.name

    @property
    def has_untimed_slices(self) -> bool:
        return not self._profile.slices.covers(self._sliced_fraction)

    @property
    def fails_on_slices(self) -> bool:
        return self._sliced_fraction <= self._profile.slices.failed

    @property
    def _sliced_fraction(self) -> float:
        """The part of a step that a machine has on average; 1 if its batches are whole."""
        workload = self.division.predict_workload(self._profile.last.data.recipe)
        return workload[0] if workload and self.division.shrinks_batches else 1.0

    @property
    def _spared_per_step(self) -> float:
        """The seconds of evaluation that the other machines take over."""
        pause = self._profile.pause
        return self._profile.pause_per_step * (1 - 1 / self._machines) if pause and pause.is_divided else 0.0

    @property
    def _shortening(self) -> float:
        """How many times fewer steps a script makes."""
        data = self._profile.last.data
        has_loader = data.is_divided or not self._profile.timed_division.has_shards
        if not self.division.has_shards or self._profile.last_step or not has_loader:
            return 1
        steps = min(self._profile.steps_per_epoch, data.max_shortening or math.inf)
        return steps / math.ceil(steps / self._machines) if steps else self._machines

    def _compute_step(self, *, is_synchronous: bool) -> float:
        """Return the seconds of the slowest machine."""
        recipe = self._profile.last.data.recipe
        if (workload := self.division.predict_workload(recipe)) is None:
            return self._profile.step_seconds
        parts = self._profile.parts
        on_average, at_most = workload
        if not is_synchronous:
            return self._profile.time_step(on_average)
        # Blom's approximation of the largest of several normal values
        largest = NormalDist().inv_cdf((self._machines - 0.375) / (self._machines + 0.25))
        batches = at_most * recipe.micro_batches
        return self._profile.time_step(at_most) + largest * parts.spread * min(batches, math.sqrt(batches))

    def train(self) -> Outcome:
        profile = self._profile
        if self.division.has_only_turns and profile.options.keeps_training:
            return Outcome(None, 1, profile.seconds, 0.0, way="alone")
        if not self.division.allows_all_reduce or profile.gradients is None or profile.last.hides_gradients:
            outcome = self._make_local_steps(self._compute_step(is_synchronous=False), 1 / self._shortening)
        else:
            outcome = self._follow_policy(self._measure(profile.gradients))
        start = _START_SECONDS + _START_DELAYS * self._delay if profile.steps_left else 0.0
        pauses = profile.steps * (profile.pause_per_step - self._spared_per_step)
        return outcome._replace(seconds=outcome.seconds + start + pauses)

    def _measure(self, gradients: GradientProfile) -> Measurements:
        profile = self._profile
        data = profile.last.data
        batches = data.recipe.micro_batches
        # A plain loop with too few micro-batches for these machines all-reduces the slices of each.
        is_sliced_loop = self.division.shrinks_batches and not data.recipe.framework
        all_reduces = gradients.all_reduces * (batches if is_sliced_loop else 1)
        work: dict[Way, UpdateWork] = {}
        if not (self.division.has_only_turns or self.fails_on_slices):
            computing = self._compute_step(is_synchronous=True)
            work["steps"] = costs.describe_work(computing, batches / self._machines, all_reduces)
        if profile.can_take_turns:
            whole = costs.describe_work(profile.time_step(1.0), batches, gradients.all_reduces)
            cycle = min(self._machines, data.most_batches) if profile.is_default else self._machines
            work["turns"] = costs.spread_over_cycle(whole, cycle, profile.steps_per_epoch)
        orthogonalizes = gradients.orthogonalizes and profile.options.gradient_bits is None
        least = candidates.least_bits(all_reduces, orthogonalizes=orthogonalizes)
        return Measurements(
            alone=profile.step_seconds + self._spared_per_step,
            work=work,
            sizes=candidates.limit_sizes(gradients.sizes, least),
            rate=self._rate,
            latency=self._delay,
            steps_left=profile.steps,
            last_step=data.recipe.last_step or data.recipe.steps,
            slices_batch_norm=data.has_batch_norm and self.division.shrinks_batches,
            is_slice_timed=bool(data.pass_seconds),
            suits_epochs=candidates.may_divide_epochs(data, self._machines),
        )

    def _follow_policy(self, measured: Measurements) -> Outcome:
        """Add up the phases of a run. If its length is unknown, only the last one counts."""
        profile = self._profile
        way = None if profile.is_default else next(iter(measured.work), None)
        may_change_model = not profile.options.keeps_training
        allowed = Permissions(way=way, bits=profile.options.gradient_bits, may_change_model=may_change_model)
        decision = DivisionDecision(candidate=Candidate(way or "alone"))
        step = profile.first_step
        end = step + (profile.steps_left or constants.LONG_RUN)
        since = 0
        seconds = nbytes = 0.0
        while step < end:
            in_epoch = candidates.count_steps_in_epoch(profile.first.data) + profile.first_step - step
            # A run does not get the forecast's --steps.
            left = candidates.expect_steps_left(step, measured.last_step, in_epoch)
            before = decision.candidate.way
            has_spares = before == "alone" and step > profile.first_step
            now = replace(measured, step=step, steps_left=left, has_spares=has_spares, is_noisy=step >= _NOISY_FROM)
            decision = choice.choose(now, allowed, DivisionDecision(candidate=decision.candidate))  # (no jam passes)
            since = since if decision.candidate.way == before else step
            outcome = self._keep(measured, decision)._replace(way=decision.candidate.way, since=since)
            stops = (end, _NOISY_FROM, math.ceil(_GROWTH * (step + 1)))
            steps = min(stop for stop in stops if stop > step) - step
            seconds += outcome.seconds * steps / profile.steps
            nbytes += outcome.nbytes * steps / profile.steps
            step += steps
        return outcome._replace(seconds=seconds, nbytes=nbytes) if profile.steps_left else outcome

    def _keep(self, measured: Measurements, decision: DivisionDecision) -> Outcome:
        """Return the outcome of all steps with this decision."""
        steps = self._profile.steps
        chosen = decision.candidate
        if chosen.way == "alone":
            return Outcome(None, 1, steps * decision.seconds, 0.0, otherwise=decision.otherwise)
        work = measured.work[chosen.way]
        if chosen.has_local_steps:
            return self._make_local_steps(work.computing, work.per_step, has_turns=chosen.way == "turns")
        bits = max(chosen.bits, min(measured.sizes))
        all_reduces = steps * work.per_step * work.all_reduces
        return Outcome(bits, 1, steps * decision.seconds, all_reduces * measured.sizes[bits])

    def _make_local_steps(self, computing: float, updates_per_step: float, *, has_turns: bool = False) -> Outcome:
        profile = self._profile
        weights = count_weights(profile.slots)
        nbytes = weights * _UPDATE_BYTES
        step = computing + profile.last.overhead.step
        times = cadence.Costs(
            step=step,
            exchange=nbytes / self._rate + cadence.guess_computing(profile.slots, step),
            delays=cadence.delays_of_round(self._delay),
            sync_point=profile.last.overhead.sync_point,
            copies=weights * constants.COPY_SECONDS,
        )
        steps = profile.steps * updates_per_step
        allows_short = self.division.allows_short_intervals and not (profile.last.ignores_factor or has_turns)
        length = steps if profile.steps_left else max(steps, _USUAL_LENGTH)
        made = cadence.STEPS_WITH_TURNS if has_turns else round(length / 2)
        chosen = cadence.choose(times, steps=made, allows_short=allows_short)
        full_syncs = math.ceil(profile.steps / (profile.steps_per_epoch or profile.steps))
        seconds = steps * times.of_step(chosen) + full_syncs * times.of_round(1)
        return Outcome(None, chosen.interval, seconds, (steps / chosen.interval + full_syncs) * nbytes)
