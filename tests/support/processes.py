"""Runs real agents in tests: forked processes with the real rendezvous, communicator and transport.

    agents(4, train, steps, link="shm")     # calls train(agent, steps) in each; returns their results by rank

    with running(4, train, folder=tmp_path) as run:     # calls train(agent, starts): agents may die and be restarted
        run.processes[2].wait("commit", round=9)
        run.processes[2].signal(signal.SIGKILL)
        run.start(2)
        results = run.results()

No process outlives its call. Each agent leads a process group, to which its communicator belongs too. Processes that
still run at the deadline print their stacks, are killed, and are named in the failure.
"""

from __future__ import annotations

import faulthandler
import gc
import os
import select
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import Any, NoReturn

import msgspec
import psutil
import pytest
import torch

from stretto import errors
from stretto.agent.join import join
from stretto.communicator.fork import fork
from stretto.communicator.session import exchange_runner
from stretto.core import Link, Network
from stretto.core.event_log import read_events
from stretto.errors import PeerLost
from stretto.membership import Coordinator
from support import openssl

SECRET = "a secret of the tests"
DEADLINE = 100.0
"""Seconds after which an agent that has not ended is considered hung, even on a busy machine."""
NETWORK = Network(delay=2.0**-13, rate=2.0**30)
"""What agents find when they measure the network: always the same, so that ``auto`` chooses the same topology."""
_SHOW = signal.SIGRTMIN
"""Signal that makes a process print its stack; a communicator ignores the signals that scripts use."""


@dataclass(frozen=True, slots=True)
class Died:
    """An agent that ended without a result, by this signal or with this exit code."""

    signal: int = 0
    code: int = 0


@dataclass(slots=True)
class _Child:
    rank: int
    pid: int
    pipe: int
    raw: bytearray = field(default_factory=bytearray)
    status: int | None = None


def agents(
    size: int,
    function: Callable[..., Any],
    *args: Any,
    link: str = "tcp",
    deadline: float = DEADLINE,
    keep_errors: bool = False,
    environ: Mapping[str, str] | None = None,
    min_agents: int | None = None,
) -> list[Any]:
    """Call ``function(agent, *args)`` in ``size`` processes; return the results (of msgpack's types) by rank.

    The first error by rank is raised, preferably one that is not the consequence of another agent's. With
    ``keep_errors`` errors, and :class:`Died`, are returned instead. An agent that does not end within ``deadline``
    seconds fails the test. If all agents fail, the last ones wait for a majority that will not come, unless
    ``min_agents`` are enough.
    """
    warm_up()
    coordinator = Coordinator(size, SECRET, "127.0.0.1", min_agents=min_agents)
    children: list[_Child] = []
    try:
        for rank in range(size):
            env = identity(coordinator.address, rank, size) | {"STRETTO_LINK": link} | dict(environ or {})
            children.append(_fork(rank, env, function, args))
        coordinator.start()
        hung = _collect(children, time.monotonic() + deadline)
    finally:
        _kill(children)
        coordinator.close()
    if hung:
        pytest.fail(f"agents {hung} did not end within {deadline:g} s (link {link}); their stacks are in stderr")
    results = [_result(child) for child in children]
    failed = [r for r in results if isinstance(r, BaseException | Died)]
    if failed and not keep_errors:
        first = min(failed, key=lambda r: isinstance(r, PeerLost))
        if isinstance(first, BaseException):
            first.add_note(f"by rank: {results}")
        raise first if isinstance(first, BaseException) else AssertionError(f"agents ended without a word: {results}")
    return results


@contextmanager
def check_no_child_left() -> Iterator[None]:
    """Check that processes started within have ended and were reaped."""
    before = {child.pid for child in psutil.Process().children()}
    yield
    assert {child.pid for child in psutil.Process().children()} <= before


class AgentProcess:
    """One process of an agent in a :class:`Run`, observed through its event log."""

    def __init__(self, child: _Child, trace: Path) -> None:
        self.child, self.trace = child, trace
        self._events: list[dict[str, Any]] = []
        self._bytes_read = 0

    def events(self, name: str) -> list[dict[str, Any]]:
        """Return all events with this name so far. Tests call this often, so each line is read once."""
        if self.trace.exists():
            with self.trace.open("rb") as file:
                file.seek(self._bytes_read)
                lines, _, _ = file.read().rpartition(b"\n")
            self._bytes_read += len(lines) + bool(lines)
            self._events += [msgspec.json.decode(line) for line in lines.splitlines()]
        return [event for event in self._events if event["event"] == name]

    def wait(self, name: str, after: int = 0, **fields: Any) -> dict[str, Any]:
        """Return the first event with this name and these fields; fail the test at the deadline.

        ``after``: this many first events with this name do not count.
        """
        deadline_at = time.monotonic() + DEADLINE
        while time.monotonic() < deadline_at:
            for event in self.events(name)[after:]:
                if fields.items() <= event.items():
                    return event
            time.sleep(0.005)
        _show_stacks([self.child])
        pytest.fail(f"agent {self.child.rank} reported no {name} {fields} in {DEADLINE:g} s; {self._describe_events()}")

    def _describe_events(self) -> str:
        return (
            f"it reported {[e['event'] for e in read_events(self.trace)]}"
            if self.trace.exists()
            else "it reported nothing"
        )

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the agent and its communicator."""
        os.killpg(self.child.pid, number)


class Run:
    """The agents of one run; ``processes`` are in the order of their starts."""

    def __init__(
        self, size: int, function: Callable[..., Any], args: Sequence[Any], folder: Path, env: Mapping[str, str]
    ) -> None:
        self.processes: list[AgentProcess] = []
        self._size, self._function, self._args, self._folder, self._env = size, function, args, folder, env
        reading, writing = os.pipe()
        self._coordinator_log = folder / "coordinator.txt"
        self.coordinator = _fork_coordinator(
            size, writing, int(env.get("STRETTO_MIN_AGENTS", 0)) or None, self._coordinator_log
        )
        os.close(writing)
        self._address = os.read(reading, 100).decode()
        os.close(reading)
        assert self._address, "the coordinator did not begin"

    def start(self, label: int) -> AgentProcess:
        """Start agent ``label``, or restart it."""
        number = len(self.processes)
        trace = self._folder / f"{number}.jsonl"
        log = {"STRETTO_TRACE": str(trace), "STRETTO_TRACE_ROUNDS": "1"}
        env = identity(self._address, label, self._size) | log | dict(self._env)
        life = sum(other.child.rank == label for other in self.processes)
        self.processes.append(AgentProcess(_fork(label, env, self._function, (life, *self._args)), trace))
        return self.processes[-1]

    def wait_for_coordinator_message(self, words: str) -> str:
        """Return the first message of the coordinator that contains ``words``."""
        deadline_at = time.monotonic() + DEADLINE
        while time.monotonic() < deadline_at:
            for line in self._coordinator_log.read_text().splitlines() if self._coordinator_log.exists() else ():
                if words in line:
                    return line
            time.sleep(0.005)
        pytest.fail(f"the coordinator did not print {words!r} in {DEADLINE:g} s")

    def kill_coordinator(self) -> None:
        """Kill the coordinator; later calls do nothing."""
        if self.coordinator:
            os.kill(self.coordinator, signal.SIGKILL)
            os.waitpid(self.coordinator, 0)
            self.coordinator = 0

    def results(self, deadline: float = DEADLINE) -> list[Any]:
        """Wait until all processes have ended, and return their results; errors and :class:`Died` are results too."""
        children = [life.child for life in self.processes]
        hung = _collect(children, time.monotonic() + deadline)
        if hung:
            ended = {number: _result(child) for number, child in enumerate(children) if child.status is not None}
            pytest.fail(
                f"agents {hung} did not end within {deadline:g} s; their stacks are in stderr; processes that ended: "
                f"{ended}"
            )
        return [_result(child) for child in children]

    def close(self) -> None:
        _kill([life.child for life in self.processes])
        self.kill_coordinator()


@contextmanager
def running(
    size: int,
    function: Callable[..., Any],
    *args: Any,
    folder: Path,
    link: str = "tcp",
    environ: Mapping[str, str] | None = None,
) -> Iterator[Run]:
    """Start ``size`` agents that call ``function(agent, starts, *args)``; ``starts`` counts earlier starts."""
    warm_up()
    run = Run(size, function, args, folder, {"STRETTO_LINK": link, **(environ or {})})
    try:
        for label in range(size):
            run.start(label)
        yield run
    finally:
        run.close()


def _fork_coordinator(size: int, address_pipe: int, min_agents: int | None, words: Path) -> int:
    """Start a coordinator in a process of its own, which writes its address to ``address_pipe``; return its pid."""
    test = os.getpid()

    def run_coordinator() -> NoReturn:
        try:
            os.setpgid(0, 0)
            signal.signal(signal.SIGINT, signal.default_int_handler)
            gc.freeze()
            say = partial(print, file=words.open("w"), flush=True)
            with Coordinator(
                size, SECRET, "127.0.0.1", log=lambda one: say(str(one)), min_agents=min_agents
            ) as coordinator:
                os.write(address_pipe, coordinator.address.encode())
                while os.getppid() == test:  # (if the tests are killed, nobody kills this process)
                    time.sleep(0.5)
        finally:
            os._exit(1)

    return fork(run_coordinator)


def identity(address: str, label: int, size: int) -> dict[str, str]:
    """Return the environment variables that a launcher would set for an agent."""
    return {
        "STRETTO_COORDINATOR": address,
        "STRETTO_RANK": str(label),
        "STRETTO_SIZE": str(size),
        "STRETTO_SECRET": SECRET,
    }


@cache
def warm_up() -> None:
    """Do once here what takes long, rather than in every agent.

    PyTorch imports its compiler at the first optimizer step, and Python a module at the first name of a host.
    """
    torch.set_num_threads(1)
    torch.optim.SGD([torch.zeros(1, requires_grad=True)], 0.1).step()
    "localhost".encode("idna")
    openssl.load_algorithms()


def _fork(rank: int, env: Mapping[str, str], function: Callable[..., Any], args: Sequence[Any]) -> _Child:
    reading, writing = os.pipe()
    pid = fork(lambda: _run_agent(env, writing, function, args), prepare=lambda: os.setpgid(0, 0))
    os.close(writing)
    return _Child(rank, pid, reading)


def _run_agent(env: Mapping[str, str], pipe: int, function: Callable[..., Any], args: Sequence[Any]) -> NoReturn:
    """Run one agent's process from start to end."""
    code = 1
    try:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # (Ray and Lightning leave their handlers in the test's process)
        gc.freeze()  # what pytest has opened must not be closed when it is collected: others use the numbers then
        _replace_inherited_files(pipe)
        sys.stdout, sys.stderr = (os.fdopen(fd, "w", buffering=1, closefd=False) for fd in (1, 2))
        faulthandler.register(_SHOW, sys.stderr, chain=False)
        torch.set_num_threads(1)
        torch.manual_seed(0)
        exchange_runner.measure = _assume_network  # type: ignore[attr-defined]
        answer: tuple[Any, ...]
        try:
            with join(environ=env) as agent:
                answer = ("ok", function(agent, *args))
        except Exception as e:
            answer = ("error", type(e).__name__, str(e), getattr(e, "peer", -1))
        with os.fdopen(pipe, "wb") as out:
            out.write(msgspec.msgpack.encode(answer))
        code = 0
    except BaseException:
        import traceback

        traceback.print_exc()
    finally:
        sys.stderr.flush()
        os._exit(code)


async def _assume_network(link: Link) -> Network:
    return NETWORK


def _replace_inherited_files(keep: int) -> None:
    """Let all files of the test process lead to standard error.

    If they were closed, libraries that log to a stream of pytest would write to connections that get the same numbers.
    """
    for name in os.listdir("/proc/self/fd"):
        if int(name) > 2 and int(name) != keep:
            with suppress(OSError):  # (that of the list itself)
                os.fstat(int(name))
                os.dup2(2, int(name), inheritable=False)


def _collect(children: Sequence[_Child], deadline_at: float) -> list[int]:
    """Read all pipes to their end and wait for all processes; return the ranks of those that hang."""
    open_ = {child.pipe: child for child in children}
    while open_ and time.monotonic() < deadline_at:
        for pipe in select.select(list(open_), [], [], 0.2)[0]:
            data = os.read(pipe, 1 << 20)
            if data:
                open_[pipe].raw += data
            else:
                os.close(pipe)
                del open_[pipe]
    while time.monotonic() < deadline_at and not all(_has_ended(child) for child in children):
        time.sleep(0.005)
    hung = [child.rank for child in children if not _has_ended(child)]
    for pipe in open_:
        os.close(pipe)
    if hung:
        _show_stacks(children)
    return hung


def _has_ended(child: _Child) -> bool:
    """Whether the agent and everything that it started have ended; its communicator may end a moment later than the
    agent.
    """
    if child.status is None:
        pid, status = os.waitpid(child.pid, os.WNOHANG)
        if pid:
            child.status = status
    return child.status is not None and not processes_in_group(child.pid)


def processes_in_group(group: int) -> list[psutil.Process]:
    """Return the living processes of a process group."""
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return []
    found = []
    for pid in (int(name) for name in os.listdir("/proc") if name.isdigit()):
        with suppress(ProcessLookupError, psutil.NoSuchProcess):
            if os.getpgid(pid) == group and (process := psutil.Process(pid)).status() != psutil.STATUS_ZOMBIE:
                found.append(process)
    return found


def _show_stacks(children: Sequence[_Child]) -> None:
    for child in children:
        for process in processes_in_group(child.pid):
            print(f"-- agent {child.rank}, process {process.pid}:", file=sys.stderr, flush=True)
            with suppress(psutil.NoSuchProcess):
                process.send_signal(_SHOW)
            time.sleep(0.2)


def _kill(children: Sequence[_Child]) -> None:
    for child in children:
        with suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)
        if child.status is None:
            _, child.status = os.waitpid(child.pid, 0)


def _result(child: _Child) -> Any:
    assert child.status is not None
    if not child.raw:
        return Died(os.WTERMSIG(child.status) if os.WIFSIGNALED(child.status) else 0, child.status >> 8)
    kind, *rest = msgspec.msgpack.decode(bytes(child.raw))
    if kind == "ok":
        return rest[0]
    name, words, peer = rest
    if name == "PeerLost":
        return PeerLost(words, peer)
    kind = getattr(errors, name, None)
    if not isinstance(kind, type):
        return RuntimeError(f"{name}: {words}")
    return _rebuilt(kind, words)


def _rebuilt(kind: type[Exception], words: str) -> Exception:
    """Create the error from its message alone, whatever its constructor needs."""
    error = kind.__new__(kind, words)
    error.args = (words,)
    return error
