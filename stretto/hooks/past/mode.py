"""What happens to the script's reads and computations at present. ``loop`` sets it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from threading import get_ident

from ..shared.unrecorded import unrecorded


@dataclass
class Mode:
    """The state of the present interval.

    Attributes:
        thread: the one that runs the loop; None while nothing is recorded or replayed.
        replays: whether reads return their recorded values. Otherwise they are recorded.
        has_replayed: whether they ever have, so that the script may have stand-ins.
        skips: whether a replay returns stand-ins instead of computing.
        skipped_steps: how many further steps it is going to skip; None if it skips only an evaluation.
        whole_batch: the samples of the script's latest batch, if that is an uncut one of a replayed training.
        is_alone, has_save: see :class:`~stretto.hooks.resuming.resumption.Resumption`.
    """

    is_in_optimizer: Callable[[], bool]
    is_in_callback: Callable[[], bool] = bool
    has_finished_model: Callable[[], bool] = bool
    thread: int | None = None
    replays: bool = False
    has_replayed: bool = False
    skips: bool = False
    skipped_steps: int | None = None
    whole_batch: int | None = None
    is_alone: bool = False
    has_save: bool = False

    @property
    def is_exact(self) -> bool:
        """Whether a replay is between a finished training and the next one, and has the weights of that moment."""
        return self.has_finished_model()

    @property
    def is_in_loop(self) -> bool:
        """Whether the caller is the script's loop, and not its model, its loader, its optimizer or Stretto."""
        return not unrecorded.depth and self.thread == get_ident() and not self.is_in_optimizer()

    @property
    def is_in_script(self) -> bool:
        """Whether the caller is that loop, or a callback in a framework's loop."""
        return self.is_in_loop or (self.is_in_callback() and not unrecorded.depth)

    @property
    def skips_steps(self) -> bool:
        return self.skips and self.skipped_steps is not None
