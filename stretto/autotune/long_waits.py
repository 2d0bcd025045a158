"""Tells all agents right after an exchange that it took very long.

A request for a review travels with the next exchange. If the network has slowed down, that one takes as long again. So
agents compare their waits in a small exchange of its own, where steps are long enough to make that cheap.
"""

from __future__ import annotations

from typing import Final

from stretto.agent.peers import Connected
from stretto.autotune.pace import is_long_wait
from stretto.training.position import Position

_CALL: Final = "a check of the network's speed"


class LongWaits:
    """Compares how long the agents have waited for an exchange of gradients."""

    def __init__(self, position: Position, peers: Connected) -> None:
        self._position, self._peers, self._found = position, peers, 0.0
        self.restart()

    def restart(self) -> None:
        """Count the waiting from now on."""
        self._waited, self._world = self._peers.strategy_seconds, self._position.world

    def check(self, work: float) -> bool:
        """Return whether all agents have waited long, if a step has this ``work``. All call it after each exchange."""
        has_same_members = self._position.world is self._world  # (else agents have waited for one that left or joined)
        wait = self._peers.strategy_seconds - self._waited if has_same_members else 0.0
        self.restart()
        rows = self._peers.gather_numbers([wait], _CALL)
        if rows is None or not is_long_wait(least := min(rows)[0], work):
            return False
        self._found = least
        return True

    def pop_seconds(self) -> float:
        """Return the latest long wait since the last call; 0 if there was none."""
        found, self._found = self._found, 0.0
        return found
