"""Saves and resumes a script that draws its own batches, so that no loader says when it is between two steps.

The end of ``optimizer.step()`` is too early: the script has yet to step its scheduler and to update its ``GradScaler``.
So the agent waits for the next forward pass. It hooks into modules only for that one call.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.utils.hooks import RemovableHandle

from stretto.agent.implicit.repairs import call_before_next_forward
from stretto.agent.saving.checkpointing import RunCheckpointer
from stretto.core import random_state
from stretto.core.logging import logger
from stretto.training.position import Position
from stretto.training.state import TrainingState
from stretto.training.step import Step


class OwnBatches:
    """Calls the checkpointer between two steps of such a script, unless the agent has several processes.

    Attributes:
        warns_if_split: whether this process has yet to tell the user of that limit.
    """

    def __init__(self, position: Position, state: TrainingState, step: Step, checkpointer: RunCheckpointer) -> None:
        self._position, self._state, self._step, self._checkpointer = position, state, step, checkpointer
        self._hook: RemovableHandle | None = None
        self._random_state: dict[str, Any] = {}
        self._may_resume = False
        self._was_resumed = False
        self._has_asked = False
        """Whether the script has read ``agent.steps``."""
        self.warns_if_split = False

    @property
    def _applies(self) -> bool:
        return self._has_to_save and not self._state.is_split

    @property
    def _has_to_save(self) -> bool:
        if self._position.data.shards or not self._checkpointer.saves_checkpoints:
            return False
        return bool(self._state.prepared) and self._step.loops.current.agent_saves

    def on_prepared(self) -> None:
        """A model is prepared. Unless the script creates a loader, its first forward pass begins the training."""
        self._may_resume = self._applies and self._checkpointer.must_resume
        if self._may_resume:
            self._before_next_forward(self._resume_early)

    def on_steps_read(self) -> None:
        """The script asks how far the run is, so it must be resumed now."""
        self._has_asked = True
        if self._may_resume:
            self._resume_early()

    def _resume_early(self) -> None:
        self.close()
        self._was_resumed = self._applies and self._checkpointer.resume_early()

    def after_step(self) -> None:
        """An iteration has ended."""
        if self.warns_if_split and self._has_to_save:
            self.warns_if_split = False
            logger.warning(
                "no checkpoints are written during this loop: agents of several processes save and resume by "
                "themselves only in a loop over agent.shard(). Use that, or call stretto.parallel.save() and load()"
            )
        if not self._applies:
            return
        is_overdue = self._hook is not None and not self._may_resume  # (the script calls no module)
        self.close()
        if self._was_resumed and self._position.optimizer_steps > 2 * len(self._state.optimizers):
            self._was_resumed = False
            self._warn_of_own_counter()
        if is_overdue:
            self._between_steps()
        elif self._checkpointer.needs_pause():
            self._random_state = random_state.capture()
            self._before_next_forward(self._between_steps)

    def _warn_of_own_counter(self) -> None:
        if not self._has_asked and self._position.rank == 0:
            logger.warning(
                "the run was resumed, but the script does not read agent.steps: its own step counter restarted at 0, "
                "so it will train too long. Write `for step in range(agent.steps, n)`"
            )

    def _before_next_forward(self, call: Callable[[], None]) -> None:
        if self._hook is not None:
            self._hook.remove()
        self._hook = call_before_next_forward(call)

    def close(self) -> None:
        """Wait for no forward pass."""
        hook, self._hook, self._may_resume = self._hook, None, False
        if hook is not None:
            hook.remove()

    def _between_steps(self) -> None:
        self.close()
        if self._checkpointer.must_resume:  # (the step that the script has made is replaced)
            self._was_resumed = self._checkpointer.resume(before_loading=self._step.synchronize)
            return
        drawn = random_state.capture()
        random_state.restore(self._random_state)  # (a resumed script draws the present batch again)
        try:
            self._checkpointer.save_if_due()
        finally:
            random_state.restore(drawn)
