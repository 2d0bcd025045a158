"""Checks hosts before they take part in a run, and finds out where they reach each other."""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from stretto.core.command_secrets import hide_secrets
from stretto.core.redaction import redact
from stretto.launch.hosts import ssh
from stretto.launch.hosts.copying import Copier
from stretto.launch.hosts.folders import settle_folder
from stretto.launch.hosts.host_keys import confirm_new_keys
from stretto.launch.hosts.remote import checksums, version
from stretto.launch.hosts.requests import Check, Facts, Probe, Reached, Target
from stretto.launch.hosts.routes import Candidate, Routes
from stretto.launch.hosts.run import Host, Job, Run, Tunnel
from stretto.launch.hosts.run_folder import RunFolder, merge_copies
from stretto.launch.hosts.ssh import HostError, Session, for_all
from stretto.transport import addresses
from stretto.transport.handshake import VERSION


@dataclass(frozen=True, slots=True)
class _Checked:
    """A host that has answered. ``targets`` are where the others may reach it, the most likely one first."""

    host: Host
    session: Session
    facts: Facts
    targets: tuple[Target, ...]


def check_hosts(
    hosts: Sequence[Host],
    job: Job,
    command: str,
    *,
    copies: bool,
    warn: Callable[[str], None],
    run: Run | None = None,
    absent: Iterable[int] = (),
) -> tuple[tuple[Host, ...], frozenset[Tunnel], dict[str, str]]:
    """Return the hosts with their addresses and ports, the tunnels that they need, and the checksums of the script.

    Args:
        command: the ssh command.
        copies: whether to copy the working folder to the hosts first.
        run: the run that the hosts are added to, if it has begun.
        absent: its hosts that have just failed to answer.

    Raises:
        UsageError: some hosts cannot take part. The message has the cause and the remedy for each.
    """
    copier = Copier(command, job.options.checkpoint, wanted=job.is_input) if copies else None
    confirm_new_keys(command, [host.name for host in hosts])

    def check(host: Host) -> _Checked:
        host = host if copies else settle_folder(host, command, copies=False)
        return _check(host, stack.enter_context(Session(command, host)), job, command)

    settled = hosts
    if copier is not None:
        settled = for_all(lambda host: settle_folder(host, command, copies=True), hosts)
        for_all(lambda host: _copy(copier, host, job, command), settled)
        copier.mention_ignored(settled, warn)
    with contextlib.ExitStack() as stack:
        checked = for_all(check, settled)
        if moved := [one.host for one, given in zip(checked, hosts, strict=True) if one.host.folder != given.folder]:
            names = ", ".join(host.name for host in moved)
            warn(f"{names} cannot use {os.getcwd()}, so the working directory there is {moved[0].folder}")
        source, files = _reference(checked, job, run)
        for_all(lambda one: _compare(one, job, source, files), checked)
        _adopt_unfinished(merge_copies([copy for one in checked for copy in one.facts.earlier_runs]), command)
        if len({one.facts.torch.partition("+")[0] for one in checked}) > 1:
            versions = ", ".join(f"{one.facts.torch} on {one.host.name}" for one in checked)
            warn(f"the hosts have different versions of PyTorch ({versions}), which may round differently")
        before = run.hosts if run is not None else ()
        new = dict(enumerate(checked, len(before)))
        sessions = _sessions_of_run(run, command, stack, absent) if run is not None else {}
        routes = Routes((*before, *hosts), sessions | {i: one.session for i, one in new.items()}, job, command, run)
        return *routes.find([Candidate(index, one.host, one.targets) for index, one in new.items()], warn), files


def _adopt_unfinished(runs: Sequence[Run], command: str) -> None:
    """This machine may have lost its disk. The same command then continues a run that only the hosts know."""
    continued = {name for run in runs for name in run.job.resumes}
    for run in runs:
        folder = RunFolder(run.name, None)
        is_finished = run.outcome is not None and run.outcome.kind == "finished"
        if not (is_finished or run.name in continued or folder.path.exists()):
            with contextlib.suppress(OSError):
                folder.save(replace(run, ssh=command))
                folder.write_note("origin", ascii(os.getcwd()), lasts=True)


def has_hub(run: Run, command: str) -> bool:
    """Return whether the present hosts of a run that answer all reach one of them."""
    with contextlib.ExitStack() as stack:
        sessions = _sessions_of_run(run, command, stack)
        return len(sessions) < 2 or Routes(run.hosts, sessions, run.job, command, run).has_hub()


def _copy(copier: Copier, host: Host, job: Job, command: str) -> None:
    """Copy the working folder, unless the job is running there: its restarted agents would run the new files."""
    if job.options.checkpoint is not None:
        facts = None
        with contextlib.suppress(HostError), Session(command, host) as session:  # the folder may not exist yet
            facts = session.ask(Check(job, ""), Facts)
        if facts is not None:
            _check_is_idle(host, facts, job)
    copier.copy_to(host)


def _check_is_idle(host: Host, facts: Facts, job: Job) -> None:
    if facts.running:
        reason = f"the run {facts.running} is running there, and saves to {redact(job.options.checkpoint or '')} too"
        raise HostError(host.name, reason, "see stretto attach and stretto stop")


def _check(host: Host, session: Session, job: Job, command: str) -> _Checked:
    """Ask a host what it has. If the user has given its address, that is the only target."""
    token = secrets.token_hex(8)
    given, given_port = addresses.split(host.given_address) if host.given_address else ("", 0)
    facts = session.ask(Check(job, token, given_port), Facts)
    if not job.uses_gateways:  # (its processes announce these)
        targets = [addresses.join(ip, facts.port) for ip in facts.addresses]
    elif given:
        targets = [addresses.join(given, given_port or facts.port)]
    else:
        reached_by_ssh = ssh.address_of(ssh.resolve(command, host.name))
        targets = [addresses.join(ip, facts.port) for ip in (reached_by_ssh, *facts.addresses)]
    host = replace(host, machine=facts.machine, port=facts.port)
    return _Checked(host, session, facts, tuple(Target(address, token) for address in dict.fromkeys(targets)))


def _reference(checked: Sequence[_Checked], job: Job, run: Run | None) -> tuple[str, dict[str, str]]:
    """Return whose script the hosts must have, and its checksums."""
    if run is not None:
        return "the run began with", run.files
    if files := checksums(job):
        return "on this machine", files
    return f"on {checked[0].host.name}", checked[0].facts.files or {}


def _compare(checked: _Checked, job: Job, source: str, files: Mapping[str, str]) -> None:
    host, facts = checked.host, checked.facts
    remedy = "install the same version" + ", or add --install" * bool(job.command)
    if facts.stretto != version("stretto"):
        reason = f"it has Stretto {facts.stretto}, and this machine {version('stretto')}"
        raise HostError(host.name, reason, remedy)
    if facts.protocol != VERSION:
        raise HostError(host.name, f"its Stretto {facts.stretto} is from another commit than this machine's", remedy)
    _check_is_idle(host, facts, job)
    if not host.agents:
        return
    if not facts.torch:
        raise HostError(host.name, f"{host.python} has no PyTorch", f"run there: {host.python} -m pip install torch")
    if facts.files is None:
        raise HostError(host.name, f"there is no {job.script} in {host.folder}", "copy the project with --copy")
    if not facts.has_program:
        remedy = facts.shell_warning or "write the full path of the program, or install it there"
        raise HostError(host.name, f"there is no program {hide_secrets(job.command)[0]}", remedy)
    if different := sorted(name for name in files if facts.files.get(name) != files[name]):
        reason = f"{', '.join(different)} there is not the same as {source}"
        raise HostError(host.name, reason, "copy the project with --copy")


def _sessions_of_run(
    run: Run, command: str, stack: contextlib.ExitStack, absent: Iterable[int] = ()
) -> dict[int, Session]:
    """Return connections to the present hosts of a run that answer, by index."""

    def connect(index: int) -> dict[int, Session]:
        with contextlib.suppress(HostError):
            session = stack.enter_context(Session.of_run(run, index, command))
            session.ask(Probe(()), Reached)
            return {index: session}
        return {}

    asked = sorted(run.present.difference(absent))
    return {index: session for found in for_all(connect, asked) for index, session in found.items()}
