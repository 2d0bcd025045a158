"""What a rank knows of its script's training, and the division that follows from it."""

from __future__ import annotations

from collections.abc import Callable

from ..settings import Settings
from ..shared.features import Feature
from ..shared.reasons import Cause, Reason
from ..shared.recipes import Recipe
from .divisions import FEATURES, RankDivision, choose_division, choose_later_division


class ScriptTraining:
    """The training that the script is running.

    Attributes:
        machine, machines: the number of this machine, and how many there were when this script started.
        recipe, division: what is known of the script's steps, and how the machines divide them.
        is_run_by_trainer: whether a framework runs the whole loop.
        is_alone: whether the script computes all of each step itself, and stops only for rounds.
        has_begun_alone: whether it was started alone, so that its first steps do not choose how the work is divided.
        is_undivided: whether no step of the run was divided so far. The script then has its own random numbers.
        draws_batches: whether the loop makes its batches itself, and may take turns. All then draw the same ones.
        configured_micro_batches: those that a plain loop has asked its library to accumulate.
        has_taken_turns: whether the run has, so that each machine needs random numbers of its own.
        estimates: why the script has read metrics of only this machine's samples, as a clause; empty if it has not.
        on_estimates: gets that clause.
        lasting_estimates: the first such clause that holds in later steps too.
        has_late_sums: whether the machines have added up a metric after a backward pass.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.machine = settings.machine
        self.machines = settings.machines
        self.recipe = Recipe()
        self.division = self.wanted_division
        self._division_of_run: RankDivision | None = None
        self.is_run_by_trainer = False
        self.is_alone = self.has_begun_alone = settings.briefing.is_alone and settings.all_reduces
        self.is_undivided = self.is_alone and settings.briefing.is_undivided
        self.draws_batches = False
        self.configured_micro_batches = 1
        self.has_taken_turns = False
        self.estimates = ""
        self.lasting_estimates = ""
        self.has_late_sums = False
        self.on_estimates: Callable[[str], None] = lambda _: None
        self._deviation: Reason | None = None
        self._lack_of_state: Reason | None = None

    @property
    def deviation(self) -> Reason | None:
        """Why an adapter doubts that the script trains as it does without Stretto. Most causes need shared work."""
        return self._lack_of_state if self.is_alone else self._deviation

    def note_estimates(self, clause: str, *, is_lasting: bool = False) -> None:
        """Record why metrics are estimates. ``is_lasting``: the script's code is the cause, so later ones are too."""
        if is_lasting and not self.lasting_estimates:
            self.lasting_estimates = clause
        if not self.estimates:
            self.estimates = clause
            if not (is_lasting and self._settings.keeps_training):  # (then the run says why one machine trains)
                self.on_estimates(clause)

    def note_late_sums(self) -> None:
        self.has_late_sums = True

    @property
    def may_lack_micro_batches(self) -> bool:
        """Whether a step may have fewer micro-batches than machines. A dry run also forecasts for larger runs."""
        return self._settings.is_dry_run or self.recipe.micro_batches < self.machines

    @property
    def last_step(self) -> int:
        """That of the training, if the user or a framework has named it; else 0."""
        return self._settings.options.last_step or self.recipe.last_step or self.recipe.steps

    @property
    def wanted_division(self) -> RankDivision:
        """The division that suits what is known so far. If the rank has another one, the run restarts the commands."""
        return choose_division(self._settings, self.recipe, is_complete=False)

    @property
    def runs_whole_loop(self) -> bool:
        """Whether all machines run a plain loop on the same whole batches, and so need the same random numbers."""
        if self.recipe.framework or self.is_run_by_trainer or not self.division.is_in_lockstep:
            return False
        return self._division_of_run is None or self.recipe.micro_batches > 1

    @property
    def unused_features(self) -> frozenset[Feature]:
        """The features that only other divisions need. The first steps need all, since they show the division."""
        return frozenset() if self._division_of_run is None else FEATURES - self._division_of_run.features

    def adopt_recipe(self, recipe: Recipe, *, has_told_length: bool) -> None:
        """Change to the division that suits this recipe, unless that would change a ``len()`` that the script has."""
        self.recipe = recipe
        if self._division_of_run is not None:
            self.division = choose_later_division(self._division_of_run, recipe)
        else:
            self._change_division(self.wanted_division, has_told_length=has_told_length)
            if recipe.framework and self._settings.begins_apart and self.division.is_in_lockstep:
                self.set_alone(True, is_undivided=True)

    def end_first_steps(self, shown: Recipe, *, has_told_length: bool, lacks_loader: bool = False) -> None:
        """Choose the division by all that the script has shown. Call it before the first sync point."""
        if self._division_of_run is None:
            wanted = choose_division(self._settings, shown, is_complete=True)
            self._change_division(wanted, has_told_length=has_told_length)
            self.draws_batches = lacks_loader and self.division.has_whole_steps
        self.draws_batches &= lacks_loader

    def _change_division(self, wanted: RankDivision, *, has_told_length: bool) -> None:
        if not has_told_length or self.division.is_in_lockstep == wanted.is_in_lockstep:
            self.division = wanted

    def settle_division(self) -> None:
        """Call it after each sync point. At the first one, the run has accepted the division."""
        self._division_of_run = self._division_of_run or self.division

    def set_run_by_trainer(self, is_run_by_trainer: bool) -> None:
        self.is_run_by_trainer = is_run_by_trainer

    def note_deviation(self, reason: Reason) -> None:
        if reason.replaces(self._deviation):
            self._deviation = reason
        if reason.cause in (Cause.LACKS_STATE, Cause.OTHER_TRAINING):
            self._lack_of_state = self._lack_of_state or reason

    def note_accumulation(self, micro_batches: int) -> None:
        self.configured_micro_batches = micro_batches

    def note_turns(self) -> None:
        self.has_taken_turns = True

    def set_alone(self, is_alone: bool, *, is_undivided: bool) -> None:
        self.is_alone = is_alone
        self.is_undivided = is_undivided
