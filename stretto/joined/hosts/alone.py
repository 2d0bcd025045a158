"""Finds the earlier runs of a command on this machine, in its bucket and on its hosts, for :mod:`..same_command`.

Each job is a run of its own that names those before it, as with ``--resume``.
"""

from __future__ import annotations

import os
import signal
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from stretto.core.redaction import redact
from stretto.errors import NetworkError, StrettoError, UsageError
from stretto.joined.backup import presence
from stretto.joined.backup.buckets import describe_needs
from stretto.joined.backup.reporting import AT_HOME
from stretto.joined.backup.store import BackupStore, hash_command
from stretto.joined.backup.upkeep import has_finished
from stretto.joined.hosts import unfinished
from stretto.joined.hosts.on_hosts import is_unfinished
from stretto.joined.launch import Launch
from stretto.joined.launcher import is_same_training, launch_of, say
from stretto.joined.result.calls import Hosts
from stretto.joined.result.remote import AskWorth
from stretto.joined.same_command import Choice, Former, Save, wait_for_first_steps, wait_while
from stretto.joined.saved.header import Worth, read_header
from stretto.launch.hosts import peers
from stretto.launch.hosts.admission import Application
from stretto.launch.hosts.folders import place_of
from stretto.launch.hosts.launcher import is_running
from stretto.launch.hosts.run import Outcome, Run
from stretto.launch.hosts.run_folder import RunFolder, known_runs

LAUNCHER: Final = "launcher"


def find_interrupted(launch: Launch, planned: Run | None = None) -> tuple[Former | None, Launch]:
    """Return the run to continue, or say why a new one begins. The launch gets the runs that are left to other jobs.

    Args:
        planned: the new run under ``--hosts``.

    Raises:
        UsageError: the bucket cannot be read, and this machine has nothing to continue.
    """
    search = _Search(launch, planned)
    if (found := search.choose()) is None:
        search.explain_new_run()
    elif search.problem:
        say(f"this machine cannot look for later work in {redact(launch.bucket)} ({search.problem})")
    return found, search.choice.launch


def check_not_running(name: str, launch: Launch) -> None:
    """Refuse a ``--resume`` of a run that another job trains."""
    known = next((run for run in known_runs() if run.name == name), None)
    if _Search(launch, None).is_alive(name, known):
        shown = name if known is None else known.display_name
        raise UsageError(f"--resume: another job is training {shown}; stop it first, or leave the option out")


def claim(run: Run) -> bool:
    """Note a new run in its bucket. Return False if another job has just chosen to continue the same run.

    Each job writes before it reads, so at least one of two sees the other.
    """
    launch = launch_of(run)
    with suppress(StrettoError):  # (the machine process reports a bucket that fails)
        if launch.bucket:
            bucket = presence.connect(launch.bucket)
            presence.write_heartbeat(bucket, run.name, LAUNCHER)
            presence.write_label(bucket, run, launch)
            labels = presence.read_labels(launch.bucket)
            if any(name != run.name and label.resumes == launch.resumes for name, label in labels):
                presence.withdraw_label(bucket, run.name)
                return False
    return True


def close(former: Former, reason: str = "a later start continues it") -> None:
    """Record the end of an interrupted run, so that other commands no longer take it for a running one."""
    if (run := former.known) is not None and run.outcome is None:
        outcome = Outcome(kind="stopped", exit_code=128 + signal.SIGTERM, wall=time.time(), reason=reason)
        RunFolder(run.name, 0 if run.is_invited else None).save(replace(run, outcome=outcome))


class _Search:
    """Looks on this machine, in the bucket, and on the hosts of ``--hosts``.

    Attributes:
        problem: why the bucket could not be read, if so.
    """

    def __init__(self, launch: Launch, planned: Run | None) -> None:
        self._launch = launch
        self._planned = planned
        self._ssh = planned.ssh if planned else None
        self.choice = Choice(launch, planned.files | planned.launcher_files if planned else {})
        self._lives: dict[str, bool] = {}
        self.problem = ""

    def choose(self) -> Former | None:
        for former in self._list_after_waits():
            self._examine(former)
        return self.choice.choose()

    def _list_after_waits(self) -> list[Former]:
        """While this job waits to see whether a run lives, that may finish, or be stopped or continued."""
        while True:
            runs = self._list_last_runs()
            unknown = [one for one in runs if not (one.is_finished or one.is_stopped or one.name in self._lives)]
            for one in unknown:
                wait_for_first_steps(one, partial(_is_starting, one))
            self._lives |= {one.name: self.is_alive(one.name, one.known) for one in unknown}
            if all(self._lives[one.name] for one in unknown):
                return runs

    def explain_new_run(self) -> None:
        if self.problem and self._launch.is_invited:
            raise UsageError(
                f"--backup: {self.problem}. Nothing was started, since that bucket may have a run to continue. This "
                f"machine needs {describe_needs(self._launch)}"
            )
        if self.choice.remarks:
            say(self.choice.remarks[0])
        if self.problem or not self.choice.remarks:
            unfinished.mention_before_new_run(self._launch)

    def _examine(self, former: Former) -> None:
        if former.is_finished:
            self.choice.add_finished(former)
        elif not former.is_stopped and self._lives[former.name]:
            self.choice.add_running(former)
        else:
            is_open = self.choice.add(former, max(self._find_saves(former), default=None))
            if self._launch.is_invited and not (is_open or former.is_stopped or self.problem):
                close(former, "it was interrupted")

    def _list_last_runs(self) -> list[Former]:
        """Return the runs of this training that no other run continues, the newest first."""
        runs = [run for run in known_runs() if run.job.command]
        continued = {name for run in runs for name in run.job.resumes}
        found: dict[str, Former] = {}
        has_bucket = self._launch.bucket and not self.problem
        try:
            for name, label in presence.read_labels(self._launch.bucket) if has_bucket else ():
                continued.update(label.resumes)
                if name not in continued and label.command == hash_command(self._launch.command, name):
                    found[name] = self._from_label(name, label)
        except StrettoError as e:
            self.problem = str(e)
        found |= {
            run.name: _from_copy(run, found.get(run.name), is_from_here=self._is_from_here(run))
            for run in runs
            if run.name in found or self._is_from_here(run)
        }
        last = (found[name] for name in sorted(found.keys() - continued, reverse=True))
        of_task = (former for former in last if former.launch.task == self._launch.task)
        return [former for former in of_task if is_same_training(former.launch, self._launch)]

    def _from_label(self, name: str, label: presence.Label) -> Former:
        return Former(
            name=name,
            launch=replace(
                self._launch,
                options=label.options,
                output=label.output,
                resumes=label.resumes,
                task=label.task,
                machines=label.machines,
                variables=label.variables,
            ),
            files=label.files,
            is_stopped=label.is_stopped,
            is_from_here=False,
            is_finished=presence.in_time(lambda: has_finished(self._launch.bucket, name)),
        )

    def _is_from_here(self, run: Run | None) -> bool:
        if run is None or run.is_invited != self._launch.is_invited:
            return False
        if run.is_invited:
            return run.hosts[0].folder == os.getcwd() and RunFolder(run.name, 0).path.exists()
        return RunFolder(run.name, None).read_note("origin") == ascii(os.getcwd())

    def is_alive(self, name: str, known: Run | None) -> bool:
        """A lock answers at once, but not every shared disk shows it to other machines."""
        if known is not None and known.is_invited:
            if _outlasts_wait(RunFolder(name, 0)) or (known.outcome is None and _has_member(known)):
                return True
            if [host.machine for host in known.hosts] == [socket.gethostname()]:
                return False
        elif known is not None and known.outcome is None and is_running(known, self._ssh):
            return True
        if self.problem or not self._launch.bucket or (known is not None and known.outcome is not None):
            return False
        seconds = presence.find_silence(self._launch.bucket)
        notice = f"waiting up to {seconds:g} s to see whether another job still trains this run"
        try:
            return presence.is_alive(self._launch.bucket, name, lambda: say(notice))
        except StrettoError as e:
            self.problem = str(e)
            return False

    def _find_saves(self, former: Former) -> Iterator[Save]:
        names = (former.name, *former.launch.resumes)
        if self._launch.is_invited:
            yield from _find_on_disk(names, has_others=former.launch.machines > 1)
        elif save := _find_backup(names, lambda name: BackupStore(RunFolder(name, None).backup), AT_HOME):
            yield save
        elif self._planned is not None:
            yield from _find_on_hosts(former, self._planned)
        for url in filter(None, {former.launch.bucket, *former.launch.former_buckets}):
            if not self.problem and (save := self._find_in_bucket(url, names)):
                yield save

    def _find_in_bucket(self, url: str, names: Sequence[str]) -> Save | None:
        try:
            return presence.in_time(
                lambda: _find_backup(names, partial(BackupStore.in_bucket, url), f"in {redact(url)}")
            )
        except StrettoError as e:
            self.problem = str(e)
            return None


def _find_backup(names: Sequence[str], open_store: Callable[[str], BackupStore], where: str) -> Save | None:
    """A damaged backup counts too, so that the run ends with an error about it, and does not begin again unasked."""
    damaged = None
    for name in names:
        store = open_store(name)
        if (backup := store.find()) is not None:
            return Save(backup.global_step, backup.run, where, backup.used)
        if store.is_damaged:
            damaged = Save(0, name, f"{where}, but that is damaged")
    return damaged


def _from_copy(run: Run, in_bucket: Former | None, *, is_from_here: bool) -> Former:
    """A launcher may have missed the end of its run, which the bucket knows."""
    return Former(
        name=run.name,
        launch=launch_of(run),
        files=run.files | run.launcher_files,
        is_stopped=run.is_stopped_by_user or RunFolder(run.name, 0).had_ctrl_c,
        is_finished=not is_unfinished(run) or (in_bucket is not None and in_bucket.is_finished),
        is_from_here=is_from_here,
        known=run,
    )


def _is_starting(former: Former) -> bool:
    """Return whether a job on this disk has taken the run, and has yet to save it."""
    folder = RunFolder(former.name, 0)
    return bool(former.launch.resumes) and former.launch.is_invited and folder.is_running and not folder.has_saved_state


def _find_on_hosts(former: Former, planned: Run) -> Iterator[Save]:
    """Ask those of the new hosts that have had the run."""
    places = set(map(place_of, former.known.hosts if former.known else ()))
    for index, host in enumerate(planned.hosts):
        if host.agents and place_of(host) in places:
            _, step = Hosts(planned, None).ask(index, AskWorth((former.name, *former.launch.resumes)), Worth)
            if step > 0:
                yield Save(step, former.name, f"on {host.name}")


def _find_on_disk(names: Sequence[str], *, has_others: bool) -> Iterator[Save]:
    """If the state of this machine is damaged, another one may have a whole one."""
    for folder in (RunFolder(name, 0) for name in names):
        if folder.has_saved_state:
            try:
                yield Save(read_header(folder.saved_state).total_steps, folder.name, AT_HOME, folder.used_files)
            except OSError as e:
                if has_others:
                    yield Save(0, folder.name, AT_HOME)
                else:
                    say(f"the saved state of {folder.name} is of no use: {e}")


def _outlasts_wait(folder: RunFolder) -> bool:
    """Return whether a run trains here. Wait for one that is ending."""
    wait_while(
        lambda: folder.is_running and bool(folder.read_note("exit")), "waiting for the previous job to save its work"
    )
    return folder.is_running


def _has_member(run: Run) -> bool:
    """Return whether another machine of a run with an invitation takes part in it."""
    for address in (address for host in run.hosts[1:] for address in host.candidates):
        with suppress(NetworkError):
            answer = peers.apply(address, run.invitation, Application()).run
            if answer.name == run.name and answer.outcome is None:
                return True
    return False
