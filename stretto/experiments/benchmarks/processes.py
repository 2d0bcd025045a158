"""The processes of a benchmark, which are forked from the launcher or started by ``mpirun``.

All processes share a piece of the launcher's memory with a barrier and a row of numbers for each process, by which they
exchange measured times without using any of the compared libraries. The first process writes the results to a pipe as
JSON lines. The processes join runs as agents, through coordinators in the launcher. If the launcher ends for whatever
reason, the kernel kills the processes.

On an emulated network each process has its own host, and the coordinators run on the first one.
"""

from __future__ import annotations

import contextlib
import importlib.util
import math
import os
import secrets
import select
import shutil
import signal
import socket
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final, NoReturn

import msgspec
import numpy as np
import torch

from stretto.agent.agent import Agent
from stretto.agent.connect import connect
from stretto.communicator import Communicator
from stretto.communicator.fork import fork
from stretto.communicator.session import world_of
from stretto.core.decoding import decode_json
from stretto.core.linux import end_with_parent, has_exited
from stretto.errors import ScriptFailed
from stretto.lab import Laboratory
from stretto.launch.environment import ProcessIdentity
from stretto.membership import Coordinator
from stretto.transport.addresses import split
from stretto.transport.shared_memory import Barrier, SharedMemory

MAX_VALUES: Final = 16
"""Greatest number of values in one :meth:`BenchmarkGroup.gather`."""
_CONFIG_VARIABLE: Final = "STRETTO_BENCH_SEAT"
_FIRST_PORT: Final = 29600
"""Ports of the coordinators on an emulated host: this one and the following."""
_POLL_MILLISECONDS: Final = 100
"""How often the parent looks for processes that have ended. More often would disturb the measurement."""


class GroupConfig(msgspec.Struct, frozen=True, kw_only=True):
    """What each process needs to know.

    Attributes:
        size: number of processes.
        pid, fd: the launcher's process and the descriptor of its shared memory.
        secret, coordinators: for joining as agents; the addresses of the coordinators by the name of the run.
        interface: the network interface of the agents, if they need to know it.
        work: the function to run, as ``module:name``.
        options: its second argument.
    """

    size: int
    pid: int
    fd: int
    secret: str
    coordinators: dict[str, str]
    interface: str | None
    work: str
    options: dict[str, Any]


class BenchmarkGroup:
    """One process of a benchmark, which knows the others."""

    def __init__(self, config: GroupConfig, rank: int, out: int) -> None:
        self.rank, self.size = rank, config.size
        self._config, self._out = config, out
        self._arena = SharedMemory.open(config.pid, config.fd, SharedMemory.round_to_pages(_nbytes(config.size)))
        words = Barrier.num_words(config.size)
        self._barrier = Barrier(self._arena.bytes[: words * 8].numpy().view(np.int64), rank, lambda: None)
        start = _rows_at(config.size)
        rows = self._arena.bytes[start : start + 2 * config.size * MAX_VALUES * 8].numpy().view(np.float64)
        self._rows = rows.reshape(2, config.size, MAX_VALUES)
        self._number = self._gathered = 0

    def barrier(self) -> None:
        self._number += 1
        self._barrier.arrive(self._number)
        self._barrier.wait(self._number)

    def gather(self, values: Sequence[float]) -> list[list[float]]:
        """Returns the values of all processes, by rank. All call it, each with at most :data:`MAX_VALUES` numbers."""
        self._gathered += 1
        rows = self._rows[self._gathered % 2]  # others may still read the rows of the previous call
        rows[self.rank, : len(values)] = values
        self.barrier()
        return [[float(x) for x in row[: len(values)]] for row in rows]

    def report(self, result: Any) -> None:
        """Sends a result to the launcher. Only that of the first process is used."""
        if self.rank == 0:
            os.write(self._out, msgspec.json.encode(result) + b"\n")

    def exit_now(self) -> NoReturn:
        """Ends this process at once, without closing connections."""
        os._exit(0)

    def agent(self, name: str, link: str, *, trace: Path | None = None) -> Agent:
        """Joins a run as a user's script does.

        Args:
            name: one of the ``runs`` given to :func:`run_group`.
            trace: file for the event log.
        """
        identity = ProcessIdentity(rank=self.rank, size=self.size, interface=self._config.interface, trace=trace)
        return Agent(connect(identity, link, self._config.coordinators[name], self._config.secret))

    def communicator(self, name: str, link: str) -> Communicator:
        """Joins a run with a communicator only, and measures the network as ``prepare()`` does."""
        identity = ProcessIdentity(rank=self.rank, size=self.size, interface=self._config.interface)
        return join_communicator(identity, link, self._config.coordinators[name], self._config.secret)


def join_communicator(identity: ProcessIdentity, link: str, coordinator: str, secret: str) -> Communicator:
    """Returns the communicator of an agent, after all agents of the run have joined and measured the network."""
    membership = connect(identity, link, coordinator, secret)
    communicator, world = Communicator(membership), world_of(membership.view).agents
    communicator.enter_world(world, world.uids.index(membership.participant.uid))
    communicator.measure_network()
    return communicator


type Work = Callable[[BenchmarkGroup, dict[str, Any]], None]


def run_group(
    size: int,
    work: Work,
    options: Mapping[str, Any],
    *,
    runs: Sequence[str] = (),
    mpi: bool = False,
    lab: Laboratory | None = None,
    limit: float | None = None,
) -> Generator[Any]:
    """Runs ``work(group, options)`` in ``size`` processes; yields the results that the first one reports.

    Args:
        runs: names of runs that the processes will join as agents; each gets a coordinator.
        mpi: start the processes with ``mpirun``, so that they can use MPI.
        lab: run each process on its own host of this emulated network.
        limit: end the processes after this many seconds. This is no error.

    Raises:
        ScriptFailed: a process failed; its error has been printed to standard error.
    """
    secret = secrets.token_hex(16)
    arena = SharedMemory.create(_nbytes(size))
    with contextlib.ExitStack() as stack:
        stack.callback(arena.close)
        coordinators = {} if lab else {name: Coordinator(size, secret, "127.0.0.1") for name in runs}
        addresses = {name: coordinator.address for name, coordinator in coordinators.items()}
        if lab is not None:
            addresses = {name: f"{lab.address(0)}:{_FIRST_PORT + number}" for number, name in enumerate(runs)}
            stack.callback(_end, [_start_coordinators(lab, size, secret, list(addresses.values()))])
        config = GroupConfig(
            size=size,
            pid=os.getpid(),
            fd=arena.fd,
            secret=secret,
            coordinators=addresses,
            interface=None if lab else "lo",
            work=f"{work.__module__}:{work.__qualname__}",
            options=dict(options),
        )
        out, processes = _by_mpi(config) if mpi else _by_fork(config, work, lab)
        stack.callback(_end, processes)
        stack.callback(os.close, out)
        for coordinator in coordinators.values():
            stack.enter_context(coordinator)
        yield from _lines(out, processes, math.inf if limit is None else time.monotonic() + limit)


def free_port() -> int:
    """Returns a port of the loopback interface that is free now."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port: int = probe.getsockname()[1]
        return port


def find_open_mpi() -> str | None:
    """Returns Open MPI's ``mpirun``, preferably that of this Python's environment. MPICH has one with other options."""
    for folder in (os.path.dirname(sys.executable), *os.get_exec_path()):
        if found := shutil.which("mpirun", path=folder):
            version = subprocess.run([found, "--version"], stdin=subprocess.DEVNULL, capture_output=True, check=False)
            if b"Open MPI" in version.stdout:
                return found
    return None


@cache
def why_no_mpi() -> str | None:
    """Returns None if Open MPI can be measured, and otherwise what is missing."""
    if find_open_mpi() is None:
        return "its mpirun was not installed"
    if importlib.util.find_spec("mpi4py") is None:
        return "mpi4py was not installed"
    return None


class _Process:
    """A child process. Calling the object waits for its end and returns the exit code."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.code: int | None = None

    def __call__(self) -> int:
        if self.code is None:
            self.code = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        return self.code

    def end(self, number: signal.Signals) -> None:
        if self.code is None:
            os.kill(self.pid, number)


def _start_coordinators(lab: Laboratory, size: int, secret: str, addresses: Sequence[str]) -> _Process:
    """Runs coordinators on the first emulated host. They listen when this function returns."""
    out, into = os.pipe()

    def child() -> NoReturn:
        try:
            end_with_parent()
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            lab.enter(0)
            with contextlib.ExitStack() as stack:
                for address in addresses:
                    stack.enter_context(Coordinator(size, secret, "", split(address)[1]))
                os.write(into, b".")
                while True:
                    signal.pause()
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)

    process = _Process(fork(child))
    os.close(into)
    with open(out, "rb") as ready:
        if not ready.read(1):
            process()
            raise ScriptFailed("the coordinators of the benchmark did not start; see the error above")
    return process


def _by_fork(config: GroupConfig, work: Work, lab: Laboratory | None) -> tuple[int, list[_Process]]:
    out, into = os.pipe()
    torch.set_num_threads(1)
    launcher = os.getpid()
    processes: list[_Process] = []
    for rank in range(config.size):

        def child(rank: int = rank) -> NoReturn:
            os.close(out)
            if lab is not None:
                lab.enter(rank)
            _run_process(config, rank, into, work, launcher)

        processes.append(_Process(fork(child)))
    os.close(into)
    return out, processes


def _by_mpi(config: GroupConfig) -> tuple[int, list[_Process]]:
    mpirun = find_open_mpi()
    assert mpirun is not None  # callers ask why_no_mpi() first
    environ = os.environ | {
        _CONFIG_VARIABLE: msgspec.json.encode(config).decode(),
        "OMPI_ALLOW_RUN_AS_ROOT": "1",
        "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
        "OMPI_MCA_mpi_warn_on_fork": "0",
    }
    out, into = os.pipe()
    command = [mpirun, "-n", str(config.size), "--oversubscribe", "--bind-to", "none", sys.executable, "-m", __name__]
    process = subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=into,
        env=environ,
        start_new_session=True,
        preexec_fn=end_with_parent,  # noqa: PLW1509  there are no threads yet
    )
    os.close(into)
    process.returncode = 0  # _Process waits for it
    return out, [_Process(process.pid)]


def _run_process(config: GroupConfig, rank: int, out: int, work: Work, parent: int) -> NoReturn:
    """Runs the work of one process, and ends the process."""
    code = 1
    try:
        end_with_parent()
        if os.getppid() != parent:
            os._exit(1)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        torch.set_num_threads(1)
        torch.manual_seed(rank)
        group = BenchmarkGroup(config, rank, out)
        work(group, config.options)
        group.barrier()
        code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stderr.flush()
        os._exit(code)


def _lines(out: int, processes: Sequence[_Process], end: float) -> Iterator[Any]:
    """Yields the reported results until all processes have ended, or until the time ``end``.

    Raises:
        ScriptFailed: a process failed.
    """
    poll = select.poll()
    poll.register(out, select.POLLIN)
    running, rest, is_open = list(processes), b"", True
    while (is_open or running) and time.monotonic() < end:
        if poll.poll(_POLL_MILLISECONDS):
            data = os.read(out, 1 << 16)
            *lines, rest = (rest + data).split(b"\n")
            yield from map(msgspec.json.decode, lines)
            if not data:
                poll.unregister(out)
                is_open = False
        for process in [one for one in running if has_exited(one.pid)]:
            running.remove(process)
            if code := process():
                raise ScriptFailed(f"a process of the benchmark ended with exit code {code}; see its error above")


def _end(processes: Sequence[_Process]) -> None:
    for process in processes:
        process.end(signal.SIGTERM if len(processes) == 1 else signal.SIGKILL)
    for process in processes:
        process()


def _rows_at(size: int) -> int:
    return -(-Barrier.num_words(size) * 8 // 64) * 64


def _nbytes(size: int) -> int:
    return _rows_at(size) + 2 * size * MAX_VALUES * 8


def main() -> None:
    """Runs in each process that ``mpirun`` starts."""
    config = decode_json(os.environ.pop(_CONFIG_VARIABLE), GroupConfig)
    module, _, name = config.work.partition(":")
    work: Work = getattr(importlib.import_module(module), name)
    rank = int(os.environ["OMPI_COMM_WORLD_RANK"])
    _run_process(config, rank, sys.stdout.fileno(), work, os.getppid())


if __name__ == "__main__":
    main()
