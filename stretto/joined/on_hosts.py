"""What ``stretto join --hosts`` does beyond ``stretto run --hosts``: it finds its earlier run, and gets the output."""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from stretto.errors import DataError
from stretto.joined import output_folder
from stretto.joined.launch import Launch
from stretto.joined.launcher import check_unambiguous, is_same_training, launch_of, say
from stretto.joined.machine.command import fill_in
from stretto.launch.hosts import ssh
from stretto.launch.hosts.client import RunClient
from stretto.launch.hosts.run import Host, Run
from stretto.launch.hosts.run_folder import known_runs

_KEEP_ALIVE: Final = " -o ServerAliveInterval=15"


def find_former_run(
    launch: Launch, hosts: Sequence[Host], command: str | None, *, resumes: bool, name: str
) -> Run | None:
    """Return the latest run of this training on these hosts, as they know it.

    Args:
        command: the ssh command.
        resumes: whether the run may have had another command, and only one of the hosts.
        name: a part of its name.
    """
    places = [(host.name, host.folder) for host in hosts]

    def is_meant(run: Run) -> bool:
        own = [(host.name, host.folder) for host in run.hosts]
        if resumes:
            return name in run.name and not set(own).isdisjoint(places)
        return own[: len(places)] == places and is_same_training(launch_of(run), launch)

    runs = [run for run in known_runs() if run.job.command and not run.is_invited and is_meant(run)]
    if not runs:
        return None
    continued = {former for run in runs for former in run.job.resumes}
    earlier = [run for run in runs[1:] if is_unfinished(run) and run.name not in continued]
    check_unambiguous([runs[0], *earlier], launch.command)
    return runs[0] if runs[0].outcome is not None else _ask_hosts(runs[0], command)


def is_unfinished(run: Run) -> bool:
    """Return whether a run has no final model."""
    return run.outcome is None or run.outcome.first_host is None


def _ask_hosts(run: Run, command: str | None) -> Run | None:
    with RunClient(run, command, waits_for_all=False) as client:
        client.catch_up()
    return client.run if any(contact.is_current for contact in client.contacts.values()) else None


def fetch_output(name: str, command: str | None) -> None:
    """Copy the ``--output`` of a finished run from the host of the final model, or say why it stays there.

    Raises:
        DataError: that has failed.
    """
    run = next((run for run in known_runs() if run.name == name and run.job.command), None)
    if run is None or not launch_of(run).output:
        return
    if run.outcome is None or run.outcome.first_host is None:
        if run.outcome is not None and run.outcome.kind == "finished":  # (the host of the result was lost at the end)
            raise DataError(describe_unfetched(run))
        say(describe_unfetched(run))
        return
    launch, index, command = launch_of(run), run.outcome.first_host, command or run.ssh
    host, folder = run.hosts[index], Path(fill_in([launch.output], 0, launch.machines)[0]).expanduser()
    script = f"exec {ssh.quote(host.python)} -P -m {output_folder.__name__} {shlex.quote(name)} {index}"
    words, destination = ssh.login(command + _KEEP_ALIVE * ssh.is_openssh(command), host.name)
    words = ["sh", "-c", script] if ssh.is_here(run, index) else [*words, destination, ssh.in_shell(script)]
    try:
        with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as sender:
            assert sender.stdin is not None and sender.stdout is not None
            say(f"fetched the result from {host.name}: {output_folder.receive(folder, sender.stdout, sender.stdin)}")
    except OSError as e:
        raise DataError(
            f"the files of {host.name} have not come ({e}). If that host is gone, stretto status says if others have "
            f"the final model. To try again: stretto attach {name}"
        ) from e


def describe_unfetched(run: Run) -> str:
    """Return how the user gets the ``--output`` of a run that has no result."""
    if run.outcome is None:
        return f"--output stays on the hosts. Once the run has finished, fetch it with: stretto attach {run.name}"
    return (
        f"--output was not fetched. If you need what is in {launch_of(run).output}, "
        "copy it from the hosts before you release them"
    )
