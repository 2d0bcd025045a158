"""Prepares the output folders of hosts, so that a new run sees there what it would see on this machine."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from stretto.errors import UsageError
from stretto.joined.files.output_files import OWN, REPLACED, Listing, in_both, list_empty_folders, list_files, name_some
from stretto.joined.launch import Launch
from stretto.joined.launcher import launch_of, say
from stretto.joined.result.calls import Hosts
from stretto.joined.result.handover import Survey, describe_kept, find_outdated
from stretto.joined.result.places import folder_of
from stretto.joined.result.records import Ticket, load_ticket, save_ticket
from stretto.joined.result.remote import CreateFolders, Inspect, Take
from stretto.launch.hosts.copying import Copier
from stretto.launch.hosts.folders import place_of
from stretto.launch.hosts.host_keys import confirm_new_keys
from stretto.launch.hosts.run import Host, Job, Run
from stretto.launch.hosts.run_folder import RunFolder, known_runs
from stretto.launch.hosts.ssh import HostError, for_all


def find_outputs(launch: Launch, hosts: Sequence[Host], destination: Path | None) -> tuple[str, ...]:
    """Return the folders of the project that have results, here or on a host."""
    if destination is None:
        return ()
    folders = [folder_of(launch, machine) for machine in range(launch.machines)]
    projects = {Path.cwd(), *(Path.home() / os.path.expanduser(host.folder) for host in hosts)}
    found = {os.path.relpath(project / folder, project) for project in projects for folder in folders}
    found |= {os.path.relpath(destination), os.path.relpath(os.path.realpath(destination))}
    return tuple(sorted(path for path in found if Path(path).parts[:1] not in ((), ("..",))))


def mention_other_outputs(job: Job, hosts: Sequence[Host]) -> None:
    """Warn before ``--copy`` sends a folder in which the hosts may have newer files. It may be an input of this job."""
    places = set(map(place_of, hosts))
    runs = [run for run in reversed(known_runs()) if not places.isdisjoint(map(place_of, run.hosts))]
    last_writers = {folder: run.name for run in runs for folder in run.job.outputs}
    for folder, name in last_writers.items():
        if job.is_input(Path(folder)) and load_ticket(name).fetched is None and list_files(Path(folder)):
            say(
                f"--copy sends {folder} unless Git ignores it, although the hosts may have newer files of {name} "
                f"there. Files that the copy replaces move to {REPLACED} in the working directory"
            )


def prepare(run: Run, destination: Path | None, *, copies: bool) -> None:
    """Open a run that is not started yet.

    Args:
        destination: the folder that gets the result; None without ``--output``.
        copies: whether the hosts get the files of this machine.

    Raises:
        UsageError: the output folder of a host cannot be used.
    """
    if destination is not None:
        hosts = Hosts(run, None)
        at_home = list_files(destination)
        surveys = _inspect_all(hosts)
        save_ticket(run.name, Ticket(destination=str(destination), found=at_home))  # (before a folder names this run)
        if not run.job.resumes:  # (otherwise each machine takes its folder back)
            _hand_over(hosts, surveys, destination, at_home, copies=copies)
        elif copies:
            own = {index: found for index, found in surveys.items() if found.owner in (*run.job.resumes, "")}
            _copy_inputs(hosts, own, destination, at_home)
        for_all(lambda index: _create_folders(hosts, index, surveys[index]), surveys)
    RunFolder(run.name, None).is_open = True
    RunFolder(run.name, None).write_note("origin", ascii(os.getcwd()), lasts=True)


def check_added(run: Run, added: tuple[Host, ...], command: str | None) -> None:
    """Refuse new hosts whose output folder cannot be used."""
    hosts = Hosts(run.with_hosts(added), command)

    def check(index: int) -> None:
        with suppress(HostError):  # (the check of the host follows, and knows the remedy)
            _inspect(hosts, index)

    if run.job.command and launch_of(run).output:
        confirm_new_keys(hosts.command, [host.name for host in added])
        for_all(check, [index for index, host in enumerate(added, len(run.hosts)) if host.agents])


def _inspect_all(hosts: Hosts) -> dict[int, Survey]:
    training = [index for index, host in enumerate(hosts.run.hosts) if host.agents]
    return dict(for_all(lambda index: (index, _inspect(hosts, index)), training))


def _inspect(hosts: Hosts, index: int) -> Survey:
    run = hosts.run
    host = hosts.run.hosts[index]
    output = launch_of(run).output_of(run.labels(index).start)
    found: Survey | str = hosts.ask(index, Inspect(host.folder, output, (run.name, *run.job.resumes)), Survey | str)
    if isinstance(found, str):
        raise UsageError(f"{host.name}: {found}")
    known = RunFolder(found.owner, None).load() if found.owner else None
    has_finished = known is not None and known.outcome is not None and known.outcome.kind == "finished"
    return replace(found, is_finished=found.is_finished or has_finished)


def _hand_over(
    hosts: Hosts, surveys: Mapping[int, Survey], destination: Path, at_home: Listing, *, copies: bool
) -> None:
    run = hosts.run
    outdated = _find_all_outdated(surveys, at_home)
    moved = for_all(lambda index: hosts.ask(index, Take(surveys[index], run.name, outdated[index]), str), surveys)
    _say_for_hosts(run, dict(zip(surveys, moved, strict=True)))
    _say_for_hosts(run, {index: describe_kept(found, outdated[index]) for index, found in surveys.items()})
    if any(_find_only_copies(found, at_home) - outdated[index] for index, found in surveys.items()):
        sent = _copy_inputs(hosts, surveys, destination, at_home) if copies else set()
        rest = "the rest of " * bool(sent)
        unsent = f", and {rest}{destination} of this machine is not sent" * bool(at_home.keys() - sent)
        say(f"the hosts keep their own files{unsent}. To start without them, stop this run and name another folder")
        return
    if copies:
        _copy_output(hosts, surveys, destination)
    if at_home:
        _mention_unsent(hosts, destination, at_home)


def _find_all_outdated(surveys: Mapping[int, Survey], at_home: Listing) -> dict[int, frozenset[bytes]]:
    """If the hosts have files of several runs, only those of the last run may stay."""
    last = max((found.owner for found in surveys.values() if found.files), default="")
    current = [at_home, *(found.files for found in surveys.values() if found.owner == last)]
    return {
        index: find_outdated(found, load_ticket(last), at_home)
        if found.owner == last or found.files in current  # (machines may share a folder)
        else found.owned
        for index, found in surveys.items()
    }


def _find_only_copies(found: Survey, at_home: Listing) -> set[bytes]:
    """Return the files of a host that may be newer than those of this machine."""
    return found.files.keys() - in_both(found.files, at_home) - (found.owned if found.is_finished else set())


def _folder_here(run: Run, index: int) -> Path:
    """Return the folder of this machine that corresponds to the output folder of a host."""
    folder = folder_of(launch_of(run), run.labels(index).start)
    project = Path.home() / os.path.expanduser(run.hosts[index].folder)
    return Path(os.path.abspath(folder.relative_to(project) if folder.is_relative_to(project) else folder))


def _create_folders(hosts: Hosts, index: int, found: Survey) -> None:
    if names := list_empty_folders(_folder_here(hosts.run, index)):
        hosts.ask(index, CreateFolders(found.folder, names), None)


def _copy_output(hosts: Hosts, surveys: Mapping[int, Survey], destination: Path) -> None:
    """Only the destination has got the results of the hosts. Another folder here may be older than theirs."""
    stale = {_folder_here(hosts.run, index) for index, found in surveys.items() if found.files} - {destination}
    if any(map(os.path.lexists, hosts.run.job.outputs)):
        _copy(hosts, surveys, lambda path: not any(map(path.is_relative_to, stale)))


def _copy_inputs(hosts: Hosts, surveys: Mapping[int, Survey], destination: Path, at_home: Listing) -> set[bytes]:
    """Send the files that came from this machine and that no script has changed, such as settings. Return them."""
    unchanged = set[bytes]()
    written = set[bytes]()
    for found in surveys.values():
        same = in_both(found.files, at_home) | in_both(found.files, load_ticket(found.owner).found)
        unchanged |= same
        written |= found.files.keys() - same
    if names := (unchanged - written) & at_home.keys():
        paths = {destination / os.fsdecode(name) for name in names}
        _copy(hosts, surveys, paths.__contains__)
    return names


def _copy(hosts: Hosts, receivers: Iterable[int], is_wanted: Callable[[Path], bool]) -> None:
    """Send files of the output folders. ``is_wanted`` gets absolute paths."""

    def is_sent(path: Path) -> bool:
        is_output = not hosts.run.job.is_input(path) and not any(part.startswith(OWN) for part in path.parts)
        is_folder = str(path) in hosts.run.job.outputs  # (as a link, it would replace the folder that was checked)
        return is_output and not is_folder and is_wanted(path.absolute())

    for_all(Copier(hosts.command, None, wanted=is_sent).copy_to, [hosts.run.hosts[index] for index in receivers])


def _mention_unsent(hosts: Hosts, destination: Path, at_home: Listing) -> None:
    lacking = {index: at_home.keys() - found.files.keys() for index, found in _inspect_all(hosts).items()}
    text = f"the script does not find these files of {destination}, since only --copy sends files, and no ignored ones"
    _say_for_hosts(hosts.run, {index: f"{text}: {name_some(names)}" for index, names in lacking.items() if names})


def _say_for_hosts(run: Run, lines: Mapping[int, str]) -> None:
    for line in filter(None, dict.fromkeys(lines.values())):
        say(f"on {run.names(index for index in lines if lines[index] == line)}, {line}")
