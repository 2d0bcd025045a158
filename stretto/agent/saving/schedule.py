"""Decides when the agents save, by requests that travel with their gradients or weights.

A checkpoint needs the part of every agent, of the same step. So one agent asks for it, each agent says whether it still
writes the previous one, and all learn both in the same exchange. Then all save before their next batch, or none does.
"""

from __future__ import annotations

import time
from typing import Final

from stretto.checkpoint.saver import Saver
from stretto.training.buckets.bucket import Requests

_RETRY_SECONDS: Final = 0.5
"""Time before an agent asks again. With parameter servers each request stops all agents."""


class SavingSchedule:
    """One agent's part in the decision.

    Attributes:
        is_announced: whether all agents save before their next batch.
    """

    def __init__(self) -> None:
        self.is_announced = False
        self._is_postponed = False
        self._retry_at = 0.0

    def requests(self, saver: Saver, *, is_writing: bool, has_clock: bool, is_urgent: bool) -> Requests:
        """Return what this agent tells the others in the next exchange.

        Args:
            is_writing: whether this agent is still busy with the previous checkpoint.
            has_clock: whether this agent asks for the regular checkpoints. The first agent does.
            is_urgent: whether this agent needs a checkpoint now.
        """
        is_due = has_clock and saver.is_due()
        if is_due and (is_writing or self._is_postponed):
            saver.warn_if_old()
        may_ask = not (self.is_announced or is_writing) and time.monotonic() >= self._retry_at
        return Requests(checkpoint=may_ask and (is_due or is_urgent), writing=is_writing)

    def on_requests(self, requests: Requests) -> None:
        """An exchange has ended, with what any agent has said."""
        if requests.checkpoint:
            self._is_postponed = requests.writing
            self.is_announced |= not requests.writing
            self._retry_at = time.monotonic() + _RETRY_SECONDS if requests.writing else 0.0
