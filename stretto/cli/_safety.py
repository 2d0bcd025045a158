"""Tells ``stretto status`` and the page what would be left of a joined run without its machines."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, Self

from msgspec.structs import replace

from stretto.errors import StrettoError
from stretto.joined.backup.reporting import Safety, find_safety
from stretto.joined.launcher import launch_of
from stretto.launch.hosts.run import Run
from stretto.launch.hosts.run_folder import RunFolder, known_runs
from stretto.monitoring.snapshot import Snapshot

_POLL_SECONDS: Final = 15.0


def safety_of(run: Run) -> Safety | None:
    """Returns None for a run that has finished, or that is not one of ``stretto join``."""
    if not run.job.command or (run.outcome is not None and run.outcome.kind == "finished"):
        return None
    launch = launch_of(run)
    safety = find_safety(run.name, launch)
    if launch.has_backup_at_home and run.outcome is None and not RunFolder(run.name, None).is_backed_up:
        return safety._replace(text=f"{safety.text}. No terminal is attached here; stretto attach renews the backup")
    return safety


class SafetyNote:
    """Adds the backup of the run with this name to its snapshots. Its events cannot tell what this machine has."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._safety = self._find()

    def _find(self) -> Safety | None:
        try:
            return next((safety_of(run) for run in known_runs() if run.name == self._name), None)
        except StrettoError as e:
            return Safety(f"this machine cannot read the backup ({e})")

    @contextmanager
    def following(self) -> Iterator[Self]:
        """Keeps it current in a thread, since a bucket may be slow to answer."""
        closed = threading.Event()

        def follow() -> None:
            while not closed.wait(_POLL_SECONDS):
                self._safety = self._find()

        threading.Thread(target=follow, name="stretto safety", daemon=True).start()
        try:
            yield self
        finally:
            closed.set()

    def add_to(self, snapshot: Snapshot) -> Snapshot:
        safety = self._safety
        joined = snapshot.joined
        if safety is None or joined is None or joined.now.outcome == "finished":
            return snapshot
        return replace(snapshot, joined=replace(joined, safety=safety.text, has_recent_backup=safety.is_recent))
