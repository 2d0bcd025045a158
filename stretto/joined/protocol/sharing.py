"""What all machines know of their shared steps."""

from __future__ import annotations

import math
from typing import Final

from msgspec import Struct

from stretto.hooks.shared.assignments import Assignment, assignment_at
from stretto.hooks.shared.reasons import Cause, Reason
from stretto.hooks.shared.tiles import EXACT

_FIRST_VALID_STEPS: Final = 32


class Sharing(Struct, frozen=True, kw_only=True):
    """The fractions of the steps, and how much of them the shared weights have.

    Attributes:
        assignments: the earliest one first. Empty before the first round.
        machines: how many machines have got a number.
        first: the step after which the run has begun.
        last_full_sync: the step of the latest round after which a script could evaluate or save.
        calls_before_admission: in the step of the latest admission, the number of optimizer calls before it.
        whole_until: up to this step no batch is sliced, because a new script has read whole ones ahead.
        settled: for each machine, the step up to which its fraction is in the shared weights, or counted as missed.
        missed: how many steps' worth of samples the weights lack.
        samples: their number in a step on average; 0 if that is not known.
        epoch: how many epochs the leader has trained.
        origin: a checksum of the weights with which a script begins whose count of steps is the run's.
        speeds: the steps that each machine would make in a second, with the step in which that was measured.
        returned: the machines whose scripts have caught up.
        seeds: for those of them that have another order of the data, their own epoch and the leader's seed for it.
        had_other_data: whether a script has had another order, or another count of the steps.
        has_own_loop: whether the script's own code sees each machine's losses and batches, and may decide by them.
        has_whole_metrics: whether all that it has read since the run's first step was that of the whole step.
        lasting_estimates: why a script reads estimates in each shared step, as a clause; empty if none does.
        skips_batches: whether such a loop gets only its machine's micro-batches, and so would miscount them.
        turns_since: the step in which the machines have first taken turns.
        pending_steps: how many steps before the latest round were still waiting for the update of their cycle.
        has_paired_batches: whether a lone script has combined some, to measure the gradient noise.
    """

    assignments: tuple[Assignment, ...] = ()
    machines: int = 0
    first: int = 0
    last_full_sync: int = 0
    calls_before_admission: int = 0
    whole_until: int = 0
    settled: dict[int, int] = {}
    missed: float = 0.0
    samples: float = 0.0
    epoch: float | None = None
    origin: int = 0
    speeds: dict[int, tuple[float, int]] = {}
    returned: frozenset[int] = frozenset()
    seeds: dict[int, tuple[int, int]] = {}
    had_other_data: bool = False
    has_own_loop: bool = False
    skips_batches: bool = False
    turns_since: int | None = None
    pending_steps: int = 0
    has_paired_batches: bool = False
    has_whole_metrics: bool = False
    lasting_estimates: str = ""

    @property
    def has_turns(self) -> bool:
        """Whether the newest assignment has."""
        return bool(self.assignments and self.assignments[-1].turns)

    @property
    def cycle_length(self) -> int:
        """The steps in which each machine of the newest assignment computes at least once."""
        return self.assignments[-1].cycle_length if self.assignments else 1

    @property
    def steps_per_turn(self) -> float:
        """The steps for each one that the busiest machine computes. Intervals count the latter."""
        return self.cycle_length / self.most_turns

    @property
    def most_turns(self) -> int:
        return max(self.assignments[-1].turns) if self.has_turns else 1

    def count_steps(self, turns: int) -> int:
        """Return the steps in which the busiest machine computes so many."""
        return math.ceil(turns * self.cycle_length / self.most_turns)

    def end_of_cycle(self, step: int) -> int:
        """Return the last step of this one's cycle. Regular rounds follow such steps."""
        return assignment_at(self.assignments, step).round_up(step + 1) - 1 if self.assignments else step

    def work(self, machine: int, after: int, until: int) -> float:
        """Return the sum of a machine's fractions of these steps."""
        total = 0.0
        for assignment in reversed(self.assignments):
            before = after if assignment is self.assignments[0] else max(after, assignment.start - 1)
            total += assignment.fraction_of(machine) * max(0, until - before)
            until = min(until, before)
        return total


class ProbedLink(Struct, frozen=True):
    """The bytes that so many ``machines`` sum in a second, by a probe that has taken ``seconds`` after a ``step``.

    A sum ``overlaps`` the backward pass unless the scripts add up each other's memory.
    """

    machines: int = 0
    step: int = 0
    rate: float = math.inf
    seconds: float = 0.0
    overlaps: bool = True


class Suspicion(Struct, frozen=True):
    """A machine's ``score`` after the last step in which its gradients were out of line. Each such step adds 1."""

    score: float = 0.0
    last_step: int = 0

    def before(self, step: int, steps_per_update: int) -> float:
        """Return the score before a later step. Each sound update takes half a point off, so chance does not add up."""
        return max(0.0, self.score - max(0.0, (step - self.last_step) / steps_per_update - 1) / 2)


class PlanState(Struct, frozen=True):
    """The latest plan of the ranks (:mod:`~stretto.joined.protocol.sync.sum_plans`).

    Attributes:
        machines, labels: its members.
        applied: how many of its all-reduces a member has applied unasked.
    """

    number: int = 0
    machines: tuple[int, ...] = ()
    labels: tuple[int, ...] = ()
    bits: int = 0
    is_standing: bool = False
    applied: int = 0


class QuantizationCheck(Struct, frozen=True):
    """The latest one (:mod:`~stretto.joined.protocol.sync.quantization_check`).

    Attributes:
        step, ordinal: its all-reduce.
        bits: the fewest that it allows.
        refused: those that the run had chosen, if they were too few.
        margins: by bits, a running mean of the variance of a batch's gradient over that of the error.
    """

    step: int = 0
    ordinal: int = 0
    next_step: int = 0
    bits: int = 0
    refused: int = 0
    margins: dict[int, float] = {}

    def at(self, step: int) -> QuantizationCheck:
        """Return what still holds. A machine that trains alone makes no checks, and the noise grows meanwhile."""
        return self if step <= max(2 * self.step, _FIRST_VALID_STEPS) else QuantizationCheck()


class AllReduceState(Struct, frozen=True, kw_only=True):
    """What the run remembers of its all-reduces.

    Attributes:
        bits: to which gradients are rounded; 0 until that is chosen.
        sizes, seconds: by bits, the bytes of the gradients, and the time of an all-reduce if that is estimated.
        least_bits: the fewest that the loop and its optimizer tolerate.
        late_sums: how many in a row have not overlapped a backward pass.
        rounded_steps: how many steps were rounded, by bits.
        obstacle: why the next round changes to local steps, or why an earlier one has. None again once it is gone.
        until: during local steps, the last step that had an all-reduce.
        probe_step: during local steps on a slow link, the step from which on it is probed often.
        local_steps, returns: the local steps before the latest return to the all-reduce, and the number of returns.
        deviation: the first reason why the model is not the one that the script trains alone.
        optimizers_differ: whether the replicas may have different optimizer states.
        step, covered_steps: the latest step with an all-reduce, and how many steps that stood for.
        all_reduces: the usual all-reduces of a recent step. A plain loop has one for each backward pass.
        short_step: the latest step that lacked some of its samples.
        usual_norm: the largest norm of a trusted contribution lately.
        suspects: by machine.
        slices_unknown_loss: whether a loss was sliced that is not known to be a mean.
    """

    bits: int = 0
    sizes: dict[int, int] = {}
    seconds: dict[int, float] = {}
    least_bits: int = 0
    late_sums: int = 0
    link: ProbedLink = ProbedLink()
    plan: PlanState = PlanState()
    check: QuantizationCheck = QuantizationCheck()
    rounded_steps: dict[int, int] = {}
    obstacle: Reason | None = None
    until: int | None = None
    probe_step: int | None = None
    local_steps: int = 0
    returns: int = 0
    deviation: Reason | None = None
    optimizers_differ: bool = False
    step: int = 0
    covered_steps: int = 1
    all_reduces: int = 1
    short_step: int = 0
    usual_norm: float = 0.0
    suspects: dict[int, Suspicion] = {}
    slices_unknown_loss: bool = False

    @property
    def blames_link(self) -> bool:
        """Whether a slow link is the obstacle. A resumed run knows only its text."""
        return self.obstacle is not None and (self.obstacle.cause is Cause.SLOW_LINK or self.probe_step is not None)

    @property
    def rounds(self) -> bool:
        """Whether the next all-reduce does. A model without matrices has nothing to round."""
        return self.bits > 0 and self.sizes[self.bits] != self.sizes[EXACT]
