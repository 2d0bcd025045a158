"""What the protocol asks of a machine's disk."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from stretto.hooks.messages.leader import TrainingHistory
from stretto.hooks.messages.rounds import Buffer
from stretto.joined.protocol.ports import Script
from stretto.joined.protocol.record import Record
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Status


class Extras(NamedTuple):
    """What a saved state has from a script, and not from the rounds: the names of the parameters, and the buffers."""

    names: dict[str, str]
    buffers: dict[str, Buffer]


class Saved(NamedTuple):
    """A saved run.

    Attributes:
        machine: the number that this machine had in it.
        is_complete: false if it lacks the history, or the optimizer state of an all-reduce.
        history_step: see :class:`~stretto.hooks.messages.leader.Briefing`.
    """

    config: RunConfig
    state: RunState
    machine: int | None
    is_complete: bool
    history_step: int | None = None


class Disk:
    """The base of :class:`stretto.joined.machine.disk.ThisDisk`. It keeps the ``record``."""

    def __init__(self) -> None:
        self.record = Record()

    def find_saved(self) -> Saved | None:
        """Give all machines the latest saved run. :meth:`settle_saved` follows.

        All machines that begin together call it. Returns None if none has saved anything.
        """
        return None

    def find_last_copy(self) -> Saved | None:
        """Like :meth:`find_saved`, for the last round of this run that has copied the scripts' weights."""
        return None

    def accepts_gaps(self, global_step: int) -> bool:
        """Return whether the run was resumed at this step, and may go on without all that its scripts had there."""
        return False

    def settle_saved(self, *, loads: bool) -> None:
        """Make its weights those of the run, or forget it. All machines call it."""

    def keep_abandoned(self) -> str:
        """Keep the weights of a training that begins again, and return how the user gets them."""
        return ""

    def forget_training(self, finished_process: str) -> None:
        """Drop the weights and the state of the script. Unless a process has finished, that trains again."""

    def on_statuses(self, statuses: Sequence[Status], state: RunState) -> None:
        """Note which machines lead and train."""

    @property
    def wants_round(self) -> bool:
        """Whether a signal has asked for a save."""
        return False

    @property
    def wants_weights(self) -> bool:
        """Whether it would save the run after the next round, or a copy of the weights costs next to nothing."""
        return True

    def keep_ahead(self, script: Script) -> None:
        """Copy the optimizer state before a round replaces the last weights, and keep the last state until then."""

    def keep(self, script: Script, state: RunState) -> None:
        """A round ends with this state. Keep what the saved run needs of the script, which has taken part."""

    @property
    def history(self) -> TrainingHistory | None:
        """The latest one that was kept or saved."""
        return None

    def restore_history(self, script: Script, history: TrainingHistory) -> None:
        script.adopt_history(history)

    def keep_past(self, history: TrainingHistory | None, last_round: int) -> None:
        """Keep what callbacks and schedulers know of the run up to this round, for scripts that do not fast-forward."""

    def find_past(self, last_round: int) -> TrainingHistory | None:
        """Return what was kept, unless it ends before this round."""
        return None

    def restore_past(self, past: TrainingHistory) -> None:
        """Give it to this machine's waiting script, and begin to fetch its files."""

    def restore_optimizer(self, script: Script, global_step: int) -> bool:
        """Return whether the waiting script has got the optimizer state of this step."""
        return False

    @property
    def extras(self) -> Extras:
        return Extras({}, {})

    def adopt(self, extras: Extras) -> None:
        """These belong to the weights that this machine has got."""

    def advance(self, change: Callable[[], RunState]) -> RunState:
        """Return ``change()``, which changes the shared weights. They may be saved with that state afterward."""
        return change()

    def amend(self, change: Callable[[RunState], RunState]) -> None:
        """Change the state of the last round, and save it soon. No further round may follow."""

    def has_output(self, machine: int, leader: Status | None) -> bool:
        """Return whether the command for this shard may start. It may need the files of the leader first."""
        return True

    @property
    def can_resume(self) -> bool:
        """Whether a later command would find a saved run."""
        return False

    def locate_files(self, final: Status) -> str:
        """Return the sentence that says where the result is; empty if a later line does."""
        return ""

    def note_flawed_result(self) -> None:
        """Let the launcher exit with an error, once it has the result."""

    def deliver(self, holders: Sequence[Status], machine: int | None, state: RunState) -> bool:
        """Bring the files of the final model to the user. All machines call it, each with its own shard.

        Args:
            holders: the machines that have the final model, the leader first.

        Returns:
            Whether a launcher fetches a saved model, so that the files of the other machines do not matter.
        """
        return False
