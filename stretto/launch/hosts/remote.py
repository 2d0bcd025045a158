"""The program that ssh runs on a host. It answers requests from standard input, so no secret is on a command line.

It ends with its connection. The supervisor that it may have started does not.
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import os
import select
import shutil
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from stretto.core.decoding import decode_json
from stretto.errors import StrettoError, UsageError
from stretto.launch.environment import parse_ports
from stretto.launch.hosts import peers, script_files
from stretto.launch.hosts.programs import program_path, terminal_environment
from stretto.launch.hosts.requests import (
    Answer,
    Check,
    Facts,
    Follow,
    Opened,
    OpenTunnels,
    Probe,
    Problem,
    Reached,
    Request,
    Target,
    Update,
)
from stretto.launch.hosts.run import Job, Message, Outcome, Run, Tunnel
from stretto.launch.hosts.run_folder import RunFolder, host_folders, known_runs, remove_old_runs
from stretto.launch.hosts.ssh import HostError
from stretto.launch.hosts.tunnels import open_tunnel
from stretto.launch.libraries import restart_with_own_libraries
from stretto.transport import addresses
from stretto.transport.handshake import VERSION
from stretto.transport.sockets import draw_port, listen_tcp

PORTS: Final = range(15000, 29000)
"""Below the ports of torchrun, and those that Linux uses for outgoing connections."""
_PROBE_SECONDS: Final = 2.5
_IDLE_SECONDS: Final = 120.0
"""After so long without a request, the machine of the launcher is gone."""
_START_INTERVAL: Final = 10.0
"""Seconds between two starts of a supervisor that ends at once."""


def main() -> None:
    follower = _Follower()
    tunnels: list[subprocess.Popen[bytes]] = []
    while select.select([sys.stdin], [], [], _IDLE_SECONDS)[0] and (line := sys.stdin.buffer.readline()):
        answer: Answer
        try:
            answer = _answer(decode_json(line, Request), follower, tunnels)
        except msgspec.MsgspecError:
            answer = Problem("it has another version of Stretto; install the same one on all machines")
        except (StrettoError, OSError) as e:
            answer = Problem(str(e))
        sys.stdout.buffer.write(b"\n" + msgspec.json.encode(answer) + b"\n")  # (after whatever the shell has printed)
        sys.stdout.buffer.flush()


def _answer(request: Request, follower: _Follower, tunnels: list[subprocess.Popen[bytes]]) -> Answer:
    match request:
        case Follow():
            return follower.follow(request)
        case Check():
            return _check(request)
        case Probe():
            return _probe(request)
        case OpenTunnels():
            return _open_tunnels(request, tunnels)


def version(package: str) -> str:
    """Return the version of a package without importing it; empty if it is not installed."""
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        return importlib.metadata.version(package)
    return ""


def checksums(job: Job) -> dict[str, str] | None:
    """Return the checksums of a job's scripts; None if its script is missing. A command may lack some."""
    found = [script_files.checksums(one) for one in job.scripts()]
    return None if None in found and not job.command else {k: v for files in found for k, v in (files or {}).items()}


def _find_program(job: Job) -> tuple[bool, str]:
    """Return whether this host has the program of a command, and the warning about its shell, if there is one."""
    if not job.command or "{" in job.command[0]:
        return True, ""
    program = os.path.expanduser(job.command[0])
    environ, warning = ({}, "") if os.sep in program else terminal_environment(os.environ)
    return shutil.which(program, path=program_path(job.command, environ)) is not None, warning


def _check(request: Check) -> Facts:
    own = _take_port(request)
    threading.Thread(target=_send_token, args=(own, request.token), daemon=True).start()
    reached_at = os.environ.get("SSH_CONNECTION", "").split()[2:3]
    has_program, shell_warning = _find_program(request.job)
    return Facts(
        stretto=version("stretto"),
        torch=version("torch"),
        machine=socket.gethostname(),
        files=checksums(request.job),
        has_program=has_program,
        shell_warning=shell_warning,
        protocol=VERSION,
        addresses=(*reached_at, *addresses.reachable_addresses()),
        port=own.getsockname()[1],
        running=next((run.name for run, folder in _unfinished_runs(request.job) if folder.is_running), ""),
        earlier_runs=tuple(run for run in known_runs() if _is_earlier_run(run, request.job)),
    )


def _is_earlier_run(run: Run, job: Job) -> bool:
    is_same = bool(job.command) and run.job.command == job.command and not run.is_invited
    return is_same and any(_is_working_folder(run.hosts[index].folder) for index in host_folders(run.name))


def _is_working_folder(folder: str) -> bool:
    return os.path.realpath(os.path.expanduser(folder)) == os.getcwd()


def _take_port(request: Check) -> socket.socket:
    given = request.job.options.ports or (str(request.port) if request.port else "")
    for port in parse_ports(given) if given else [draw_port(PORTS)]:
        with contextlib.suppress(UsageError):
            return listen_tcp(port=port)
    option = request.job.port_option
    raise UsageError(f"it has no free port{f' among {given}' if given else ''}; name another one with {option}")


def _send_token(listener: socket.socket, token: str) -> None:
    while True:
        with contextlib.suppress(OSError), listener.accept()[0] as sock:
            sock.sendall(token.encode())


def _probe(request: Probe) -> Reached:
    with ThreadPoolExecutor(64) as pool:
        results = zip(request.targets, pool.map(partial(_reaches, request.run), request.targets), strict=True)
    return Reached(frozenset(target for target, is_reached in results if is_reached))


def _reaches(run: Run | None, target: Target) -> bool:
    if not target.address:
        return False
    if run is not None and target.supervisor is not None:
        answer = peers.exchange(target.address, Message(run))
        return answer is not None and answer.sender == target.supervisor
    with (
        contextlib.suppress(OSError),
        socket.create_connection(addresses.split(target.address), _PROBE_SECONDS) as sock,
    ):
        return sock.recv(len(target.token)) == target.token.encode()
    return False


def _open_tunnels(request: OpenTunnels, opened: list[subprocess.Popen[bytes]]) -> Opened:
    def attempt(tunnel: Tunnel) -> str:
        try:
            opened.append(open_tunnel(request.ssh, tunnel, request.port))
        except HostError as e:
            return f"{tunnel.login} fails: {e.reason}"
        return ""

    with ThreadPoolExecutor(64) as pool:
        return Opened(tuple(filter(None, pool.map(attempt, request.tunnels))))


def _unfinished_runs(job: Job) -> list[tuple[Run, RunFolder]]:
    """Return the runs of this host and working folder that write the same checkpoints as ``job``."""
    place = job.options.checkpoint
    return [
        (run, folder)
        for run in known_runs()
        if place is not None and run.outcome is None and _is_same_place(run.job.options.checkpoint, place)
        for index, host in enumerate(run.hosts)
        if host.machine == socket.gethostname() and _is_working_folder(host.folder)
        if (folder := RunFolder(run.name, index)).load() is not None
    ]


def _is_same_place(one: str | None, other: str) -> bool:
    """Whether two texts name the same checkpoint directory, as ``runs/1`` and ``./runs/1/`` do."""
    places = [place.removeprefix("file://") for place in (one, other) if place is not None]
    normalized = [place.rstrip("/") if "://" in place else os.path.realpath(place) for place in places]
    return one is not None and normalized[0] == normalized[1]


class _Follower:
    """Stands between a launcher and the supervisor of this host, or its files if none is running."""

    def __init__(self) -> None:
        self._supervisor: subprocess.Popen[bytes] | None = None
        self._start_at = 0.0

    def follow(self, request: Follow) -> Update:
        run = request.message.run
        folder = RunFolder(run.name, request.index)
        if folder.load() is None:
            if not request.creates:
                raise UsageError(f"it has no files of the run {run.name}")
            _make_room(run)
            if request.is_late:
                folder.arrive_late(run)
            folder.save(run)
        if self._supervisor is not None:
            self._supervisor.poll()
        message, is_running = self._pass_on(request, folder)
        lines, offset, is_last = folder.read(request.stream, request.offset) if request.stream else ([], 0, True)
        bar = folder.read_note("bar") if is_running and request.stream == "output.log" else ""
        return Update(message, is_running, lines, offset, is_last, not is_running and folder.has_left, bar)

    def _pass_on(self, request: Follow, folder: RunFolder) -> tuple[Message, bool]:
        run = request.message.run
        with folder.lock() as lock:
            if lock is not None:
                saved = folder.load() or run
                if (run := saved.merge(run)) != saved:
                    folder.save(run)
                is_wanted = request.index not in run.removed and (request.recalls or not folder.has_left)
                starts = request.starts and is_wanted and run.outcome is None and time.monotonic() >= self._start_at
                if starts:
                    self._start(run, request.index, folder, lock)
                return Message(run), starts
        return peers.exchange(run.address_of(request.index, request.index), request.message) or Message(run), True

    def _start(self, run: Run, index: int, folder: RunFolder, lock: int) -> None:
        _check_port(run.hosts[index].port)
        self._start_at = time.monotonic() + _START_INTERVAL
        if folder.count_starts():
            folder.write_line("quiet-err", f"stretto: the supervisor of {run.hosts[index].name} is started again")
        self._supervisor = folder.start_supervisor(lock)


def _check_port(port: int) -> None:
    """The other hosts know only this port, so a supervisor cannot start while another program has it."""
    try:
        listen_tcp(port=port).close()
    except UsageError:
        raise UsageError(f"another program has port {port}, which its supervisor needs; end that program") from None


def _make_room(new: Run) -> None:
    """End the runs that a power cut has interrupted and ``new`` continues, so that nobody starts them again."""
    outcome = Outcome(kind="stopped", exit_code=143, wall=time.time(), reason="a later start continues it")
    for run, folder in _unfinished_runs(new.job):
        with folder.lock() as lock:
            if lock is not None and run.name != new.name:
                folder.save(replace(run, outcome=outcome))
    remove_old_runs(but=new.job.resumes)


if __name__ == "__main__":
    restart_with_own_libraries()
    main()
