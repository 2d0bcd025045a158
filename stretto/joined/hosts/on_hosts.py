"""What ``stretto join --hosts`` does beyond ``stretto run --hosts``: it finds earlier runs, and finishes them."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Container, Sequence
from pathlib import Path

from msgspec.structs import replace

from stretto.errors import DataError, UsageError
from stretto.joined.backup.reporting import find_at_home
from stretto.joined.launch import Launch
from stretto.joined.launcher import check_unambiguous, is_same_training, launch_of, say
from stretto.joined.result import collecting
from stretto.joined.result.records import load_ticket
from stretto.launch.hosts.client import RunClient
from stretto.launch.hosts.folders import place_of
from stretto.launch.hosts.launcher import describe_outcome, has_supervisor
from stretto.launch.hosts.run import Host, Outcome, Run
from stretto.launch.hosts.run_folder import RunFolder, known_runs
from stretto.launch.hosts.script_files import changed_files
from stretto.launch.hosts.ssh import NoAnswer


def find_former_run(
    launch: Launch, hosts: Sequence[Host], command: str | None, *, resumes: bool, name: str
) -> Run | None:
    """Return the latest run of this training on these hosts, as they know it.

    Args:
        command: the ssh command.
        resumes: whether the run may have had another command, and only one of the hosts. With a backup, it may have
            had none of them.
        name: a part of its name.
    """
    places = [place_of(host) for host in hosts]

    def is_meant(run: Run) -> bool:
        own = [place_of(host) for host in run.hosts]
        if resumes:
            return run.is_called(name) and (not set(own).isdisjoint(places) or _can_move(run, launch, name))
        return own[: len(places)] == places and is_same_training(launch_of(run), launch)

    runs = [run for run in known_runs() if run.job.command and not run.is_invited and is_meant(run)]
    if not runs:
        return None
    continued = {former for run in runs for former in run.job.resumes}
    earlier = [run for run in runs[1:] if is_unfinished(run) and run.name not in continued]
    check_unambiguous([runs[0], *earlier], launch.command)
    if runs[0].outcome is not None:
        return runs[0]
    if resumes and _has_backup(runs[0]):
        return _end_if_lost(runs[0], hosts, command)
    return _ask_hosts(runs[0], command)


def _has_backup(run: Run) -> bool:
    launch = launch_of(run)
    return bool(launch.bucket or launch.former_buckets or find_at_home((run.name, *launch.resumes)))


def _can_move(run: Run, launch: Launch, name: str) -> bool:
    is_from_here = RunFolder(run.name, None).read_note("origin") == ascii(os.getcwd())
    return bool(name or (is_from_here and run.job.command == launch.command)) and _has_backup(run)


def _end_if_lost(run: Run, hosts: Sequence[Host], command: str | None) -> Run:
    """Return the run as stopped, unless it is running, or all these hosts can return to it. Nothing is recorded yet."""
    with RunClient(run, command, waits_for_all=False) as client:
        client.catch_up()
    run = client.run
    answering = {place_of(run.hosts[index]) for index, contact in client.contacts.items() if contact.is_current}
    if run.outcome is not None or has_supervisor(client) or answering.issuperset(map(place_of, hosts)):
        return run
    outcome = Outcome(kind="stopped", exit_code=128 + signal.SIGTERM, wall=time.time(), reason="its hosts were lost")
    return replace(run, outcome=outcome)


def can_resume(run: Run) -> bool:
    """Return whether a run has no final model, or one that was lost with its hosts."""
    is_home = load_ticket(run.name).is_whole or RunFolder(run.name, None).final_weights.exists()
    return is_unfinished(run) or (not is_home and _has_backup(run))


def is_unfinished(run: Run) -> bool:
    """Return whether a run has no final model."""
    return run.outcome is None or run.outcome.first_host is None


def _ask_hosts(run: Run, command: str | None) -> Run | None:
    """Return the run as its hosts know it; None if they cannot take it up.

    That includes an idle run some of whose hosts are back without their files. A new start sets those up again.
    """
    with RunClient(run, command, waits_for_all=False) as client:
        client.catch_up()
    run = client.run
    are_empty = [not (isinstance(error, NoAnswer) or error.is_refusal) for error in client.errors.values()]
    if are_empty and all(are_empty) and run.outcome is None and not has_supervisor(client):
        return None
    return run if any(contact.is_current for contact in client.contacts.values()) else None


def finish(run: Run, command: str | None, destination: Path | None, *, has_finished: bool) -> bool:
    """Bring the result of a run home, or say why it stays on the hosts. Return whether the run has a final model.

    Raises:
        DataError: the result has not come.
    """
    if not run.job.command:
        return False
    run = next((known for known in known_runs() if known.name == run.name), run)
    if has_finished and run.outcome is None:  # (this machine could not save its copy)
        if (told := _ask_hosts(run, command)) is None:
            raise DataError(f"the result of {run.display_name} has not come, since no host answers; run stretto attach")
        run = told
    if not collecting.collect(run, command, destination, is_last=True):
        return False
    collecting.mention_open_runs(run)
    return True


def is_awaited(former: Run, launch: Launch) -> bool:
    """Return whether this command has ended before, and the user has yet to get its result."""
    is_same = is_same_training(launch_of(former), launch) and not changed_files(former.launcher_files)
    return is_same and collecting.is_open(former)


def finish_others(hosts: Sequence[Host], command: str | None, but: Container[str]) -> None:
    """Before a new run, fetch the results that wait on its hosts. One that does not come stays there, and open."""
    names = {host.name for host in hosts}
    for known in (run for run in reversed(known_runs()) if run.name not in but):
        if not collecting.is_open(known) or names.isdisjoint(host.name for host in known.hosts):
            continue
        run = known if known.outcome is not None else _ask_hosts(known, command)
        if run is not None and run.outcome is not None and collecting.is_open(run):
            say(f"the earlier run {run.display_name} {describe_outcome(run)}")
            try:
                collecting.collect(run, command)
            except (DataError, UsageError) as e:
                say(str(e))
