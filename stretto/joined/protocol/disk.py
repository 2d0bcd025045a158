"""What the protocol asks of a machine's disk."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from stretto.hooks.messages import Buffer
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Status


class Extras(NamedTuple):
    """What a saved state has from a script, and not from the rounds: the names of the parameters, and the buffers."""

    names: dict[str, str]
    buffers: dict[str, Buffer]


class Disk:
    """This one keeps nothing. See :class:`stretto.joined.machine.disk.ThisDisk`."""

    def restore(self) -> tuple[RunState, int | None] | None:
        """Give all machines the latest saved weights. Return their state, and the shard that this machine had.

        All machines that begin together call it. Returns None if none has saved anything.
        """
        return None

    @property
    def extras(self) -> Extras:
        return Extras({}, {})

    def adopt(self, extras: Extras) -> None:
        """These belong to the weights that this machine has got."""

    def advance(self, change: Callable[[], RunState]) -> RunState:
        """Return ``change()``, which changes the shared weights. They may be saved with that state afterward."""
        return change()

    def has_output(self, machine: int, leader: Status | None) -> bool:
        """Return whether the command for this shard may start. It may need the files of the leader first."""
        return True

    def deliver(self, holders: Sequence[Status], machine: int | None, state: RunState) -> bool:
        """Bring the files of the final model to the user. All machines call it, each with its own shard.

        Args:
            holders: the machines that have the final model, the leader first.

        Returns:
            Whether a launcher fetches a saved model, so that the files of the other machines do not matter.
        """
        return False
