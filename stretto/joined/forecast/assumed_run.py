"""Computes the times that a run would measure, and lets the protocol choose by them. It has no rules of its own."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from statistics import NormalDist, fmean
from typing import Final, NamedTuple

from stretto.hooks.shared.tiles import BUCKETS, EXACT
from stretto.joined.forecast.profile import GradientProfile, ScriptProfile
from stretto.joined.protocol import trade_offs
from stretto.joined.protocol.events import KEPT_TIMINGS
from stretto.joined.protocol.layout import count_weights
from stretto.joined.protocol.run_state import MIN_INTERVAL
from stretto.joined.protocol.sharing import Timing
from stretto.joined.protocol.sync import cadence, choosing
from stretto.joined.protocol.sync.choosing import LEAST_BITS, LOCAL_STEPS, AllReduceCosts
from stretto.joined.protocol.sync.step_costs import COPY_SECONDS, StepCosts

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


class AssumedLink(NamedTuple):
    """Each machine sends ``rate`` bytes in a second, which arrive after ``delay`` seconds."""

    name: str
    rate: float
    delay: float


class Outcome(NamedTuple):
    """The time and the traffic of a training's steps.

    Attributes:
        step: the seconds of one, once the choices have settled.
        nbytes: the size of all that the machines sum.
    """

    bits: int | None
    interval: int
    step: float
    seconds: float
    nbytes: float


class AssumedRun:
    """A run on equal machines that reach each other, and do not fail."""

    def __init__(self, profile: ScriptProfile, machines: int, link: AssumedLink) -> None:
        self._profile = profile
        self._machines = machines
        self._delay = link.delay
        # Each machine sends each part of a sum to its owner, and its own part to all others.
        self._rate = min(_MAX_RATE, _PAYLOAD * link.rate) * machines / (2 * (machines - 1))
        self.division = profile.division_on(machines)
        self._round_delays = cadence.delays_of_round(link.delay)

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
        gradients = self._find_gradients()
        outcome = self._make_local_steps(profile.steps) if gradients is None else self._share_steps(gradients)
        start = _START_SECONDS + _START_DELAYS * self._delay if profile.steps_left else 0.0
        pauses = profile.steps * (profile.pause_per_step - self._spared_per_step)
        return outcome._replace(seconds=outcome.seconds + start + pauses)

    def prefers_one_machine(self, shared: Outcome) -> bool:
        """A run asks that of its predicted step, and later of the measured one."""
        if not self._profile.is_default or (gradients := self._find_gradients()) is None:
            return False
        costs = self._find_costs(gradients)
        return trade_offs.prefers_one_machine(costs.alone, max(costs.shared, shared.step), costs.steps_left)

    def _find_costs(self, gradients: GradientProfile) -> StepCosts:
        profile = self._profile
        return StepCosts(
            alone=profile.step_seconds + self._spared_per_step,
            computing=self._compute_step(is_synchronous=True),
            all_reduce={bits: self._time_all_reduce(gradients, bits) for bits in gradients.sizes},
            all_reduces=gradients.all_reduces,
            weights=count_weights(profile.slots),
            delay=self._delay,
            steps_made=(profile.steps_left or _USUAL_LENGTH) // 2,
            steps_left=profile.steps_left or trade_offs.LONG_TRAINING,
            keeps_all_reduce=profile.options.keeps_training
            or trade_offs.may_divide_epochs(profile.last.data, self._machines),
        )

    def _find_gradients(self) -> GradientProfile | None:
        """Return None if the machines cannot all-reduce them."""
        gradients = self._profile.gradients
        if not self.division.allows_all_reduce or gradients is None or self._profile.last.hides_gradients:
            return None
        return dataclasses.replace(gradients, all_reduces=self._count_all_reduces(gradients))

    def _count_all_reduces(self, gradients: GradientProfile) -> int:
        """A plain loop with too few micro-batches for these machines all-reduces the slices of each."""
        recipe = self._profile.last.data.recipe
        is_sliced_loop = self.division.shrinks_batches and not recipe.framework
        return gradients.all_reduces * (recipe.micro_batches if is_sliced_loop else 1)

    def _share_steps(self, gradients: GradientProfile) -> Outcome:
        # A run times some all-reduces before it changes to local steps. They slow a short training noticeably.
        profile = self._profile
        computing = self._compute_step(is_synchronous=True) / gradients.all_reduces
        bits = profile.options.gradient_bits
        trials: list[int] = []
        if bits is None:
            *trials, bits = self._choose_bits(gradients, computing)
        else:
            gradients = dataclasses.replace(gradients, orthogonalizes=False)
        if bits != LOCAL_STEPS:
            return self._all_reduce(gradients, computing, [bits], profile.steps)
        steps = min(profile.steps_left, len(trials) // gradients.all_reduces)
        if not steps:
            return self._make_local_steps(profile.steps)
        tried = self._all_reduce(gradients, computing, trials, steps)
        if steps == profile.steps:
            return tried
        local = self._make_local_steps(profile.steps - steps)
        return local._replace(seconds=tried.seconds + local.seconds, nbytes=tried.nbytes + local.nbytes)

    def _all_reduce(self, gradients: GradientProfile, computing: float, chosen: Sequence[int], steps: int) -> Outcome:
        """Return the outcome of steps that use the ``chosen`` bits in equal parts."""
        used = [max(bits, gradients.least_bits) for bits in chosen]
        step = gradients.all_reduces * (computing + fmean(self._time_all_reduce(gradients, bits) for bits in used))
        step += self._round_delays / MIN_INTERVAL
        nbytes = gradients.all_reduces * fmean(gradients.allowed_sizes[bits] for bits in used)
        return Outcome(used[-1], 1, step, steps * step, steps * nbytes)

    def _choose_bits(self, gradients: GradientProfile, computing: float) -> list[int]:
        """Return the bits of each all-reduce until the choice settles. The last item holds for all later steps."""
        sizes = gradients.allowed_sizes
        costs = AllReduceCosts.on_link(sizes, self._rate, self._delay)
        step, allows_local_steps = self._judge_update(gradients)
        left = step.all_reduces * step.steps_left
        least = LOCAL_STEPS if allows_local_steps else LEAST_BITS
        if least == LOCAL_STEPS and self._skips_all_reduce(step, costs):
            return [LOCAL_STEPS]
        bits = choosing.limit_to_worthwhile(EXACT, choosing.choose_first(costs), costs, left)
        chosen = [bits]
        count = 0
        while bits != LOCAL_STEPS and count < KEPT_TIMINGS:
            count += 1
            timing = Timing(self._time_all_reduce(gradients, bits), {0: computing}, self._hide(gradients))
            reviewed = max(least, choosing.review([timing] * count, bits, sizes, self._delay))
            if reviewed < bits:
                reviewed = choosing.limit_to_worthwhile(bits, reviewed, costs, left)
            if reviewed != bits and reviewed in chosen:
                return [*chosen, reviewed]
            if reviewed != bits:
                bits = reviewed
                count = 0
            chosen.append(bits)
        return chosen

    def _judge_update(self, gradients: GradientProfile) -> tuple[StepCosts, bool]:
        """Return the costs of an update, and whether a slow link may lead to local steps."""
        costs = self._find_costs(gradients)
        return costs, costs.allows_local_steps or not self._profile.is_default

    def _skips_all_reduce(self, step: StepCosts, link: AllReduceCosts) -> bool:
        """Return whether local steps begin without a trial of the all-reduce."""
        begins_apart = self._profile.is_default and choosing.prefers_apart(step.all_reduce, step.alone)
        if begins_apart and step.needs_local_steps:
            return True
        is_worth_it = trade_offs.is_worth_another_model(link.seconds(LEAST_BITS), step.all_reduces * step.steps_left)
        return is_worth_it and choosing.is_hopeless(link, step.computing / step.all_reduces)

    def _hide(self, gradients: GradientProfile) -> float:
        # The backward pass of a slice is shorter.
        return gradients.hidden * min(1.0, self._profile.last.data.recipe.micro_batches / self._machines)

    def _time_all_reduce(self, gradients: GradientProfile, bits: int) -> float:
        # The device encodes, the link sends and the owners sum side by side, so the slowest of them counts.
        rate = min(self._rate, gradients.allowed_sizes[bits] / max(1e-6, gradients.encoding))
        if bits != EXACT:
            rate = min(rate, choosing.CODEC_RATE * bits / LEAST_BITS)
        costs = AllReduceCosts.on_link(gradients.allowed_sizes, rate, self._delay, self._hide(gradients))
        return gradients.encoding / BUCKETS + costs.seconds(bits) + gradients.decoding

    def _make_local_steps(self, steps_alone: int) -> Outcome:
        profile = self._profile
        weights = count_weights(profile.slots)
        nbytes = weights * _UPDATE_BYTES
        step = self._compute_step(is_synchronous=False) + profile.last.overhead.step
        costs = cadence.Costs(
            step=step,
            exchange=nbytes / self._rate + cadence.guess_computing(profile.slots, step),
            delays=self._round_delays,
            sync_point=profile.last.overhead.sync_point,
            copies=weights * COPY_SECONDS,
        )
        steps = steps_alone / self._shortening
        allows_short = self.division.allows_short_intervals and not profile.last.ignores_factor
        length = steps if profile.steps_left else max(steps, _USUAL_LENGTH)
        made = cadence.STEPS_WITH_TURNS if self.division.has_only_turns else round(length / 2)
        chosen = cadence.choose(costs, steps=made, allows_short=allows_short)
        full_syncs = math.ceil(steps_alone / (profile.steps_per_epoch or steps_alone))
        seconds = steps * costs.of_step(chosen) + full_syncs * costs.of_round(1)
        exchanges = steps / chosen.interval + full_syncs
        return Outcome(None, chosen.interval, costs.of_step(chosen), seconds, exchanges * nbytes)
