"""What the run has told a rank: which work is its own, and how far it must fast-forward first.

A rank *fast-forwards* through the steps that the run has made without it. Its script runs its loop, so that the loader
and the scheduler advance, but it contributes nothing and its optimizer changes nothing. With divided
epochs it never does: it trains at once, and ``data/bookmark.py`` leaves out the finished batches.
"""

from __future__ import annotations

from dataclasses import replace

from ..messages.rounds import Resume
from ..shared.assignments import Assignment, StepAssignment, assignment_at
from ..shared.cycles import Turn
from .counter import StepCounter
from .divisions import TAKING_TURNS, RankDivision
from .optimizer_calls import ParameterSet
from .training import ScriptTraining


class RunOrders:
    """The orders of the last sync point, which are in ``latest``, applied to the script's step.

    Attributes:
        turn: that of the step in progress, if it is in a cycle of turns.
    """

    def __init__(
        self, first_fractions: tuple[float, ...], training: ScriptTraining, counter: StepCounter, *, is_restarted: bool
    ) -> None:
        self._training = training
        self._counter = counter
        self._shared: tuple[Assignment, ...] = (Assignment(0, first_fractions),)
        self._has_turns = False
        self._alone = (Assignment.to_one(training.machine, training.machines),)
        self.latest = Resume(steps=1)
        self.turn: Turn | None = None
        self._is_restarted = is_restarted
        self._has_orders = False
        self._first_read_ahead = 0  # Before them, when the script may not know the number of its step either.
        self._whole_until = 0
        self._cut_by: dict[int, tuple[float, ...]] = {}  # By step, the fractions by which its batches were cut.

    @property
    def _assignments(self) -> tuple[Assignment, ...]:
        return self._alone if self._training.is_alone else self._shared

    def follow(self, orders: Resume) -> None:
        if not self._has_orders:
            self._number_first_batches(orders.global_step)
        self._has_orders = True
        self.latest = orders
        self._whole_until = max(self._whole_until, orders.whole_until)
        self._cut_by = {step: fractions for step, fractions in self._cut_by.items() if step > orders.global_step}
        self._shared = orders.assignments or self._shared
        self._has_turns = any(assignment.turns for assignment in self._shared)
        self._training.set_alone(orders.is_alone, is_undivided=orders.is_undivided)
        if orders.turns_since is not None:
            self._training.note_turns()

    def _number_first_batches(self, global_step: int) -> None:
        """Note for which steps the loader has read ahead before the first orders."""
        last = global_step + self._first_read_ahead
        if self._is_restarted:
            self._whole_until = last
        else:
            self._cut_by = dict.fromkeys(range(global_step + 1, last + 1), self._shared[0].fractions)

    def use_own_rates(self) -> None:
        """Drop the fixed learning rates of the last round, once the script's scheduler agrees with the others'."""
        self.latest = replace(self.latest, rates={})

    def set_turn(self, turn: Turn | None) -> None:
        self.turn = turn

    @property
    def expects_turns(self) -> bool:
        """Whether this script takes turns now, or soon."""
        return self.latest.is_active and any(assignment.turns for assignment in self._assignments)

    def find_turns(self, step: int) -> Assignment | None:
        """Return the assignment of this step, if this script takes turns in it."""
        assignment = assignment_at(self._assignments, step)
        return assignment if assignment.turns and self.latest.is_active and not self.fast_forwards(step) else None

    @property
    def division(self) -> RankDivision:
        """The division of the step in progress. A step asks for it dozens of times."""
        if self.turn is not None:
            return TAKING_TURNS
        return self._division_at(self._counter.current_step) if self._has_turns else self._training.division

    def _division_at(self, step: int) -> RankDivision:
        return self._training.division if self.find_turns(step) is None else TAKING_TURNS

    @property
    def has_whole_steps(self) -> bool:
        return self.division.has_whole_steps

    def assignment_for(self, step: int, count: int) -> StepAssignment:
        """Return this machine's work in a step of ``count`` micro-batches. A loader may ask for a later step."""
        if self.fast_forwards(step):
            return StepAssignment()
        training = self._training
        assignment = assignment_at(self._assignments, step)
        return self._division_at(step).assign(assignment, training.machine, step, count, training.recipe.micro_batches)

    def keeps_whole(self, step: int) -> bool:
        """Return whether the batches of this step are not to be sliced.

        A script that starts in a run that has begun does not know its assignments yet. A whole batch fits any of them.
        """
        if step <= self._whole_until or (self._is_restarted and not self._has_orders):
            return True
        if self.fast_forwards(step):
            return self._training.is_undivided
        training = self._training
        assignment = assignment_at(self._assignments, step)
        return training.is_alone or assignment.is_whole or bool(assignment.turns) or training.division.has_whole_steps

    def note_batch(self, step: int, *, is_cut: bool) -> None:
        """Call it when a loader reads a batch of this step."""
        if self._has_orders:
            if is_cut:
                self._cut_by.setdefault(step, self._find_fractions(step))
        elif is_cut or self._is_restarted:
            self._first_read_ahead = max(self._first_read_ahead, step - self._counter.current_step)

    @property
    def steps_cut_ahead(self) -> int:
        """The coming steps of which a loader has cut batches. Even one without workers may have, before a save."""
        return max(0, max(self._cut_by, default=0) - self._counter.global_step)

    @property
    def has_outdated_slices(self) -> bool:
        """Whether the step in progress was assigned anew after a loader had cut its batches."""
        step = self._counter.current_step
        if step not in self._cut_by:
            return False
        is_mixed = step <= self._whole_until and self._training.recipe.micro_batches > 1
        return is_mixed or self._cut_by[step] != self._find_fractions(step)

    def _find_fractions(self, step: int) -> tuple[float, ...]:
        return () if self.fast_forwards(step) else assignment_at(self._assignments, step).fractions

    @property
    def usual_fraction(self) -> float:
        """This machine's fraction of the step in progress, before it is rounded to micro-batches and samples."""
        assignment = assignment_at(self._assignments, self._counter.current_step)
        return self._training.division.fraction_of(assignment, self._training.machine)

    @property
    def working_machines(self) -> frozenset[int]:
        """The machines that have a part in the newest assignment."""
        return self._assignments[-1].workers

    def fast_forwards(self, step: int) -> bool:
        """Return whether the run has made this step without this script."""
        return step <= self.latest.fast_forward_until

    @property
    def is_fast_forwarding(self) -> bool:
        """Whether the run has made the step in progress without this script."""
        return self.fast_forwards(self._counter.current_step) or self._is_before_admission

    @property
    def _is_before_admission(self) -> bool:
        """Whether this step has an optimizer call left whose update is already in the weights that this script got."""
        calls = self._counter.calls
        is_admitted_here = self.latest.is_active and self.fast_forwards(self._counter.global_step)
        has_calls_left = calls.lacks_previous_calls and calls.count < self.latest.calls_before_admission
        return is_admitted_here and has_calls_left and not self._training.is_run_by_trainer

    def may_update(self, parameters: ParameterSet) -> bool:
        """Return whether the optimizer that is about to step may change these parameters, and its own state."""
        if self.latest.is_active and not self.is_fast_forwarding:
            return True  # A new optimizer's first call counts toward the step before, but follows an admission there.
        return not self.fast_forwards(self._counter.global_step + self._counter.is_new_step(parameters))

    @property
    def may_save(self) -> bool:
        """Whether the script has the weights of its latest step, and so may evaluate and save."""
        step = self._counter.global_step
        if self.latest.is_active and step == self.latest.fast_forward_until:
            return True  # It was admitted with the weights of this very step.
        return step == 0 or not self.fast_forwards(step)
