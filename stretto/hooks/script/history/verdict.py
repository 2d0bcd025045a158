"""What becomes of a restarted script that has not got all of its past back. It never supplies the result.

A machine that trains alone begins its training again. Any other script may go on helping, but is not saved, passes
its state to nobody, and does not lead. It ends at once if it would compute wrong gradients for shared steps.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import cache
from typing import Final

from ...shared.logging import logger
from ...shared.reasons import Cause, because
from ...shared.unrecorded import unrecorded
from ...step.controller import StepController

NO_RECORD: Final = "the record of what it has read is full. Read fewer or smaller arrays in the loop"
OTHER_READS: Final = "it reads other tensors than before. Let it evaluate by its steps, and not by the clock"
TOO_LARGE: Final = "a value that it reads was not recorded. Reduce large outputs with PyTorch before reading them"
UNSEEN_READ: Final = "it takes a result from {}, which is not recorded. Read it with item() in the loop"
LOST_TENSOR: Final = "it needs a tensor from its earlier steps that was not saved. Keep that in a buffer of a module"
LOST_STATE: Final = "it lacks {}. Keep such state as numbers or tensors, in a module or a callback"
LOST_BYTES: Final = "it loads weights that it has serialized in memory. Keep them as tensors, or in a file"
LOST_TRAINING: Final = "it lacks the last weights of an earlier training. Give each training a command of its own"
LOST_METRICS: Final = "its hooks need the validations of the finished steps. Let them get those from self.log()"
LACKING_FILE: Final = "{} is not what the run has written. Save it in a folder, and name that with --output"


class Verdict:
    """The reasons why a script's past is incomplete.

    Attributes:
        has_failed: whether there is any.
        train_again: ends this process so that its training begins again; None if the run cannot do that.
        is_excused: whether the user has changed the script or its data, and has asked to continue. It then has no past
            that could be restored.
    """

    def __init__(self, controller: StepController, publish: Callable[[], None]) -> None:
        self._controller = controller
        self._publish = publish
        self._warn_once = cache(logger.warning)
        self.has_failed = False
        self.train_again: Callable[[str], None] | None = None
        self.is_excused = False

    @unrecorded
    def fail(self, reason: str, *, spoils_gradients: bool = False) -> None:
        """Return only if the script may go on helping."""
        training = self._controller.training
        if self.is_excused:
            self._warn_once(f"the changed script continues as asked, although {reason}")
            training.note_deviation(because(Cause.LACKS_STATE, "some of its history"))
            return
        if training.is_alone and self.train_again is not None:
            self.train_again(reason)
        must_end = spoils_gradients and training.division.is_in_lockstep
        self.has_failed = True
        self._publish()
        outcome = "rejoin the run" if must_end else "supply the result"
        self._warn_once(f"the restarted script of machine {training.machine} cannot {outcome}, because {reason}")
        if must_end:
            os._exit(os.EX_DATAERR)
