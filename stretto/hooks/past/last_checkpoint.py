"""Tells a run of one machine that its restarted script has loaded a checkpoint, and has had nothing left to train."""

from __future__ import annotations

import atexit
import os
import sys

from torch.optim import Optimizer

from ..files.undo_log import UndoLog
from ..intercept import points
from ..script.link.connection import MachineConnection
from ..script.optimizers.transfer import SAVED_STEP
from ..settings import Settings
from ..shared.features import Feature
from ..shared.logging import logger
from ..step.controller import StepController


class LastCheckpoint:
    """The step of a loaded optimizer. Any other script reports that at its first sync point."""

    def __init__(self, settings: Settings, controller: StepController) -> None:
        self._settings = settings
        self._controller = controller
        self._pid = os.getpid()
        self._step = 0

    def install(self) -> None:
        settings = self._settings
        if settings.machines == 1 and settings.briefing.has_begun and not settings.parent_has_optimizer:
            points.LOADED_OPTIMIZER.set(Feature.REPLAY, self._on_load)
            atexit.register(self._on_exit)

    def _on_load(self, optimizer: Optimizer) -> None:
        groups = getattr(optimizer, "param_groups", ())
        self._step = max([self._step, *(group.get(SAVED_STEP, 0) for group in groups)])

    @property
    def _has_trained(self) -> bool:
        """Whether this process has, or an earlier one of its command."""
        log = self._settings.undo_log
        return self._controller.counter.has_begun or log is None or UndoLog(log).caught_up_at is not None

    def _on_exit(self) -> None:
        if self._step and os.getpid() == self._pid and not (self._has_trained or hasattr(sys, "last_value")):
            MachineConnection(self._settings.address).publish_steps(self._step)
            logger.warning("the script has made no step after its own checkpoint, and so knows only what that has")
