"""Whether a restarted script has got its past."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ..shared.logging import logger
from ..shared.unrecorded import unrecorded

NO_RECORD: Final = "the run has no record of what it read in some of its steps"
OTHER_READS: Final = "it reads other tensors than before. Let it evaluate by its steps, and not by the clock"
TOO_LARGE: Final = "a value that it reads was not recorded. Reduce large outputs with PyTorch before reading them"
UNSEEN_READ: Final = "it takes a result from {}, which is not recorded. Read it with item() in the loop"
KEPT_TENSOR: Final = "it uses a tensor from the steps that it has skipped. If that only sums a metric, ignore this"
COPIED_WEIGHTS: Final = "its copy of the weights is from a later step than it believes. Keep the best ones in a file"
AVERAGED_WEIGHTS: Final = "its moving average lacks the earlier weights. Let it resume that from its own checkpoint"
UNSAVED_TENSORS: Final = "it copies or averages its weights into tensors that were not saved. Keep those in a module"
ONLY_CHECKPOINT: Final = "it has made no step after its own checkpoint, and so knows only what that has"
TRAINS_ON_KEPT: Final = (
    "it trains on a tensor from earlier steps, which the save lacks. To spare that, keep it in an attribute of a module"
)
LACKING_FILE: Final = "{} is not what the run has saved. Save it in a folder, and name that with --output"


class Verdict:
    """The reasons against it. ``publish`` tells the run, which then prefers the result of another machine."""

    def __init__(self, machine: int, publish: Callable[[], None]) -> None:
        self._machine = machine
        self._publish = publish
        self._reasons: set[str] = set()

    @property
    def has_failed(self) -> bool:
        return bool(self._reasons)

    @unrecorded
    def fail(self, reason: str = "") -> None:
        """Without a ``reason``, the caller has told the user."""
        if reason in self._reasons:
            return
        self._reasons.add(reason)
        self._publish()
        if reason:
            logger.warning(
                f"the script of machine {self._machine} may have a wrong best model or history after catching up, "
                f"because {reason}"
            )
