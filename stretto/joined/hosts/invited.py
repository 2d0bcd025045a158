"""Makes this machine a host of a run with an invitation: it begins the run, is admitted to it, or returns to it.

The machine then runs under a host supervisor (:mod:`stretto.launch.hosts`), as with ``--hosts``. Its copy of the run
has its own command.
"""

from __future__ import annotations

import os
import random
import secrets
import signal
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from stretto.core.command_secrets import line_to_paste
from stretto.core.user_messages import Detail
from stretto.errors import DataError, NetworkError, Refused, ScriptFailed, UsageError
from stretto.joined.backup.presence import Presence
from stretto.joined.backup.reporting import describe_plan
from stretto.joined.hosts import alone, unfinished
from stretto.joined.hosts.invitation import VARIABLE, Invitation, read_invitation, with_port
from stretto.joined.hosts.on_hosts import is_unfinished
from stretto.joined.hosts.terminal import SIGNALS, Terminal, describe_missing_result
from stretto.joined.launch import Launch
from stretto.joined.launcher import (
    changes_division,
    check_options,
    check_own_variables,
    check_unambiguous,
    check_unchanged,
    continuing,
    is_same_training,
    launch_of,
    make_job,
    mention_other_command,
    resuming,
    resuming_from_bucket,
    say,
)
from stretto.joined.result.handover import survey
from stretto.joined.result.places import check_place, folder_of
from stretto.joined.same_command import Former, OtherTraining
from stretto.launch.agent_process import RestartPolicy
from stretto.launch.cluster_file import DEFAULT_PORT
from stretto.launch.display import Display
from stretto.launch.hosts import peers
from stretto.launch.hosts.admission import Admission, Application, gives_way, take_first_place, vacant_place
from stretto.launch.hosts.launcher import RECENT_BYTES, collect_signals, new_name
from stretto.launch.hosts.remote import PORTS
from stretto.launch.hosts.run import NOT_BEGUN, Attempt, Host, Run
from stretto.launch.hosts.run_folder import RunFolder, host_folders, known_runs, remove_old_runs
from stretto.launch.hosts.script_files import changed_files, checksums_of_command
from stretto.launch.local import LaunchOptions
from stretto.launch.output import print_line
from stretto.transport import addresses
from stretto.transport.secret import new_secret
from stretto.transport.sockets import draw_port, listen_tcp

_PATIENCE_SECONDS: Final = 900.0
"""How long a machine looks for the run. A scheduler may start the first machine much later."""
_CLAIMS: Final = 10
_NOTICE_SECONDS: Final = 20.0
_RELAY_SECONDS: Final = 3.0
"""How long the last sign of life of a machine may take to reach the others."""
_PORT_SECONDS: Final = 8.0
"""How long the supervisor of an earlier run may take to give up the port."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """What the user has typed.

    Attributes:
        invitation: None if the first machine has to make one.
        index: the place that this machine asks for. 0 begins the run, unless it has begun.
        port: where this machine listens; None for the default.
        outer: where the others reach that port, as ``HOST`` or ``HOST:PORT``; by default at this machine's addresses.
        run_name: a part of the name of the run to resume; empty for the last one.
        chooses_options: whether the line has the options of the run, as it does with ``--machines``.
    """

    launch: Launch
    options: LaunchOptions
    invitation: Invitation | None
    index: int | None
    port: int | None
    outer: tuple[str, ...]
    resumes: bool
    run_name: str
    chooses_options: bool

    @property
    def is_alone(self) -> bool:
        """Whether this machine begins or continues a run of one machine."""
        return self.launch.machines == 1 and self.invitation is None


@dataclass(frozen=True, slots=True)
class _Place:
    """This machine's copy of a run, and its index there."""

    run: Run
    index: int

    @property
    def folder(self) -> RunFolder:
        return RunFolder(self.run.name, self.index)

    @property
    def host(self) -> Host:
        return self.run.hosts[self.index]

    @property
    def has_saved_state(self) -> bool:
        """A start that has ended before its first save has that of the start before."""
        return any(RunFolder(name, self.index).has_saved_state for name in (self.run.name, *self.run.job.resumes))


def current_invitation(run: Run) -> Invitation:
    """Return an invitation that names the hosts which others have reached."""
    hubs = [run.hosts[index] for index in sorted(run.present) if run.hosts[index].is_hub]
    hosts = hubs or [run.hosts[index] for index in sorted(run.present)]
    found = dict.fromkeys(address for host in hosts for address in host.candidates)
    return Invitation(",".join(found), launch_of(run).machines, run.invitation)


def invitation_line(run: Run) -> str:
    """Return the command for a further machine. It contains the secret of the run, but none of the user's."""
    return line_to_paste(["stretto", "join", current_invitation(run).text, "--"], run.job.command)


def take_part(request: Request, display: Display) -> int:
    """Run this machine until its part ends, and return the exit code.

    Raises:
        OtherTraining: the script is not the training of the run that it was to continue.
    """
    while True:
        with ExitStack() as claims:
            former = _claim_former_place(request, claims)
            offer = None
            if former is not None and _has_given_way(former):
                offer = former.folder.offer
                former.folder.remove()
                former = _claim_former_place(request, claims)
            if former is not None and former.folder.is_running and not former.folder.read_note("exit"):
                say(f"{former.run.display_name} is running on this machine already; this is its output")
                return _follow(former.folder, -RECENT_BYTES, display)
            if former is not None and _has_finished_unseen(request, former):
                code = _follow(former.folder, -RECENT_BYTES, display)
                name = former.run.display_name
                say(f"nothing was trained now, since {name} had finished. To train again, repeat the command")
                return code
            missing = "" if former is None else describe_missing_result(former.run, former.folder)
            if former is not None and _is_done(request, former.run):
                say(f"{former.run.display_name} has finished this command. To train again, make a new invitation")
                if missing:
                    raise DataError(missing)
                return 0
            if missing:
                say(missing)
            place = _choose(request, former, claims) if offer is None else _take_offer(request, offer)
            try:
                return _check_training(place, _run(place, claims, display, request))
            except ScriptFailed:
                if _has_place(place.folder.load() or place.run, place) and not place.folder.read_note("successor"):
                    raise
        if request.invitation is None and not _has_given_way(place):
            raise UsageError("the run went on without this machine; stretto invite on a member prints a line to join")


def _has_given_way(place: _Place) -> bool:
    """Return whether this machine has left a run before it began, for another one of its invitation."""
    return not (place.folder.load() or place.run).has_begun and bool(place.folder.read_note("successor"))


def _check_training(place: _Place, code: int) -> int:
    """Return the exit code, unless the script is another training than the run has saved."""
    if (outcome := (place.folder.load() or place.run).outcome) is not None and outcome.changed:
        raise OtherTraining(launch_of(place.run), outcome.changed, code)
    return code


def attach(run: Run, display: Display) -> int:
    """Follow this machine's part of a run again, and return the exit code."""
    for index, folder in host_folders(run.name).items():
        if run.hosts[index].machine == socket.gethostname() and (run.outcome is not None or folder.is_running):
            return _follow(folder, -RECENT_BYTES, display)
    raise UsageError(
        f"{run.display_name} is not running on this machine; repeat its stretto join command with --resume"
    )


def _follow(folder: RunFolder, offset: int, display: Display, signals: Sequence[int] = ()) -> int:
    """The run stays open until a terminal has shown its end."""
    with display:
        code = Terminal(folder, offset, display).follow(signals)
    folder.is_open &= folder.is_running
    return code


def _has_finished_unseen(request: Request, former: _Place) -> bool:
    is_same = request.invitation is None and not changed_files(former.run.files)
    return is_same and former.folder.is_open and not is_unfinished(former.run)


def _check_output(launch: Launch, machine: int, runs: tuple[str, ...]) -> None:
    """Refuse a folder that cannot be used, or that another run than these is using."""
    if launch.output:
        check_place(folder_of(launch, machine))
        survey(folder_of(launch, machine), runs)


def _is_done(request: Request, former: Run) -> bool:
    """Return whether this line would begin a finished training again, as in a container that is restarted."""
    if request.invitation is None or request.index != 0 or is_unfinished(former) or changed_files(former.files):
        return False
    before = launch_of(former)
    return (
        is_same_training(before, request.launch)
        if request.chooses_options
        else before.command == request.launch.command
    )


def _has_place(run: Run, place: _Place) -> bool:
    return run.index_of(place.host.identity) == place.index and place.index not in run.removed


def _claim_former_place(request: Request, claims: ExitStack) -> _Place | None:
    """Return the latest place of this command in this working folder that no other terminal has."""
    places = list(_former_places(request))
    for at, place in enumerate(places):
        if claims.enter_context(place.folder.lock("terminal")) is not None:
            if request.resumes:
                earlier = [one.run for one in places[at + 1 :] if one.folder.has_saved_state]
                _check_resumed([place.run, *earlier], request.launch.command)
            return place
    return None


def _check_resumed(runs: Sequence[Run], command: tuple[str, ...]) -> None:
    """Refuse to resume the first of these runs if the user seems to mean another one."""
    check_unambiguous(runs, command)
    continued = {name for run in runs for name in run.job.resumes}
    last = (run for run in runs if run.job.command == command and run.name not in continued and is_unfinished(run))
    check_own_variables({run.display_name: launch_of(run) for run in last})


def _former_places(request: Request) -> Iterator[_Place]:
    for run in known_runs():
        folders = host_folders(run.name) if run.is_invited and run.is_called(request.run_name) else {}
        for index, folder in sorted(folders.items(), reverse=True):
            if (own := folder.load()) is None or not _is_meant(place := _Place(own, index), request):
                continue
            is_renamed = len(folders) == 1 and not folder.is_running  # (as a container with a lasting disk)
            if place.host.machine == socket.gethostname() or is_renamed:
                yield place


def _is_meant(place: _Place, request: Request) -> bool:
    if place.host.identity != place.folder.read_note("identity") or place.host.folder != os.getcwd():
        return False
    if request.invitation is not None:
        return place.run.invitation == request.invitation.secret and request.index in (None, place.index)
    if request.resumes:
        return place.has_saved_state
    return place.index == 0 and is_same_training(launch_of(place.run), request.launch)


def _choose(request: Request, former: _Place | None, claims: ExitStack) -> _Place:
    place = _choose_alone(request, former) if request.is_alone else _choose_place(request, former)
    return place or _continue_or_begin(request, former, claims)


def _choose_alone(request: Request, former: _Place | None) -> _Place | None:
    """Machines that were added may have trained on, so such a run has the rules of several machines."""
    if former is not None and former.run.size > 1 and _can_return(request, former):
        return _choose_place(request, former)
    if not request.resumes or (place := _choose_place(request, former)) is None:
        return None
    returns = former is not None and former.run.name == place.run.name
    alone.check_not_running(place.run.name if returns else place.run.job.resumes[0], request.launch)
    return _Place(replace(place.run, launcher_files=checksums_of_command(request.launch.command)), place.index)


def _continue_or_begin(request: Request, former: _Place | None, claims: ExitStack) -> _Place:
    """Return the first place of a new run, which continues an interrupted one if there is any."""
    for _ in range(_CLAIMS):
        claims.close()
        found, launch = alone.find_interrupted(request.launch)
        if found is None:
            return _keep_invitation(request, _begin(request, launch), former)
        if (successor := _succeed(request, found, launch, claims)) is not None:
            return _keep_invitation(request, successor, former)
        say(f"another job wants {found.display_name} too, so this one looks again")
        time.sleep(random.uniform(0.5, 3))
    raise UsageError("another job holds the interrupted run of this command; end that job, and repeat the command")


def _keep_invitation(request: Request, place: _Place, former: _Place | None) -> _Place:
    """The machines that have come for a run which was another training wait with its invitation."""
    if request.invitation or former is None or launch_of(former.run).options.seed not in request.launch.rejected:
        return place
    run = replace(place.run, invitation=former.run.invitation, supersedes=former.run.supersedes | {former.run.name})
    return _Place(run, place.index)


def _succeed(request: Request, former: Former, launch: Launch, claims: ExitStack) -> _Place | None:
    """Return a run that continues this one, unless another job is quicker."""
    folder = RunFolder(former.name, 0)
    if folder.path.exists() and claims.enter_context(folder.lock("terminal")) is None:
        return None
    resumed = former.known if former.known is not None and former.known.is_invited else None
    run = _begin(request, continuing(former.name, former.launch, launch), resumed).run
    run = replace(run, files=former.files)
    if not alone.claim(run):
        return None
    alone.close(former)
    return _Place(run, 0)


def _can_return(request: Request, former: _Place) -> bool:
    return (
        former.run.outcome is None
        and _has_place(former.run, former)
        and not former.folder.read_note("successor")
        and (request.resumes or not former.folder.was_ended)
    )


def _needs_successor(request: Request, former: _Place) -> bool:
    """A run has one division. So ``--resume`` with another one continues it as a new run, if no machine trains it."""
    if not (request.resumes and request.chooses_options and changes_division(launch_of(former.run), request.launch)):
        return False
    return not former.folder.is_running and _find_run(current_invitation(former.run), waits=False) is None


def _choose_place(request: Request, former: _Place | None) -> _Place | None:
    """Return None if this is the first machine, and has no run to return to, and none that it is told to resume."""
    can_return = former is not None and _can_return(request, former) and not _needs_successor(request, former)
    if request.invitation is not None:
        answer = _find_run(request.invitation, waits=not can_return and request.index != 0)
        if answer is not None and former is not None and can_return and _prevails(request, former.run, answer[1].run):
            routes = former.run.routes | {answer[1].sender: answer[0]}
            return _return_to(request, _Place(replace(former.run, routes=routes), former.index))
        if answer is not None:
            return _enter(request, former, *answer)
    if former is not None and request.resumes and (later := unfinished.find_later_start(former.run, request.launch)):
        return _begin(request, resuming_from_bucket(request.launch, later), former.run)
    if former is not None and request.resumes and not request.run_name and request.chooses_options:
        unfinished.check_resumed(former.run, request.launch)
    if former is not None and can_return:
        if not request.resumes:
            check_unchanged(former.run, request.launch.command)
        return _return_to(request, former)
    if request.resumes and (former is None or not former.has_saved_state):
        if request.launch.bucket:
            return _begin(request, resuming_from_bucket(request.launch, request.run_name))
        unfinished.check_none_left(request.launch)
        named = request.run_name and f" named {request.run_name!r}"
        raise UsageError(
            f"--resume: this machine has no saved run{named} for this working folder; name its bucket with "
            "--backup, or leave the option out"
        )
    if former is not None and request.resumes:
        return _begin(request, resuming(former.run, request.launch), former.run)
    return None


def _prevails(request: Request, interrupted: Run, found: Run) -> bool:
    """Return whether this machine keeps its run, although its invitation leads to a new one."""
    is_unchanged = interrupted.job.command == request.launch.command and not changed_files(interrupted.files)
    return gives_way(found, interrupted) and (request.resumes or is_unchanged)


def _find_run(invitation: Invitation, *, waits: bool) -> tuple[str, Admission] | None:
    """Return the address and the answer of a host of the run."""
    begun = time.monotonic()
    notice_at = begun + 2
    while True:
        errors: list[Exception] = []
        for address in invitation.addresses.split(","):
            try:
                if (answer := peers.apply(address, invitation.secret, Application())).run.outcome is None:
                    return address, answer
                errors.append(NetworkError(f"{address}: its run is over"))
            except NetworkError as e:
                errors.append(e)
        if not waits:
            return None
        if refusal := next((error for error in errors if isinstance(error, Refused)), None):
            raise refusal
        problem = f"no machine of the run answers ({'; '.join(map(str, errors))})"
        advice = "Start the first machine and open its port, or get a current line with stretto invite on a member"
        if time.monotonic() - begun > _PATIENCE_SECONDS:
            raise NetworkError(f"{problem}. {advice}")
        if time.monotonic() > notice_at:
            say(f"{problem}; still trying. {advice}")
            notice_at += _NOTICE_SECONDS
        time.sleep(0.5)


def _begin(request: Request, launch: Launch, resumed: Run | None = None) -> _Place:
    launch = replace(launch, is_home=True)
    _check_output(launch, 0, launch.resumes)
    job = make_job(launch, request.options)
    given = request.invitation
    host = _first_host(request)
    secret = given.secret if given else resumed.invitation if resumed else _choose_secret(host, launch)
    run = Run(
        name=new_name(job),
        secret=new_secret(),
        invitation=secret,
        supersedes=frozenset(
            one.name for one in known_runs() if one.invitation == secret and 0 in host_folders(one.name)
        ),
        ssh="",
        job=job,
        files=resumed.files if resumed else checksums_of_command(job.command),
        hosts=(host, *map(vacant_place, range(1, launch.machines))),
        attempt=Attempt(first=NOT_BEGUN, founders=(), size=0, restarts=RestartPolicy(launch.restarts)),
    )
    return _Place(run, 0)


def _first_host(request: Request) -> Host:
    named = tuple(request.invitation.addresses.split(",")) if request.invitation else ()
    usual = None if request.is_alone and not request.outer else DEFAULT_PORT
    port = request.port or (addresses.split(named[0])[1] if named else usual)
    return replace(_this_host(port, request.outer or named), is_hub=True)


def _take_offer(request: Request, offer: Run) -> _Place:
    """Return the place of a first machine that has lost its disk, in the run that the others have brought back."""
    _check_fits(request, offer)
    run = _with_own_job(take_first_place(offer, _first_host(request)), request, is_home=True)
    _check_output(launch_of(run), 0, (run.name, *run.job.resumes))
    return _Place(replace(run, files=checksums_of_command(run.job.command)), 0)


def _check_fits(request: Request, run: Run) -> None:
    if not run.is_called(request.run_name):
        raise UsageError(
            f"--resume-from: the machines of this invitation train {run.display_name}; stop that run first"
        )
    if request.chooses_options:
        check_options(run, request.launch)
    if request.launch.output and not launch_of(run).output:
        raise UsageError("--output: the first machine has named no output folder; leave the option out here")


def _choose_secret(first: Host, launch: Launch) -> str:
    """The variable may be left from an earlier run, so it counts only if it names the given address and machines."""
    with suppress(UsageError):
        made = read_invitation(os.environ.get(VARIABLE, ""))
        if first.given_address and (made.addresses, made.machines) == (",".join(first.candidates), launch.machines):
            return made.secret
    return new_secret()


def _enter(request: Request, former: _Place | None, address: str, answer: Admission) -> _Place:
    run = answer.run
    index = request.index
    route = {answer.sender: address}
    _check_fits(request, run)
    if former is not None and former.run.name == run.name and _has_place(run, former):
        own = replace(former.run.merge(run), routes=former.run.routes | route, outcome=None)
        return _return_to(request, _Place(own, former.index))
    if former is not None and former.run.name in launch_of(run).resumes and former.index in run.vacant:
        index = former.index
    launch = launch_of(_with_own_job(run, request, is_home=False))
    _check_output(launch, min(run.vacant, default=0) if index is None else index, (run.name, *launch.resumes))
    is_local = addresses.is_loopback(addresses.split(address)[0])
    host = _this_host(request.port, request.outer or ("127.0.0.1",) * is_local)
    answer = _apply_for_place(address, run.invitation, host, index)
    if (index := answer.run.index_of(host.identity)) is None:
        raise UsageError(answer.refusal)
    is_home = former is not None and former.run.name == run.name and launch_of(former.run).is_home
    run = _with_own_job(answer.run, request, is_home=is_home or request.index == 0, follows_resume=True)
    say(f"this machine has joined {run.display_name}")
    if former is not None and former.folder.has_saved_state and former.run.name not in (run.name, *run.job.resumes):
        say(f"that run does not continue {former.run.display_name}, whose weights stretto weights can still write here")
    return _Place(replace(run, files=checksums_of_command(run.job.command), routes=route), index)


def _apply_for_place(address: str, secret: str, host: Host, index: int | None) -> Admission:
    """A replacement may be here before the others have missed its predecessor, so a refusal is not final at once."""
    deadline = time.monotonic() + peers.LOST_SECONDS + _RELAY_SECONDS
    while True:
        answer = peers.apply(address, secret, Application(host, index))
        if not answer.refusal or answer.run.outcome is not None or time.monotonic() > deadline:
            return answer
        time.sleep(0.5)


def _return_to(request: Request, former: _Place) -> _Place:
    before = former.host
    launch = launch_of(former.run)
    if request.chooses_options:
        check_options(former.run, request.launch)
    if former.folder.is_running and former.folder.read_note("relays"):
        former.folder.signal_supervisor(signal.SIGKILL)
    now = _this_host(request.port or before.port, request.outer or tuple(before.given_address.split()))
    revision = before.revision[0], before.revision[1] + 1
    host = replace(now, name=before.name, identity=before.identity, is_hub=before.is_hub, revision=revision)
    hint = "" if request.invitation or request.resumes else ". To start anew, press Ctrl-C and repeat the command"
    name = former.run.display_name
    say(f"this machine returns to {name}{hint}" if former.run.size > 1 else f"{name} continues on this machine{hint}")
    mention_other_command(former.run, request.launch.command)
    run = _with_own_job(former.run.with_host(former.index, host), request, is_home=launch.is_home)
    _check_output(launch_of(run), former.index, (run.name, *launch.resumes))
    return _Place(run, former.index)


def _with_own_job(run: Run, request: Request, *, is_home: bool, follows_resume: bool = False) -> Run:
    """Return the run with the command of this machine, and with what the first machine has chosen for all."""
    chosen = launch_of(run)
    own = request.launch
    own = replace(own, options=chosen.options, machines=chosen.machines, resumes=chosen.resumes, is_home=is_home)
    own = replace(own, backup=chosen.backup, backup_limit=chosen.backup_limit, former_buckets=chosen.former_buckets)
    accepts_changes = own.accepts_changes or (follows_resume and chosen.accepts_changes)
    own = replace(own, variables=chosen.variables, accepts_changes=accepts_changes)
    own = replace(own, output=chosen.output and (own.output or chosen.output))
    options = LaunchOptions(restarts=own.restarts, min_agents=request.options.min_agents or run.job.options.min_agents)
    return replace(run, job=make_job(own, options))


def _this_host(port: int | None, outer: tuple[str, ...]) -> Host:
    port = _wait_for_port(port) if port else draw_port(PORTS)
    ips = addresses.reachable_addresses()
    own = [ip for ip in ips if not addresses.is_loopback(ip)] or ips
    return Host(
        name=socket.gethostname(),
        machine=socket.gethostname(),
        agents=1,
        python=sys.executable,
        folder=os.getcwd(),
        port=port,
        given_address=" ".join(outer),
        candidates=tuple(with_port(address, port) for address in outer or own),
        identity=secrets.token_hex(8),
    )


def _wait_for_port(wanted: int) -> int:
    deadline = time.monotonic() + _PORT_SECONDS
    while time.monotonic() < deadline:
        with suppress(UsageError), listen_tcp(port=wanted):
            return wanted
        time.sleep(0.1)
    raise UsageError(f"port {wanted} is in use; stretto status shows whether a run has it. Choose another with --port")


def _run(place: _Place, claims: ExitStack, display: Display, request: Request) -> int:
    run = place.run
    folder = place.folder
    remove_old_runs(but=(run.name, *run.job.resumes))
    folder.create()
    claims.enter_context(folder.lock("terminal"))
    offset = folder.read("output.log", -1)[1]
    folder.is_open = True
    with ExitStack() as collecting:
        with folder.lock(waits=True) as lock:
            assert lock is not None
            if run.has_begun and folder.read_note("identity") != place.host.identity:
                folder.arrive_late(run)
            folder.write_note("identity", place.host.identity, lasts=True)
            folder.save(run)
            # A signal that ended only this process would leave the supervisor to train on, and never to save.
            signals = collecting.enter_context(collect_signals(*SIGNALS))
            claims.callback(folder.start_supervisor(lock).poll)
        with suppress(BrokenPipeError):  # (the same signal may have ended a reader such as tee)
            _announce(place, claims, display, request)
        return _follow(folder, offset, display, signals)


def _announce(place: _Place, claims: ExitStack, display: Display, request: Request) -> None:
    """Tell the user, and the bucket of a lone machine, that the run begins or continues."""
    run = place.run
    plan = describe_plan(launch_of(run), is_attached=True)
    verb = "continues" if run.has_begun or run.job.resumes else "begins"
    if place.index == 0 and launch_of(run).machines == 1:
        # The machine process takes a while to start. It is the one that warns of a failing bucket.
        claims.callback(Presence(launch_of(run), place.folder, alone.LAUNCHER, lambda _: None).close)
        line = f"{run.display_name} {verb} on this machine; {plan}"
        is_told = run.has_begun or (run.job.resumes and not request.resumes)  # (by the search for a run to continue)
        display.say(Detail(line) if is_told else line)
    elif place.index == 0 and request.invitation:  # (the user has the secret, and a scheduler may keep this output)
        say(f"{plan}. This is the first machine of {run.display_name}; stretto invite prints the line for the others")
    elif place.index == 0:
        others = "the other machine" if run.size == 2 else f"each of the other {run.size - 1} machines"
        use = (
            "Other machines return or join with this secret line"
            if run.has_begun
            else f"{run.display_name} {verb} when this secret line runs on {others}"
        )
        say(f"{plan}. {use}:")
        print_line(f"\n    {invitation_line(run)}\n", False)
