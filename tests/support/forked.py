"""Lets the launcher fork its agents from the test process, which has imported PyTorch already.

Only the start differs: each agent is a process of its own, with its own process group, environment and output. If an
agent has several processes, the first one forks the others, too.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import io
import logging
import os
import runpy
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from types import SimpleNamespace
from typing import IO, Any, Final, NoReturn

from stretto.communicator.fork import fork
from stretto.hooks.intercept.startup.sitecustomize import _leave_mark
from stretto.launch import process_groups
from stretto.parallel.replica import processes as replica_processes

PR_SET_NAME: Final = 15
SERVER: Final = "a server"
"""The name of a forked process that is a parameter server."""
_start = process_groups.CleanupProcess.start


class Leader:
    """The part of :class:`subprocess.Popen` that the launcher uses."""

    def __init__(self, pid: int, outputs: Sequence[int]) -> None:
        self.pid = pid
        self.stdout, self.stderr = (os.fdopen(fd, "rb") for fd in outputs) if outputs else (None, None)
        self._code: int | None = None

    def poll(self) -> int | None:
        if self._code is None and (ended := os.waitpid(self.pid, os.WNOHANG))[0]:
            self._code = os.waitstatus_to_exitcode(ended[1])
        return self._code

    def wait(self) -> int:
        if self._code is None:
            self._code = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        return self._code


class ForkedPopen(subprocess.Popen[bytes]):
    """Runs a script or module with this Python in a fork of this process; other programs as usual."""

    def _execute_child(self, args: Sequence[str], *options: Any) -> None:
        """Replace the same method of :class:`subprocess.Popen`, which has these options."""
        if args[0] != sys.executable:
            super()._execute_child(args, *options)  # type: ignore[misc]
            return
        arguments = [x for x in args[1:] if x != "-u"]
        _, preexec_fn, _, pass_fds, _, environ = options[:6]
        pipes, (start_new_session, process_group) = options[9:15], options[-2:]

        def prepare() -> None:
            _reset_signals()
            if start_new_session:
                os.setsid()
            elif process_group >= 0:
                os.setpgid(0, process_group)
            if preexec_fn is not None:
                preexec_fn()

        outputs = [own if fd == -1 else fd for own, fd in zip((1, 2), (pipes[3], pipes[5]), strict=True)]
        variables = os.environ.copy() if environ is None else environ
        self.pid = fork(lambda: _run_child(arguments, variables, outputs, pass_fds), prepare)
        self._child_created = True
        self._close_pipe_fds(*pipes)  # type: ignore[attr-defined]


def start(
    cleanup: process_groups.CleanupProcess,
    command: Sequence[str],
    environ: Mapping[str, str],
    *,
    piped: bool,
    guarded: bool = True,
    descriptors: Sequence[int] = (),
) -> process_groups.ProcessGroup:
    """Replace :meth:`CleanupProcess.start` for commands that run a script or module with this Python; call the original
    for others.
    """
    first, *rest = command
    is_server = rest[-2:] == ["stretto.cli", "server"]
    rest = rest[rest.index("-m") :] if is_server else rest
    module = rest[1] if rest[0] == "-m" else ""
    is_cli = module == "stretto.cli" and not is_server
    if first != sys.executable or is_cli or (rest[0][0] == "-" and not module):
        return _start(cleanup, command, environ, piped=piped, guarded=guarded, descriptors=descriptors)
    read_ends, write_ends = zip(os.pipe(), os.pipe(), strict=True) if piped else ((), ())
    if module.startswith("stretto.") and not is_server:
        _import_for(module)

    def run_leader() -> NoReturn:
        os.setpgid(0, 0)
        os.write(cleanup._pipe, b"+%d\n" % os.getpid())
        if is_server:
            ctypes.CDLL(None).prctl(PR_SET_NAME, SERVER.encode())
        replica_processes.subprocess = SimpleNamespace(Popen=ForkedPopen)  # type: ignore[attr-defined]
        _run_child(rest, environ, write_ends or (1, 2), descriptors)

    pid = fork(run_leader, _reset_signals)
    for fd in write_ends:
        os.close(fd)
    os.setpgid(pid, pid)
    return process_groups.ProcessGroup(Leader(pid, read_ends))  # type: ignore[arg-type]


def _reset_signals() -> None:
    """Do what ``exec`` does. Otherwise the child would miss a signal until it sets a handler of its own."""
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)


@cache
def _import_for(module: str) -> None:
    """Import once, rather than in each fork, what ``python -m module`` imports."""
    if module not in sys.modules or hasattr(sys.modules[module], "__path__"):
        runpy.run_module(module)


def _run_child(
    arguments: Sequence[str],
    environ: Mapping[str, str],
    outputs: Sequence[int],
    descriptors: Sequence[int],
) -> NoReturn:
    code = 1
    try:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        logging.getLogger("stretto").filters.clear()  # (a simulation in this process has left one)
        sys.excepthook = sys.__excepthook__  # (a process group in this process has left one that prints its rank)
        gc.freeze()
        null = os.open(os.devnull, os.O_RDWR)
        for fd, other in zip((0, 1, 2), (null, *outputs), strict=True):
            os.dup2(other, fd)
        # What pytest has opened is closed, but the numbers stay in use: objects of pytest may close them again.
        for fd in {int(name) for name in os.listdir("/proc/self/fd")} - {0, 1, 2, null, *descriptors}:
            with suppress(OSError):  # (that of the folder)
                os.fstat(fd)
                os.dup2(null, fd, inheritable=False)
        os.environ.clear()
        os.environ.update(environ)
        _mark = "STRETTO_JOIN" in environ and _leave_mark()  # (a fork runs no sitecustomize)
        sys.stdout, sys.stderr = _text_stream(1), _text_stream(2)
        atexit._clear()
        code = _run_script(arguments)
        threading._shutdown()  # type: ignore[attr-defined]
        atexit._run_exitfuncs()
    finally:
        for stream in sys.stdout, sys.stderr:
            with suppress(OSError, ValueError):  # (else this process would go on as pytest)
                stream.flush()
        os._exit(code)


def _text_stream(fd: int) -> IO[str]:
    return io.TextIOWrapper(os.fdopen(fd, "wb", closefd=False), "utf-8", line_buffering=True)


def _run_script(arguments: Sequence[str]) -> int:
    """Run the script to its end, and return its exit code."""
    sys.orig_argv[:] = [sys.executable, *arguments]
    if arguments[0] == "-m":
        name, run = arguments[1], _module
        sys.argv[:] = arguments[1:]
    else:
        name, run = arguments[0], _script
        sys.argv[:] = arguments
        sys.path.insert(0, os.path.dirname(name))
    try:
        run(name)
    except SystemExit as e:
        if isinstance(e.code, str):
            print(e.code, file=sys.stderr)
        return e.code if isinstance(e.code, int) else int(e.code is not None)
    except BaseException as e:
        sys.last_type, sys.last_value, sys.last_traceback = type(e), e, e.__traceback__
        try:
            sys.excepthook(type(e), e, e.__traceback__)  # (agents of several processes have their own)
        except SystemExit as ending:
            return ending.code
        return 1
    return 0


def _module(name: str) -> Any:
    return runpy.run_module(name, run_name="__main__", alter_sys=True)


def _script(path: str) -> Any:
    return runpy.run_path(path, run_name="__main__")
