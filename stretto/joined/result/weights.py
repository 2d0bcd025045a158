"""Finds the latest weights of a run, on this machine or on the run's hosts."""

from __future__ import annotations

from pathlib import Path

from stretto.errors import DataError
from stretto.joined.backup.restoring import find_intact
from stretto.joined.launcher import say
from stretto.joined.result.calls import Hosts
from stretto.joined.saved.run import SavedRun, read_run
from stretto.launch.hosts.run import Run, display_name_of, is_called
from stretto.launch.hosts.run_folder import (
    KEPT_STATES,
    RunFolder,
    final_weights,
    host_folders,
    known_runs,
    saved_states,
)
from stretto.launch.hosts.ssh import HostError


def find_weights(part: str, command: str | None, scratch: Path) -> tuple[str, SavedRun]:
    """Return the name and the weights of the newest run that has any, and whose name contains ``part``.

    Args:
        command: the ssh command; by default that of the run.
        scratch: a folder for a file of a host.

    Raises:
        DataError: there is no such run, or the hosts that may have its weights do not answer.
    """
    here = saved_states() | final_weights()
    known = known_runs()
    on_hosts = {run.name: run for run in known if run.job.command and not run.is_invited}
    resumes = {run.name: run.job.resumes for run in known}
    meant = (name for name in here.keys() | on_hosts.keys() if is_called(part, name, resumes.get(name, ())))
    for name in sorted(meant, reverse=True):
        shown = display_name_of(name, resumes.get(name, ()))
        if name in here and not (name in on_hosts and _has_missed_steps(on_hosts[name])):
            return shown, _read_latest(here[name])
        saved, problems = _fetch(Hosts(on_hosts[name], command), scratch / "weights")
        if saved is None and name not in here:
            saved = _read_backup(name)
        if saved is not None or name in here:
            if problems:
                say(f"other hosts may have later weights. {problems}")
            return shown, _read_latest(here[name]) if saved is None else saved
        if problems:
            raise DataError(f"the weights of {shown} have not come. {problems}")
        say(f"the hosts have no weights of {shown}")
    raise DataError(
        f"this machine knows no weights of a run{part and f' named {part!r}'}; use the machine that has started the "
        f"run, or one that has trained. A machine keeps the weights of its last {KEPT_STATES} runs. A run of --local "
        "keeps weights only if it has --output and its script has saved no model there"
    )


def _read_latest(paths: list[Path]) -> SavedRun:
    return max(map(read_run, paths), key=lambda one: one.header.state.steps)


def _read_backup(run: str) -> SavedRun | None:
    if (found := find_intact([RunFolder(run, None).backup])) is None:
        return None
    (_, backup), saved = found
    say(f"no host has given its weights, so these are from the backup of step {backup.global_step:,}")
    return saved


def _has_missed_steps(run: Run) -> bool:
    """Return whether other hosts have later weights than this machine."""
    has_finished = run.outcome is not None and run.outcome.kind == "finished"
    return run.name not in final_weights() and (has_finished or run.present.isdisjoint(host_folders(run.name)))


def _fetch(hosts: Hosts, target: Path) -> tuple[SavedRun | None, str]:
    """Return the latest weights that a host gives, and the failures of the hosts that may have later ones."""
    offers, problems = hosts.gather_offers()
    for weights, index in sorted(((one.weights, index) for index, one in offers.items() if one.weights), reverse=True):
        try:
            hosts.fetch_weights(index, weights, target)
            saved = read_run(target)
        except HostError as e:
            problems[index] = str(e)
        except DataError:
            problems[index] = f"{hosts.run.hosts[index].name}: {weights.path} is damaged"
        else:
            return saved, "" if weights.is_final else ". ".join(problems.values())
    return None, ". ".join(problems.values())
