"""What a user does with a run on several hosts: start it, attach to it, add and remove hosts, and stop it."""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from stretto.core.user_messages import Detail
from stretto.errors import DataError, NetworkError, ScriptFailed, UsageError
from stretto.launch.agent_process import RestartPolicy
from stretto.launch.display import Display
from stretto.launch.hosts.checks import check_hosts, has_hub
from stretto.launch.hosts.client import RunClient, is_further_machine
from stretto.launch.hosts.host_keys import confirm_new_keys
from stretto.launch.hosts.reporter import Reporter
from stretto.launch.hosts.run import Host, Job, Outcome, Run, plan_attempt
from stretto.launch.hosts.run_folder import (
    FIND_RUNS,
    known_runs,
    may_be_running,
    merge_copies,
    parse_run,
    remove_old_runs,
    seems_running,
)
from stretto.launch.hosts.ssh import address_of, run_script
from stretto.launch.process_poller import LineHandler
from stretto.launch.supervisor import SAME_SIGNAL_SECONDS
from stretto.transport import addresses
from stretto.transport.secret import new_secret

RECENT_BYTES: Final = 2000
"""How much of the earlier output of each host is shown by a launcher that attaches."""
_AWAY_SECONDS: Final = 3.0
"""How long ``stop`` waits for a first answer of hosts that are away."""
_ADMISSION_SECONDS: Final = 15.0
"""How long ``add`` waits until the run counts the new hosts."""
_JOINED_STOP_NOTICE: Final = "stopping; each command gets the signal. To continue later, add --resume to stretto join"
PREEMPTION_NOTICE: Final = "saving and stopping. The same command continues this run"
_LOWEST_PORT: Final = 1024
"""A single number after a host is its number of agents, or from this one on the port of its sshd."""


def parse_hosts(
    text: str,
    pythons: Sequence[str] = (),
    folders: Sequence[str] = (),
    outer: Sequence[str] = (),
    *,
    say: Callable[[str], None] = lambda _: None,
) -> tuple[Host, ...]:
    """Parse hosts with their numbers of agents.

    Args:
        pythons, folders: each is ``PATH`` for all hosts, or ``HOST=PATH``. The default is as on this machine.
        outer: each is ``HOST=ADDRESS[:PORT]``, where the other hosts reach that one.
        say: shows a hint if a number of agents looks like a port.

    >>> [(host.name, host.agents, host.folder) for host in parse_hosts("gpu1:2, me@lab", (), ["/a", "me@lab=~/b"])]
    [('gpu1', 2, '/a'), ('me@lab', 1, '~/b')]
    >>> [(host.name, host.agents) for host in parse_hosts("a,b,a", (), ())]
    [('a', 2), ('b', 1)]
    >>> [(host.name, host.agents) for host in parse_hosts("root@pod:40022,root@pod:41022:8")]
    [('root@pod:40022', 1), ('root@pod:41022', 8)]

    Raises:
        UsageError: a host has no name, or is unknown.
    """
    counts: dict[str, int] = {}
    for part in text.split(","):
        found = re.fullmatch(r"([^\s:=-][^\s:=]*)((?::[0-9]{1,5}){0,2})", part.strip())
        if found is None:
            raise UsageError(
                f"--hosts {text}: separate hosts with commas, such as a,b. A host is [USER@]HOST[:SSH_PORT][:COUNT]"
            )
        name, numbers = found[1], [int(number) for number in found[2].split(":")[1:]]
        if len(numbers) == 2 or (numbers and numbers[0] >= _LOWEST_PORT):
            name += f":{numbers.pop(0)}"
        elif numbers and (numbers[0] == 22 or numbers[0] > 200):
            say(f"{found[0]} means {numbers[0]} processes. If that is the port of its sshd, write {found[0]}:1 instead")
        counts[name] = counts.get(name, 0) + (numbers[0] if numbers else 1)
    python = _by_host("--python", pythons, list(counts), sys.executable)
    folder = _by_host("--folder", folders, list(counts), os.getcwd())
    address = _outer_addresses(outer, list(counts))
    return tuple(
        Host(name=name, agents=count, python=python[name], folder=folder[name], given_address=address[name])
        for name, count in counts.items()
    )


def _outer_addresses(values: Sequence[str], names: Sequence[str]) -> dict[str, str]:
    if len(names) > 1 and (bare := next((value for value in values if "=" not in value), None)):
        raise UsageError(f"--address {bare}: say whose address it is, such as --address {names[0]}={bare}")
    given = _by_host("--address", values, names, "")
    with_port = {name: text if re.search(r"^$|:[0-9]+$", text) else f"{text}:0" for name, text in given.items()}
    return {name: text and addresses.join(*addresses.split(text)) for name, text in with_port.items()}


def _is_called(name: str, given: str) -> bool:
    """Return whether the user means this host. User and port may be left out."""
    return bool(given) and given in (name, name.rpartition("@")[2], address_of(name), name.rpartition(":")[0])


def _by_host(option: str, values: Sequence[str], names: Sequence[str], default: str) -> dict[str, str]:
    own: dict[str, str] = {}
    for value in values:
        host, equals, path = value.partition("=")
        if not equals or "/" in host:
            default = value
        elif matching := [name for name in names if _is_called(name, host)]:
            own |= dict.fromkeys(matching, path)
        else:
            raise UsageError(f"{option} {value}: {host} is not one of the hosts, which are {', '.join(names)}")
    return dict.fromkeys(names, default) | own


def check_routes(job: Job, hosts: Sequence[Host], ssh: str) -> tuple[list[str], list[str]]:
    """Check hosts as before a run. Return the warnings, and a line for each host that says how it is reached.

    Raises:
        UsageError: a run could not start.
    """
    warnings: list[str] = []
    checked, tunnels, _ = check_hosts(hosts, job, ssh, copies=False, warn=warnings.append)
    routes = []
    for index, host in enumerate(checked):
        is_direct = host.is_hub and all(tunnel.hub != index for tunnel in tunnels)
        ways = [f"{'all' if is_direct else 'some'} hosts reach it at {host.address}"] * bool(host.address)
        ways += [f"{checked[one.host].name} reaches it through a tunnel" for one in sorted(tunnels) if one.hub == index]
        hubs = ", ".join(one.name for one in checked if one.is_hub)
        routes.append(f"{host.name}: {'; '.join(ways) or f'it accepts no connections, and is reached through {hubs}'}")
    return warnings, routes


def plan_run(job: Job, hosts: Sequence[Host], ssh: str, *, copies: bool, say: Callable[[str], None]) -> Run:
    """Check the hosts, and return a run that is not started yet.

    Raises:
        UsageError: some hosts cannot take part.
    """
    if not any(host.agents for host in hosts):
        raise UsageError("no host has an agent; write how many each one has, such as --hosts a:2,b:2")
    if not job.is_module and Path(job.script).is_absolute() and Path(job.script).is_relative_to(Path.cwd()):
        job = replace(job, script=os.path.relpath(job.script))  # the folder may differ by host
    checked, tunnels, files = check_hosts(hosts, job, ssh, copies=copies, warn=say)
    remove_old_runs(but=job.resumes)
    return Run(
        name=new_name(job),
        secret=new_secret(),
        ssh=ssh,
        job=job,
        files=files,
        hosts=checked,
        tunnels=tunnels,
        copies=copies,
        attempt=plan_attempt(checked, range(len(checked)), RestartPolicy(job.options.restarts)),
    )


def new_name(job: Job) -> str:
    return f"{time.strftime('%Y%m%d-%H%M%S')}-{job.title}-{secrets.token_hex(2)}"


def describe_tie(run: Run, *, is_attached: bool) -> str | None:
    """Return what the user of two hosts should know about the loss of the first one."""
    if run.job.launcher or len(run.hosts) != 2 or not all(host.agents for host in run.hosts):
        return None
    first, second = run.hosts[run.attempt.first], run.hosts[1 - run.attempt.first]
    if second.agents > first.agents or (run.job.options.min_agents or run.size) <= second.agents:
        return "if the two hosts lose each other, both train alone; when they meet again, the work of one is dropped"
    unless = " unless this command is attached" if is_attached and is_further_machine(run) else ""
    risk = f"if {first.name} is lost, {second.name} waits for it{unless}"
    if run.job.command:  # (stretto join says this within a longer line)
        return risk
    hosts = f"{first.name}:{first.agents},{second.name}:{second.agents},OTHER:0"
    return f"{risk}; a third machine breaks the tie, even if it does not train: --hosts {hosts}"


def find_run(
    name: str | None,
    hosts: str | None = None,
    ssh: str | None = None,
    *,
    is_only: bool = False,
    prefers_running: bool = False,
) -> Run:
    """Return the newest run whose name contains ``name``.

    Args:
        hosts: ask these hosts; by default the runs that this machine knows are searched.
        is_only: refuse to choose if several of them may be running.
        prefers_running: pass over later runs that have ended.

    Raises:
        DataError: there is none.
    """
    runs = known_runs()
    if hosts is not None:
        names = [host.name for host in parse_hosts(hosts)]
        confirm_new_keys(ssh or "ssh", names)
        lines = [line for host in names for line in run_script(ssh or "ssh", host, FIND_RUNS).split(b"\n")]
        runs = [replace(run, ssh=ssh or "ssh") for run in merge_copies([parse_run(line) for line in lines])]
    found = [run for run in runs if run.is_called(name or "")]
    continued = {former for run in found for former in run.job.resumes}
    found = [run for run in found if run.name not in continued]
    first = next(filter(seems_running, found), None) if prefers_running else None
    if first is not None and (first is found[0] or first.is_invited or is_running(first, ssh)):  # (hosts get released)
        return first
    running = [run for run in found if may_be_running(run)]
    if is_only and len(running) > 1:
        names = [run.display_name for run in running]
        names = names if len(set(names)) == len(names) else [run.name for run in running]
        raise UsageError(f"several runs may be running; name one of {', '.join(names)}")
    if found:
        return (running if is_only and running else found)[0]
    problem = f"{hosts or 'this machine'} knows no run on hosts{f' named {name!r}' if name else ''}"
    known = f"; known: {', '.join(dict.fromkeys(run.display_name for run in runs[:5]))}" if runs else ""
    raise DataError(
        f"{problem}{known}; start one with stretto join or run --hosts, or ask one of its hosts with --hosts HOST. "
        "For a local run, use stretto watch or stretto report"
    )


def is_running(run: Run, ssh: str | None) -> bool:
    """Return whether a host answers that it takes part in this run."""
    with RunClient(run, ssh, waits_for_all=False) as client:
        client.catch_up()
    return has_supervisor(client)


def has_supervisor(client: RunClient) -> bool:
    return any(contact.is_running and not contact.has_left for contact in client.contacts.values())


def start_detached(run: Run, ssh: str | None = None, *, is_new: bool) -> None:
    """Start the supervisors that are not running, and return when they are.

    Raises:
        NetworkError: some hosts cannot be reached. The others go on.
    """
    with RunClient(run, ssh, supervises=True, is_new=is_new, creates=True) as client:
        while not client.is_over and not all(one.status or one.error for one in client.contacts.values()):
            client.receive()
    if client.errors:
        problems = ". ".join(map(str, client.errors.values()))
        raise NetworkError(f"{problems}. The other hosts continue; see stretto status and stretto attach")


def attach(
    run: Run,
    display: Display,
    ssh: str | None = None,
    *,
    is_new: bool = False,
    advise: Callable[[Run], str] = lambda _: "",
    needs_resume: Callable[[Run], bool] = lambda _: False,
) -> int:
    """Show the output of a run until it ends, and start the hosts that come back. Return the exit code.

    SIGINT and SIGTERM stop the run. SIGHUP and SIGQUIT only end this launcher.

    Args:
        advise: returns what the user can do when all hosts are gone, if anything.
        needs_resume: see :class:`RunClient`.

    Raises:
        ScriptFailed: the run has failed. The cause has been shown.
    """
    show = display.show
    offset = 0 if is_new else -RECENT_BYTES
    client = RunClient(
        run,
        ssh,
        stream="output.log",
        offset=offset,
        supervises=True,
        is_new=is_new,
        needs_resume=needs_resume,
        waits_for_all=False,
    )
    reporter, has_run = Reporter(client, display), False
    were_gone = False
    with collect_signals(signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT) as received, client:
        while not client.is_over:
            reporter.report(client.receive())
            has_run |= any(contact.is_running for contact in client.contacts.values())
            are_gone = _are_all_gone(client, has_run=has_run)
            if are_gone and not were_gone and (advice := advise(client.run)):
                show(f"stretto: {advice}", True)
            were_gone = are_gone
            all_have_left = _have_all_left(client)
            if all_have_left and has_run and not client.recalls:
                show(f"stretto: all hosts have left {run.display_name}; stretto attach starts them again", True)
                return 128 + signal.SIGTERM
            client.recalls = (
                all_have_left if not client.recalls else any(one.has_left for one in client.contacts.values())
            )
            while received:
                number = received.pop(0)
                if number in (signal.SIGHUP, signal.SIGQUIT):
                    forget_closed_terminal()
                    show(f"stretto: {run.display_name} keeps running; see stretto status, logs, attach and stop", True)
                    return 128 + number
                is_preempted = number == signal.SIGTERM and bool(run.job.command)
                _request_stop(client, show, 128 + number, reason="its launcher got SIGTERM" * is_preempted)
    reporter.report([])
    return _exit_code(client, display, has_run=has_run)


def _are_all_gone(client: RunClient, *, has_run: bool) -> bool:
    """Return whether no host is left that trains. Those that left before this launcher came are started again."""
    training = [contact for index, contact in client.awaited.items() if client.run.hosts[index].agents]
    stay_away = has_run and not client.recalls
    return client.run.outcome is None and all(one.error or (one.has_left and stay_away) for one in training)


def _have_all_left(client: RunClient) -> bool:
    answering = [contact for contact in client.awaited.values() if not contact.error]
    return client.run.outcome is None and bool(answering) and all(one.has_left and one.is_current for one in answering)


def stop(run: Run, display: Display, ssh: str | None = None, *, at_once: bool = False) -> None:
    """Stop a run, and show its last lines. Ctrl-C gives the agents no more time to save.

    Raises:
        NetworkError: some hosts cannot be reached.
        DataError: the checkpoint could not be saved.
    """
    show = display.show
    with RunClient(run, ssh, stream="output.log", offset=-1, waits_for_all=False) as client:
        while not any(contact.is_current for contact in client.awaited.values()) and not client.is_current:
            client.receive()
        if len(client.errors) == len(client.awaited):
            raise NetworkError(f"nothing was stopped. {'. '.join(map(str, client.errors.values()))}")
        if client.run.outcome is None or at_once:
            _request_stop(client, show, 128 + signal.SIGTERM, at_once=at_once)
        elif run.job.command and client.run.outcome.kind != "finished":  # (or the same command would continue it)
            outcome = Outcome(kind="stopped", exit_code=128 + signal.SIGTERM, wall=time.time())
            client.update(replace(client.run, outcome=outcome))
        reporter = Reporter(client, display)
        with collect_signals(signal.SIGINT) as received:
            patience = time.monotonic() + _AWAY_SECONDS
            while not client.is_over or (client.uninformed and time.monotonic() < patience):
                reporter.report(client.receive())
                if received:
                    client.update(replace(client.run, ends_at_once=True))
    _mention_uninformed(client, show)
    show(f"stretto: {client.run.display_name} {describe_outcome(client.run)}", True)
    if client.errors:
        raise NetworkError(_describe_uninformed(client))
    if client.run.saving_error:
        raise DataError(client.run.saving_error)


def with_former_setup(run: Run, text: str, *given: Sequence[str]) -> tuple[str, list[str], list[str], list[str]]:
    """Return the arguments of :func:`parse_hosts` for new hosts of a run.

    By default, a host that the run knows by name is as it was, and another one is like the first host.
    """
    former, parts = {host.name: host for host in run.hosts}, [part.strip() for part in text.split(",")]
    known = [
        former[name]
        for name in former
        if any(re.fullmatch(rf"{re.escape(name)}(:\d{{1,3}}|:gpu)?", one) for one in parts)
    ]

    def completed(values: Sequence[str], field: str, default: list[str]) -> list[str]:
        is_for_all = any("=" not in value or "/" in value.partition("=")[0] for value in values)
        own = [f"{host.name}={getattr(host, field)}" for host in known if not is_for_all]
        return [*default, *own, *values]

    pythons, folders, outer = given
    return (
        ",".join(f"{part}:{former[part].agents}" if part in former else part for part in parts),
        completed(pythons, "python", [run.hosts[0].python]),
        completed(folders, "folder", [run.hosts[0].folder]),
        completed(outer, "given_address", []),
    )


def add_hosts(run: Run, hosts: Sequence[Host], ssh: str | None, *, copies: bool, say: Callable[[str], None]) -> Run:
    """Check hosts and start their agents, which join the training. Return the run with them.

    Raises:
        UsageError: the run has ended, or some hosts cannot take part.
    """
    client = _ask_hosts(run, ssh, skips_silent=True)
    run, absent = client.run, client.silent | client.errors.keys()
    if not any(contact.is_running for contact in client.contacts.values()):
        raise UsageError(f"no host that can be reached runs {run.display_name}; start it again with stretto attach")
    if run.size == 1:
        raise UsageError("a run that started with one agent cannot grow; stop the run, and start it with all hosts")
    names = {host.name for host in hosts}
    former = {index for index, host in enumerate(run.hosts) if host.name in names} - run.removed
    if twice := {index for index in former & run.present if client.contacts[index].is_running}:
        raise UsageError(f"the run has {run.names(twice)} already")
    run = replace(run, removed=run.removed | former)
    checked, tunnels, _ = check_hosts(hosts, run.job, ssh or run.ssh, copies=copies, warn=say, run=run, absent=absent)
    run = replace(run.with_hosts(checked), tunnels=run.tunnels | tunnels)
    with RunClient(run, ssh, supervises=True, creates=True, waits_for_all=False) as client:
        added = range(len(run.hosts) - len(checked), len(run.hosts))
        while not client.is_over and not all(client.contacts[i].status or client.contacts[i].error for i in added):
            client.receive()
        errors = [error for index in added if (error := client.contacts[index].error) is not None]
        patience = time.monotonic() + _ADMISSION_SECONDS * (not errors)
        while not client.run.present.issuperset(added) and not client.is_over and time.monotonic() < patience:
            client.receive()
    if errors:
        raise errors[0]
    if not client.run.present.issuperset(added):
        say("no majority of the hosts has met the new ones yet. If hosts are gone for good, use stretto remove")
    return client.run


def remove_hosts(run: Run, names: Sequence[str], ssh: str | None) -> Run:
    """Take hosts off the list of a run for good. Agents that still run there leave with their work.

    Raises:
        UsageError: the run has no such host, has ended, or cannot continue without these hosts.
        NetworkError: no other host can be reached.
    """
    client = _ask_hosts(run, ssh)
    run = client.run
    listed = [index for index in range(len(run.hosts)) if index not in run.removed]
    removed: set[int] = set()
    for name in names:
        exact = [index for index in listed if run.hosts[index].name == name]
        found = exact or [index for index in listed if _is_called(run.hosts[index].name, name)]
        if len(found) != 1:
            raise UsageError(
                f"{name} is not exactly one of the hosts of {run.display_name}, which are {run.names(listed)}"
            )
        removed.update(found)
    _check_removal(client, removed, ssh or run.ssh)
    running = [index for index in removed if client.contacts[index].is_running]
    with RunClient(replace(run, removed=run.removed | removed), ssh, waits_for_all=False) as client:
        client.catch_up()
        while any(not (one := client.contacts[i]).error and (one.is_running or not one.is_current) for i in running):
            client.receive()
    return client.run


def _ask_hosts(run: Run, ssh: str | None, *, skips_silent: bool = False) -> RunClient:
    """Return what the hosts know now, before the list of hosts is changed."""
    with RunClient(run, ssh, waits_for_all=False, skips_silent=skips_silent) as client:
        client.catch_up()
    if client.run.outcome is not None:
        raise UsageError(
            f"{run.display_name} {describe_outcome(client.run)}; start a new run with the hosts that you want"
        )
    if run.job.launcher:
        raise UsageError("a DDP script has fixed ranks; stop the run, and start it with the hosts that you want")
    return client


def _check_removal(client: RunClient, removed: set[int], ssh: str) -> None:
    run, contacts = client.run, client.contacts
    staying = contacts.keys() - run.removed - removed
    if not any(run.hosts[index].agents for index in staying):
        raise UsageError(
            f"{run.display_name} would have no machine left that trains; use stretto stop, or stretto add first"
        )
    if not any(contacts[index].is_current for index in staying):
        raise NetworkError(f"nothing was removed. {'. '.join(map(str, client.errors.values()))}")
    running = {index for index, contact in contacts.items() if contact.is_running}
    training = {
        index for index, one in contacts.items() if one.status and "training" in {a.state for a in one.status.agents}
    }
    if training and training <= removed:
        raise UsageError(f"only {run.names(training)} has the model; wait until stretto status shows that others train")
    hubs = {index for index in running & removed if run.hosts[index].is_hub}
    if hubs and not _has_hub(replace(run, removed=run.removed | removed), ssh):
        raise UsageError(
            f"the other hosts reach each other only through {run.names(hubs)}; first add a host that all can reach"
        )


def _has_hub(run: Run, ssh: str) -> bool:
    if not run.is_invited:
        return has_hub(run, ssh)
    return len(run.present) < 2 or any(run.hosts[index].is_hub for index in run.present)


def describe_outcome(run: Run) -> str:
    """Return how a run has ended, as the words that follow its name."""
    outcome = run.outcome
    assert outcome is not None
    verb = {"finished": "finished", "stopped": "was stopped", "failed": "failed"}[outcome.kind]
    reason = outcome.reason or run.saving_error
    if not reason and outcome.first_host is not None:
        host = run.hosts[outcome.first_host]
        reason = f"rank 0 was on {host.name}, so the files that it has saved are there, in {host.folder}"
        reason = f"the result is on {host.name}" if run.job.command else reason
    return f"{verb} at {time.strftime('%H:%M on %b %d', time.localtime(outcome.wall))}{': ' if reason else ''}{reason}"


def _request_stop(
    client: RunClient, show: LineHandler, exit_code: int, *, at_once: bool = False, reason: str = ""
) -> None:
    """Stop the run. If it is ending already, end it at once."""
    run = client.run
    if run.outcome is None and not at_once:
        notice = _JOINED_STOP_NOTICE if run.job.command else run.job.options.stop_notice
        show(f"stretto: {PREEMPTION_NOTICE if reason else notice}", True)
    outcome = run.outcome or Outcome(kind="stopped", exit_code=exit_code, wall=time.time(), reason=reason)
    client.update(replace(run, outcome=outcome, ends_at_once=at_once or run.outcome is not None))


def _exit_code(client: RunClient, display: Display, *, has_run: bool) -> int:
    show = display.show
    run, outcome = client.run, client.run.outcome
    assert outcome is not None
    if outcome.kind == "stopped":
        _mention_uninformed(client, show)
    if client.errors and outcome.kind == "stopped":
        show(f"stretto: {_describe_uninformed(client)}", True)
    if outcome.kind == "failed":
        if run.job.command:  # (the code is that of the user's command)
            display.say(Detail(outcome.reason) if outcome.is_before_training else outcome.reason)
            return outcome.exit_code
        raise {kind.exit_code: kind for kind in (UsageError, NetworkError)}.get(outcome.exit_code, ScriptFailed)(
            outcome.reason
        )
    if run.saving_error:
        raise DataError(run.saving_error)
    if outcome.kind == "finished":
        line = f"{run.display_name} {describe_outcome(run)}"
        is_told = has_run and bool(run.job.command) and not outcome.reason  # (by the last lines of joined machines)
        display.say(Detail(line) if is_told else line)
    return outcome.exit_code


def forget_closed_terminal() -> None:
    """Discard what is written to a terminal that was closed. Python would fail to flush it, and exit with 120."""
    for descriptor in (1, 2):
        try:
            os.write(descriptor, b"")
        except OSError:
            with open(os.devnull, "wb") as nowhere:
                os.dup2(nowhere.fileno(), descriptor)


def _mention_uninformed(client: RunClient, show: LineHandler) -> None:
    if names := client.run.names(client.uninformed):
        show(
            f"stretto: not told to stop, because they are gone: {names}. If one comes back, run stretto stop again",
            True,
        )


def _describe_uninformed(client: RunClient) -> str:
    return f"{client.run.names(client.errors)} could not be told to stop; run stretto stop again when that is possible"


@contextlib.contextmanager
def collect_signals(*numbers: signal.Signals) -> Iterator[list[int]]:
    """Yield a list to which these signals are appended. SIGTERM twice within a moment counts once."""
    received: list[int] = []
    terminated_at = -SAME_SIGNAL_SECONDS

    def handle(number: int, _: object) -> None:
        nonlocal terminated_at
        if number != signal.SIGTERM or time.monotonic() - terminated_at > SAME_SIGNAL_SECONDS:
            # SIGHUP stays last: a shutdown sends both, and means the SIGTERM.
            received.insert(len(received) - received.count(signal.SIGHUP), number)
        terminated_at = time.monotonic() if number == signal.SIGTERM else terminated_at

    before = {number: signal.getsignal(number) for number in numbers}
    for number in numbers:
        if number != signal.SIGHUP or before[number] != signal.SIG_IGN:  # (nohup)
            signal.signal(number, handle)
    try:
        yield received
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
