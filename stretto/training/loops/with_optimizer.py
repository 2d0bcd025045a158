"""A loop that draws its own batches. Each exchange commits a step, and the optimizers count ``run_steps``.

Different optimizers share one step, until one of them steps again (:class:`Iteration`). If the script has prepared no
optimizer, each exchange of gradients counts as a step.

No loader tells when the script is between two steps. So the strategy changes after a step, and checkpoints are saved
after an iteration.
"""

from __future__ import annotations

from torch.optim import Optimizer

from stretto.training.catching_up.end_of_run import EndOfRun
from stretto.training.loops.iteration import Iteration
from stretto.training.position import Position
from stretto.training.services import Services
from stretto.training.state import TrainingState


class WithOptimizer:
    """Implements :class:`stretto.training.loops.LoopKind`."""

    backward_begins_step = True
    agent_saves = True

    def __init__(
        self, position: Position, state: TrainingState, services: Services, end_of_run: EndOfRun, iteration: Iteration
    ) -> None:
        self._position, self._state, self._services = position, state, services
        self._end_of_run, self._iteration = end_of_run, iteration

    def on_gradients_sent(self) -> bool:
        """A GAN has two backward passes in an iteration. Agents can join only in the first one."""
        is_first = self._iteration.has_ended or len(self._state.optimizers) < 2
        self._iteration.on_gradients_sent()
        return is_first

    @property
    def exchange_counts_steps(self) -> bool:
        synchronizer = self._state.synchronizer
        exchanges_each_step = synchronizer.averages_gradients and not synchronizer.exchanges_between_steps
        return exchanges_each_step and not self._state.has_optimizers

    def steps_in_exchange(self, pending: int) -> int:
        return 1

    def before_optimizer_step(self, optimizer: Optimizer, *, is_last: bool) -> None:
        if self._iteration.on_optimizer_step(optimizer, self._state.optimizers):
            self._position.on_step_made()
        if is_last:
            self._position.on_batch_used()

    def on_step_without_optimizer(self) -> None:
        self._position.on_batch_used()
        if not self.exchange_counts_steps:
            self._position.on_step_made()

    def on_batch_finished(self, *, is_accumulating: bool, ends_accumulation: bool) -> None:
        """The script asks for the first batch of a loader."""
        is_step_due = not (is_accumulating or self.exchange_counts_steps)
        self._position.on_batch_finished(1 if is_step_due else 0, ends_accumulation=ends_accumulation)

    def before_step_ends(self) -> None:
        self._end_of_run.after_step_without_loader()

    def after_step(self) -> None:
        self._services.switch_if_due()

    def after_optimizer_step(self) -> None:
        if self._iteration.after_optimizer_step():
            self._services.after_step_without_loader()
