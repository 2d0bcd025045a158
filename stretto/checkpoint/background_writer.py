"""Writes checkpoints in the background, while training continues."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from stretto.checkpoint.manifest import OwnStates, Part
from stretto.checkpoint.naming import CheckpointName
from stretto.checkpoint.run_records import Lineage
from stretto.checkpoint.storage import CheckpointStorage, check_agreement, write_arriving
from stretto.errors import DataError

_MISSED_INTERVALS: Final = 3
"""A checkpoint that is not complete after this many intervals is worth a warning."""
_LEAST_PATIENCE: Final = 10.0
"""Seconds without a warning, however short the interval is."""


class BackgroundWriter:
    """Writes this agent's parts of one checkpoint at a time, in a thread. Training continues if that fails.

    It never skips a checkpoint: without the part of one agent, those of all others would be useless. So the agents
    begin one only when none of them is :attr:`busy`. Whoever writes part 0 also keeps the records of the run, removes
    old checkpoints, and warns if none becomes complete.

    Args:
        storage: where to write. Its ``warn`` is called with what could not be written.
        origin: the checkpoint that the run continues from.
        interval: seconds between two checkpoints.
        lineage: see :meth:`CheckpointStorage.record_origin`.

    Attributes:
        failed: the number of checkpoints that could not be written.
    """

    def __init__(
        self,
        storage: CheckpointStorage,
        origin: CheckpointName | None = None,
        interval: float = 0.0,
        lineage: Lineage | None = None,
    ) -> None:
        self.failed = 0
        self._storage, self._origin, self._lineage = storage, origin, lineage
        self._thread: threading.Thread | None = None
        self._unwritten: Sequence[Part] = ()
        """The parts of the newest checkpoint, until they are written."""
        self._lasting_failure = ""
        """Why the newest checkpoint was not written, if that cannot be tried again."""
        self._has_origin = False
        self._unconfirmed: CheckpointName | None = None
        """The checkpoint that was written last, if others had not finished it then."""
        self._age = CheckpointAge(origin, max(_MISSED_INTERVALS * interval, _LEAST_PATIENCE))
        self._prune_failure = ""

    @property
    def busy(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    @property
    def has_lost_checkpoint(self) -> bool:
        """Whether the newest checkpoint was not written, and its parts would have to arrive again."""
        return bool(self._lasting_failure)

    def submit(self, *parts: Part, own_states: OwnStates | None = None) -> None:
        """Wait for the previous checkpoint, copy the tensors of these parts, and write them in the background.

        Args:
            own_states: those of the parts, in the same order, if other agents send them.
        """
        self.wait()
        self._unwritten, self._lasting_failure = (), ""
        try:
            self._unwritten = [part.copy(frozen=not self._storage.has_frozen(part)) for part in parts]
        except (MemoryError, RuntimeError) as e:  # torch's allocator raises RuntimeError
            self._report_failure(parts[0].step, e, own_states)
            return
        self._thread = threading.Thread(
            target=self._write_or_warn, args=(own_states,), name="stretto checkpoint", daemon=True
        )
        self._thread.start()

    def wait(self) -> None:
        """Wait until the submitted parts are written or have failed."""
        if self._thread is not None:
            self._thread.join()
            self._thread = None

    def finish(self, *parts: Part) -> None:
        """Write the last checkpoint of the run: these parts, or else the submitted ones if they have failed.

        Raises:
            DataError: it could not be written.
        """
        self.wait()
        if self._lasting_failure and not parts:
            raise DataError(self._lasting_failure)
        self._unwritten = parts or self._unwritten
        if self._unwritten:
            self._write()

    def warn_if_old(self) -> None:
        """Warn if checkpoints were begun long ago, and none of them has become complete."""
        if warning := self._age.warning():
            self._storage.warn(
                f"{warning}: an agent writes to {self._storage.file_system} slowly, or cannot write there. If all "
                "agents fail now, the steps since then are lost"
            )

    def _write_or_warn(self, own_states: OwnStates | None) -> None:
        step = self._unwritten[0].step
        try:
            self._write(own_states)
        except Exception as e:  # whatever happens, training must continue
            self._report_failure(step, e, own_states)

    def _write(self, own_states: OwnStates | None = None) -> None:
        first = min(self._unwritten, key=lambda part: part.part)
        self._confirm()
        if first.part == 0:
            self.warn_if_old()
        self._age.on_begun()
        if first.part == 0 and not (self._has_origin or self._storage.has_origin()):
            self._storage.record_origin(self._origin, self._lineage)
        self._has_origin = first.part == 0
        for part in self._unwritten:
            if own_states is None:
                self._storage.write(part)
            else:
                write_arriving(self._storage, part, own_states)
        parts, self._unwritten = len(self._unwritten), ()
        self._unconfirmed = name = CheckpointName(self._storage.run, first.step, first.parts)
        if self._confirm() and parts < name.parts:  # (at least the last agent to write sees all parts)
            self._check_agreement(name)
        if first.part == 0:
            self._prune()

    def _check_agreement(self, name: CheckpointName) -> None:
        try:
            check_agreement(self._storage, name)
        except DataError as e:
            self._lasting_failure = str(e)
            raise

    def _confirm(self) -> bool:
        """Return whether the checkpoint that was written last is complete."""
        with suppress(DataError):  # (then it counts as incomplete)
            if self._unconfirmed is not None and self._storage.has_all_parts(self._unconfirmed):
                self._age.on_complete(self._unconfirmed)
                self._unconfirmed = None
        return self._unconfirmed is None

    def _prune(self) -> None:
        try:
            self._storage.prune()
        except DataError as e:
            if str(e) != self._prune_failure:
                self._storage.warn(f"old checkpoints take more space than they need: {e}")
            self._prune_failure = str(e)

    def _report_failure(self, step: int, error: Exception, own_states: OwnStates | None) -> None:
        if own_states is not None:
            own_states.close()
            self._unwritten, self._lasting_failure = (), str(error) or type(error).__name__
        self.failed += 1
        self._storage.warn(
            f"the checkpoint of step {step} was not written: {error}. Training continues and tries again at the next "
            f"checkpoint ({self.failed} failed so far)"
        )


class CheckpointAge:
    """Knows how old the newest complete checkpoint is, and when to say so.

    Args:
        newest: the checkpoint that the run continues from.
        patience: seconds from the first checkpoint that is not complete to the warning. They double with each warning.
    """

    def __init__(self, newest: CheckpointName | None, patience: float) -> None:
        self._newest, self._patience, self._warnings = newest, patience, 0
        self._newest_at = self._begun_at = time.monotonic()
        self._waiting_since: float | None = None

    def on_begun(self) -> None:
        self._begun_at = time.monotonic()
        self._waiting_since = self._waiting_since or self._begun_at

    def on_complete(self, name: CheckpointName) -> None:
        self._newest, self._newest_at, self._waiting_since, self._warnings = name, self._begun_at, None, 0

    def warning(self) -> str:
        """Return what to tell the user; "" if there is nothing new."""
        now, since = time.monotonic(), self._waiting_since
        if since is None or now - since < self._patience * 2**self._warnings:
            return ""
        self._warnings += 1
        age = f"{now - self._newest_at:,.0f} s"
        if self._newest is None:
            return f"there is no complete checkpoint after {age} of training"
        return f"the newest complete checkpoint is of step {self._newest.step:,}, and misses {age} of training"
