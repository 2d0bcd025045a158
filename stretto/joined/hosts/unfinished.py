"""Finds the unfinished runs of a command, so that no new run and no ``--resume`` silently passes over them."""

from __future__ import annotations

import os
import shlex
import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from stretto.core.redaction import redact
from stretto.errors import StrettoError, UsageError
from stretto.joined.backup import buckets
from stretto.joined.backup.reporting import AT_HOME, find_at_home
from stretto.joined.backup.store import Backup, hash_command
from stretto.joined.backup.upkeep import has_finished
from stretto.joined.hosts.on_hosts import is_unfinished
from stretto.joined.launch import Launch
from stretto.joined.launcher import is_same_training, launch_of, say
from stretto.joined.saved.header import read_header
from stretto.launch.hosts.run import Run, display_name_of
from stretto.launch.hosts.run_folder import RunFolder, host_folders, known_runs

_ANSWER_SECONDS: Final = 10.0


@dataclass(frozen=True, slots=True)
class _Work:
    """What is left of a run.

    Attributes:
        step: None if this machine cannot look at it.
        where: the place, as words for the user.
        is_backup: whether any machines can continue from it. Otherwise it is a saved state.
    """

    run: str
    launch: Launch
    step: int | None
    where: str
    is_backup: bool = True

    @property
    def name(self) -> str:
        return display_name_of(self.run, self.launch.resumes)

    def __str__(self) -> str:
        kind = "backup" if self.is_backup else "saved state"
        if self.step is None:
            return f"may have a {kind} {self.where}"
        return f"has a {kind} of step {self.step:,} {self.where}"


def mention_before_new_run(launch: Launch) -> tuple[str, ...]:
    """Name the unfinished runs of this command. Return their names, and those of the runs that they continue."""
    search = _Search(launch)
    found = [work for work in search.find_unfinished() if work.is_backup or work.step is not None]
    if found:
        say(
            f"{found[0].name} has not finished this command, and {found[0]}. A new run begins. To continue that one "
            f"instead, press Ctrl-C and add {_spell_options(found[0], launch)}"
        )
    if found[1:]:
        say(f"also unfinished: {_list_some(found[1:])}")
    if problem := search.find_problem():
        remark = "" if launch.is_invited else ". For new backups, only the hosts need access"
        say(f"this machine cannot look for earlier backups in {redact(launch.bucket)} ({problem}){remark}")
    return tuple(name for work in found for name in (work.run, *work.launch.resumes))


def find_later_start(last: Run | None, launch: Launch) -> str:
    """Return the start that has continued a run on another machine, as the bucket shows; empty if there is none."""
    if last is None or not launch.bucket:
        return ""
    search = _Search(replace(launch, command=last.job.command))
    return next((work.run for work in search.find_unfinished() if last.name in work.launch.resumes), "")


def check_resumed(last: Run, launch: Launch) -> None:
    """Call it before a plain ``--resume`` takes the last run, which may have begun only because that was forgotten.

    Raises:
        UsageError: another run of this training may be ahead.
    """
    search = _Search(launch)
    others = [work for work in search.find_unfinished() if _competes(work, last, launch)]
    if not others:
        return
    own = search.find_work(last)
    for other in (work for work in others if _may_be_ahead(work, own)):
        raise UsageError(
            f"--resume: the last run, {last.display_name}, {own or 'has no backup'}, but {other.name} {other}. To "
            f"continue that one, add {_spell_options(other, launch)}. For the last run, add --resume-from "
            f"{last.display_name}"
        )
    say(
        f"--resume takes the last run. To continue another one, press Ctrl-C and name it with --resume-from: "
        f"{_list_some(others)}"
    )


def check_none_left(launch: Launch) -> None:
    """Call it when ``--resume`` has found nothing to continue.

    Raises:
        UsageError: an earlier run of this command has a backup.
    """
    for work in _Search(launch).find_unfinished():
        if work.is_backup:
            raise UsageError(
                f"--resume has found no run to continue, but {work.name} {work}. To continue that one, add "
                f"{_spell_options(work, launch)}"
            )


def needs_resume(run: Run) -> bool:
    """Return whether the backup of a run is on this machine. Unlike a bucket, it reaches hosts only by ``--resume``."""
    return bool(run.job.command and not launch_of(run).bucket and find_at_home((run.name, *run.job.resumes)))


def describe_resuming(run: Run) -> str:
    """Return how a run continues if all its hosts are gone; empty unless it is one of ``stretto join``."""
    if not run.job.command:
        return ""
    launch = launch_of(run)
    if launch.bucket:
        source = f"the last backup in {redact(launch.bucket)}"
    elif backup := find_at_home((run.name, *launch.resumes)):
        source = f"the backup of step {backup.global_step:,} {AT_HOME}"
    else:
        return f"there is no backup {AT_HOME} so far. Without one, the run can continue only on one of its hosts"
    return (
        "if the hosts are gone for good, repeat the stretto join command with new --hosts and with --resume-from "
        f"{run.display_name}. It continues from {source}"
    )


def _competes(work: _Work, last: Run, launch: Launch) -> bool:
    """If the last run is itself a resumed one, the user has chosen it over the runs before it."""
    is_passed_over = bool(last.job.resumes) and work.run < last.name
    fits = is_same_training(replace(work.launch, command=launch.command, machines=launch.machines), launch)
    return fits and work.run != last.name and not is_passed_over


def _may_be_ahead(work: _Work, own: _Work | None) -> bool:
    """A bucket that this machine cannot read may have any step."""
    return work.is_backup if work.step is None else work.step > _rank(own)


def _rank(work: _Work | None) -> int:
    return 0 if work is None or work.step is None else work.step


def _list_some(works: Sequence[_Work], limit: int = 3) -> str:
    listed = "; ".join(f"{work.name} {work}" for work in works[:limit])
    return f"{listed}; and {len(works) - limit} more" if works[limit:] else listed


def _spell_options(work: _Work, launch: Launch) -> str:
    if work.launch.bucket in ("", launch.bucket):
        return f"--resume-from {work.name}"
    return f"--resume-from {work.name} --backup {shlex.quote(redact(work.launch.bucket))}"


class _Search:
    """Looks for the runs of a command on this machine and in buckets. Each bucket is read once."""

    def __init__(self, launch: Launch) -> None:
        self._launch = launch
        self._listings: dict[str, _Listing] = {}

    def find_unfinished(self) -> list[_Work]:
        """Return the runs that no other run continues, the furthest first."""
        known = known_runs()
        continued = {name for run in known for name in run.job.resumes}
        closed = continued | {run.name for run in known if not is_unfinished(run)}
        own = [run for run in known if run.name not in closed and self._is_from_here(run)]
        found = {work.run: work for work in (*self._find_in_bucket(), *map(self.find_work, own)) if work}
        closed.update(*(listing.closed for listing in self._listings.values()))
        unfinished = (work for work in found.values() if work.run not in closed)
        return sorted(unfinished, key=lambda work: (_rank(work), work.run), reverse=True)

    def find_work(self, run: Run) -> _Work | None:
        """Return the furthest state of a run that this machine knows."""
        return max(self._find_states(run), key=_rank, default=None)

    def find_problem(self) -> str:
        """Return why the bucket of ``--backup`` could not be read, if so."""
        return self._launch.bucket and self._list(self._launch.bucket).problem

    def _is_from_here(self, run: Run) -> bool:
        if run.job.command != self._launch.command or run.is_invited != self._launch.is_invited:
            return False
        if run.is_invited:
            return any(run.hosts[index].folder == os.getcwd() for index in host_folders(run.name))
        return RunFolder(run.name, None).read_note("origin") == ascii(os.getcwd())

    def _find_in_bucket(self) -> Iterator[_Work]:
        if url := self._launch.bucket:
            for name, backup in self._list(url).backups.items():
                if backup.command == hash_command(self._launch.command, name):
                    yield _Work(name, buckets.launch_in(backup), backup.global_step, f"in {redact(url)}")

    def _find_states(self, run: Run) -> Iterator[_Work]:
        launch = launch_of(run)
        names = (run.name, *launch.resumes)
        if backup := find_at_home(names):
            yield _Work(run.name, launch, backup.global_step, AT_HOME)
        for url in filter(None, (launch.bucket, *launch.former_buckets)):
            listing = self._list(url)
            steps = [listing.backups[name].global_step for name in names if name in listing.backups]
            if steps or listing.problem:
                yield _Work(run.name, launch, max(steps, default=None), f"in {redact(url)}")
        for folder in host_folders(run.name).values():
            with suppress(OSError):
                step = read_header(folder.saved_state).total_steps
                yield _Work(run.name, launch, step, AT_HOME, is_backup=False)
        if not run.is_invited and run.outcome is not None and run.outcome.kind == "stopped":
            yield _Work(run.name, launch, None, "on its hosts", is_backup=False)

    def _list(self, url: str) -> _Listing:
        if url not in self._listings:
            self._listings[url] = _list_bucket(url)
        return self._listings[url]


@dataclass(frozen=True, slots=True)
class _Listing:
    """The runs in a bucket.

    Attributes:
        backups: by the name of the run.
        closed: the runs that have finished, or that another one continues.
        problem: why some runs or all may be missing.
    """

    backups: dict[str, Backup]
    closed: frozenset[str]
    problem: str


def _list_bucket(url: str) -> _Listing:
    """Clients of object stores may try for minutes, so this returns what has come in time."""
    backups: dict[str, Backup] = {}
    closed: set[str] = set()
    problem = f"that takes over {_ANSWER_SECONDS:g} s"

    def read() -> None:
        nonlocal problem
        try:
            for backup in buckets.read_backups(url):
                closed.update(backup.resumes)
                if has_finished(url, backup.run):
                    closed.add(backup.run)
                backups[backup.run] = backup
            problem = ""
        except StrettoError as e:
            problem = str(e)

    thread = threading.Thread(target=read, name="stretto backup", daemon=True)
    thread.start()
    thread.join(_ANSWER_SECONDS)
    return _Listing(dict(backups), frozenset(closed), problem)
