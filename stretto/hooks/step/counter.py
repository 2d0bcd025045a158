"""The number of a rank's step, over several optimizers and several trainings."""

from __future__ import annotations

from .optimizer_calls import OptimizerCalls, ParameterSet


class StepCounter:
    """The count of a script's optimizer steps.

    Attributes:
        global_step: the optimizer steps of the script, with those of a checkpoint that it has loaded.
        completed_steps: the same, but a step with several optimizers counts only after the last of them.
        has_begun: whether an optimizer step could change weights yet.
        calls: groups the optimizers' calls into steps.
    """

    def __init__(self) -> None:
        self.global_step = 0
        self.completed_steps = 0
        self.has_begun = False
        self.calls = OptimizerCalls()
        self._announced_step: int | None = None
        self._earlier_steps: int | None = None  # Made by the script's earlier trainings.
        self._attempted_steps = 0
        self._is_step_begun = False

    @property
    def current_step(self) -> int:
        """The number of the step in progress, or of the next one."""
        return self.completed_steps + 1

    def begin_training(self, loaded_steps: int | None = None) -> None:
        """Call it before the first optimizer step of a training that can change weights."""
        self.has_begun = True
        self.calls = OptimizerCalls()
        if loaded_steps is not None:
            self.global_step = loaded_steps

    def expect_new_numbers(self) -> None:
        """Call it when a framework starts a training, whose steps it numbers anew."""
        self._earlier_steps = None

    def announce(self, number: int) -> None:
        """Take a framework's number for the next step. A later training continues the count of the earlier one."""
        if self._earlier_steps is None:
            self._earlier_steps = self.current_step - number if self.completed_steps else 0
        self._announced_step = number + self._earlier_steps
        self.completed_steps = self._announced_step - 1

    def set_step_begun(self, is_begun: bool) -> None:
        """Note whether a framework has begun a step, to which the next update then belongs."""
        self._is_step_begun = is_begun

    def is_new_step(self, parameters: ParameterSet) -> bool:
        """Return whether an update of these parameters is the first of its step. A GAN has two in each."""
        return self._is_step_begun or self.calls.would_begin_step(parameters)

    @property
    def is_step_complete(self) -> bool:
        return self.calls.may_be_complete

    def count_update(self, parameters: ParameterSet) -> int:
        """Count an optimizer's call, and return the steps that it adds. DeepSpeed skips steps unseen."""
        if self._is_step_begun and not self.calls.would_begin_step(parameters):
            # This is no further optimizer of the step before, but their successor.
            self.calls = OptimizerCalls()
            self.calls.on_call(parameters)
        self.calls.on_call(parameters)
        added = 0
        if self.calls.begins_step:
            number = self._announced_step or self.global_step + 1
            added = max(1, number - self.global_step)
            self.global_step = number
            self.completed_steps = number - 1
            self._announced_step = None
        if self.is_step_complete:
            self.completed_steps = self.global_step
        return added

    def continue_from(self, step: int) -> None:
        """Take the run's count."""
        self.global_step = step
        self.completed_steps = step

    def reaches(self, step: int, skipped_steps: int) -> bool:
        """Return whether this step has just been reached, if the steps count that a library has skipped."""
        before = max(self._attempted_steps, self.global_step)
        self._attempted_steps = self.global_step + skipped_steps
        return before < self._attempted_steps == step
