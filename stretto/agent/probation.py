"""Ends an agent that has joined later and hangs, so that the others do not wait for it for ever.

The other faults of such a newcomer are handled where they show: a difference in
:mod:`stretto.communicator.session.step_comparison`, and an exception in :mod:`stretto.launch.supervisor`.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from typing import Final

from stretto.communicator import Communicator
from stretto.core.logging import logger
from stretto.errors import ScriptFailed, TurnedAway
from stretto.training.guesses import Guesses
from stretto.training.peers import Peers
from stretto.training.position import Position

PATIENCE: Final = 60.0
"""Seconds for which the script of a newcomer may do nothing, unless ``STRETTO_PATIENCE`` says otherwise."""
_BUSY_FACTOR: Final = 10
"""A script that computes, for example an evaluation, may take this many times as long."""
_BUSY_SHARE: Final = 0.05
"""The share of a core from which a script counts as computing."""
ENDED_BEHIND: Final = (
    "joined during the run, and its script ended before it caught up with the other agents, so its model is not the "
    "final one. Loop with `while agent.steps < n`, or over agent.epochs(n) and agent.shard()"
)
ENDED_CUT_OFF: Final = (
    "was cut off before the last exchange, and its script ended before it could rejoin, so its model is not the final "
    "one. Use the model of the other agents when they have finished"
)
LOST_RANK: Final = (
    "had rank 0, but was removed from the run after its last exchange, so its script ended with another rank. When the "
    "other agents have finished, check that one of them has saved the model; if none has, resume from the checkpoint"
)
FAILED_BEHIND: Final = (
    "failed after an empty epoch: the other agents had already finished that epoch. Put code that needs batches, "
    "such as `total / count`, under `if not agent.is_catching_up:`"
)
STALE_RANK: Final = (
    "took over rank 0 from a failed agent, but its script has not read agent.rank since, so the model may not have "
    "been saved. Check `if agent.rank == 0:` right where you save, and do not cache the rank"
)


class HangWatch:
    """A thread that ends the process if the script of a newcomer makes no progress.

    It acts whenever the others wait for the agent in a round. Exchanges with peers and servers belong to no round, so
    there it acts while the agent is on probation.

    Args:
        name: what messages call this agent.
        patience: see :data:`PATIENCE`.
        before_exit: called before the process ends.
    """

    def __init__(
        self,
        name: str,
        position: Position,
        peers: Peers,
        communicator: Communicator,
        guesses: Guesses,
        patience: float,
        before_exit: Callable[[], object],
    ) -> None:
        self._name, self._position, self._peers, self._communicator = name, position, peers, communicator
        self._patience, self._before_exit, self._script = patience, before_exit, threading.get_ident()
        self._guesses = guesses

    def start(self) -> None:
        threading.Thread(target=self._watch, name="stretto probation", daemon=True).start()

    def _watch(self) -> None:
        interval, idle, progress = min(1.0, self._patience / 4), 0.0, self._progress
        while self._peers.is_connected:
            cpu_seconds = time.process_time()
            time.sleep(interval)
            is_busy = time.process_time() - cpu_seconds > _BUSY_SHARE * interval
            idle += interval / (_BUSY_FACTOR if is_busy else 1)
            if progress != self._progress or not self._holds_up_others:
                idle, progress = 0.0, self._progress
            elif idle >= self._patience:
                self._exit()

    @property
    def _progress(self) -> tuple[float, ...]:
        position = self._position
        return position.optimizer_steps, position.data.batches_handed_out, position.passes, self._peers.waiting_seconds

    @property
    def _holds_up_others(self) -> bool:
        position, communicator = self._position, self._communicator
        if position.rank == 0 or communicator.is_waiting or not self._peers.is_connected:
            return False
        return communicator.keeps_others_waiting or (position.is_on_probation and communicator.has_peer_exchanges)

    def _exit(self) -> None:
        """End the process. An agent that has trained with the others before may be restarted."""
        stack = self._guesses.describe_stack(self._script)
        logger.warning(
            f"{self._name} ends, and the others go on without it, because it joined late and keeps them waiting. If "
            f"its script needs that long, set STRETTO_PATIENCE to more than {self._patience:g} seconds"
            + (f". It is here:\n{stack}" if stack else "")
        )
        self._before_exit()
        os._exit((TurnedAway if self._position.is_on_probation else ScriptFailed).exit_code)
