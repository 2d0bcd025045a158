"""A loop over ``agent.shard()`` or ``agent.stream()``. A step begins with each batch.

If the strategy exchanges gradients in each backward pass, that exchange counts the step. Otherwise the last optimizer
counts it, or the next batch does if the script has left out the optimizer step. So all agents count the same steps.
"""

from __future__ import annotations

from torch.optim import Optimizer

from stretto.training.position import Position
from stretto.training.state import TrainingState


class WithLoader:
    """Implements :class:`stretto.training.loops.LoopKind`."""

    backward_begins_step = False
    agent_saves = True

    def __init__(self, position: Position, state: TrainingState) -> None:
        self._position, self._state = position, state

    def on_gradients_sent(self) -> bool:
        return True

    @property
    def exchange_counts_steps(self) -> bool:
        synchronizer = self._state.synchronizer
        return synchronizer.averages_gradients and not synchronizer.exchanges_between_steps

    def steps_in_exchange(self, pending: int) -> int:
        position = self._position
        return max(0, (position.batches_drawn or 0) - pending - position.committed_steps)

    def before_optimizer_step(self, optimizer: Optimizer, *, is_last: bool) -> None:
        if is_last:
            self._count_step()

    def on_step_without_optimizer(self) -> None:
        self._count_step()

    def _count_step(self) -> None:
        self._position.on_batch_used()
        if not self.exchange_counts_steps:
            self._position.on_step_made(self._run_steps_per_batch)

    def on_batch_finished(self, *, is_accumulating: bool, ends_accumulation: bool) -> None:
        is_step_due = not (is_accumulating or self.exchange_counts_steps)
        self._position.on_batch_finished(
            self._run_steps_per_batch if is_step_due else 0, ends_accumulation=ends_accumulation
        )

    @property
    def _run_steps_per_batch(self) -> int:
        """How much one batch adds to ``run_steps``. If agents are asynchronous, each agent's batch is a step."""
        return self._position.size if self._state.synchronizer.asynchronous else 1

    # The loader saves checkpoints and changes the strategy before the next batch, so nothing follows the step here.

    def before_step_ends(self) -> None:
        pass

    def after_step(self) -> None:
        pass

    def after_optimizer_step(self) -> None:
        pass
