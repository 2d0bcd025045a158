"""Finds the batch after which all agents can save an announced checkpoint.

A checkpoint holds no gradients, so it waits for the end of an accumulated step. With local steps, the agents' steps can
end after different batches: the ``enumerate()`` of a restarted script begins at 0, for example. So agents that
accumulate ask each other before each batch, until no agent is within a step.
"""

from __future__ import annotations

from collections.abc import Callable

from stretto.training.buckets.bucket import Requests
from stretto.training.peers import Peers
from stretto.training.position import Position
from stretto.training.state import TrainingState


class CheckpointTiming:
    """One agent's part in that agreement."""

    def __init__(
        self, position: Position, state: TrainingState, peers: Peers, wait_for_exchange: Callable[[], None]
    ) -> None:
        self._position, self._state, self._peers = position, state, peers
        self._wait_for_exchange = wait_for_exchange
        self._is_announced = False
        self._waits_at: tuple[int, int | None] | None = None
        """The pass and the batch at which an agent was last within a step. A loader may ask twice before one batch."""

    def on_weights_exchanged(self, requests: Requests, *, has_newcomers: bool) -> None:
        """An exchange has ended. A newcomer may still be in an earlier pass, so nobody asks right after a join."""
        accumulation = self._state.synchronizer.accumulation
        self._is_announced |= requests.checkpoint and not requests.writing
        self._is_announced &= accumulation.is_used and not has_newcomers
        if has_newcomers:
            self._waits_at = self._place if accumulation.is_open else None

    def must_wait(self) -> bool:
        """Return whether a checkpoint must wait for the end of a step. All agents call this before each batch."""
        if self._waits_at is not None and self._waits_at == self._place:
            return True
        self._waits_at = None
        is_within_step = self._position.open_batches > 0 and not self._state.synchronizer.saves_within_step
        if not self._is_announced:
            return is_within_step
        self._state.tell_other_processes("wait")
        self._wait_for_exchange()
        self._is_announced = bool(self._peers.mean([is_within_step], "the wait for a checkpoint"))
        self._waits_at = self._place if self._is_announced else None
        return self._is_announced

    @property
    def _place(self) -> tuple[int, int | None]:
        return self._position.passes, self._position.batches_drawn
