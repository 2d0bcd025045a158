"""Detects scripts that read ``agent.steps`` before their run is resumed, and so count from 0."""

from __future__ import annotations

from stretto.agent.saving.checkpointing import RunCheckpointer
from stretto.core.logging import logger
from stretto.training.position import Position


class EarlySteps:
    """Warns on the first agent when the checkpoint is loaded."""

    def __init__(self, position: Position, checkpointer: RunCheckpointer) -> None:
        self._position, self._checkpointer = position, checkpointer
        self._was_read = False

    def on_steps_read(self) -> None:
        self._was_read |= self._checkpointer.must_resume

    def on_resumed(self) -> None:
        was_read, self._was_read = self._was_read, False
        if was_read and self._position.rank == 0 and self._position.run_steps:
            logger.warning(
                f"the script has read agent.steps before its first batch, and got 0, but the run resumes only now, at "
                f"step {self._position.run_steps:,}. If the script counts from there, call agent.resume() on "
                "all agents before it reads agent.steps"
            )
