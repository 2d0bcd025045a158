"""What data workers, their fork server and torchrun do when all processes of a job get a signal.

See ``script/link/signals.py`` for the ranks.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys
import threading
from contextlib import suppress
from types import ModuleType
from typing import Any, Final

from ..messages.rounds import ENDS_WORKERS
from ..shared.import_watch import when_imported
from .patch import Function, replace, skip

_ACTION_BYTES: Final = 256
"""Room for a ``struct sigaction``."""
_OF_JOB: Final = (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
_WORKERS: Final = "torch.utils.data._utils.worker"


def install() -> None:
    when_imported("torch.utils.data._utils.signal_handling", _patch_workers)
    when_imported(_WORKERS, lambda module: replace(module.ManagerWatchdog, "is_alive", _watch_parent))
    when_imported("multiprocessing.popen_fork", lambda module: replace(module.Popen, "terminate", _terminate))
    when_imported("torch.distributed.launcher.api", lambda module: replace(module, "launch_agent", _run_ranks))


def hold_signals() -> None:
    """Call it first in each Python that ``multiprocessing`` starts. Its imports take seconds.

    A data worker and a fork server outlast the job's signals. Any other child gets them when its own work begins.
    """
    held: list[tuple[int, int]] = []

    def on_signal(number: int, _: object) -> None:
        if number != ENDS_WORKERS:
            held.append((os.getpid(), number))
        elif "multiprocessing.resource_tracker" not in " ".join(sys.orig_argv):  # (that one cleans up, and then ends)
            os._exit(1)

    def begin_work(proceed: Function, process: Any, /, *args: Any, **kwargs: Any) -> Any:
        if getattr(vars(process).get("_target"), "__module__", None) != _WORKERS:
            for number in (number for number in numbers if signal.getsignal(number) is on_signal):
                signal.signal(number, signal.SIG_DFL)
            for number in (number for pid, number in held if pid == os.getpid()):
                signal.raise_signal(number)
        return proceed(process, *args, **kwargs)

    numbers = [number for number in (*_OF_JOB, ENDS_WORKERS) if signal.getsignal(number) == signal.SIG_DFL]
    for number in numbers:
        _handle(number, on_signal)
    _block_during_forks(numbers)
    when_imported("multiprocessing.process", lambda module: replace(module.BaseProcess, "_bootstrap", begin_work))


def _block_during_forks(numbers: list[int]) -> None:
    """Python discards a signal that reaches a handler of a new process before ``fork()`` has returned."""
    former = threading.local()

    def block() -> None:
        former.mask = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, former.mask)

    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=unblock)


def _handle(number: int, handler: Function) -> None:
    signal.signal(number, handler)
    signal.siginterrupt(number, False)


def _patch_workers(module: ModuleType) -> None:
    replace(module, "_set_worker_signal_handlers", _set_worker_handlers)


def _watch_parent(proceed: Function, watchdog: Any, /) -> bool:
    """A worker whose script is gone would wait forever to deliver its batches. Its parent may be a fork server."""
    script = sys.modules["multiprocessing"].parent_process()
    if not proceed(watchdog) or (script is not None and not script.is_alive()):
        os._exit(1)
    return True


def _set_worker_handlers(proceed: Function, /, *args: Any) -> None:
    """The last step needs its batch. PyTorch's handler, which also ends a worker that hangs, gets another signal."""
    proceed(*args)
    action = ctypes.create_string_buffer(_ACTION_BYTES)
    system = ctypes.CDLL(None)
    if system.sigaction(signal.SIGTERM, None, action) or system.sigaction(ENDS_WORKERS, action, None):
        return
    for number in _OF_JOB:
        if number == signal.SIGTERM or signal.getsignal(number) == signal.SIG_DFL:
            _handle(number, skip)  # (other programs would inherit SIG_IGN)


def _terminate(proceed: Function, child: Any, /) -> None:
    if child.returncode is None:
        with suppress(ProcessLookupError):
            os.kill(child.pid, ENDS_WORKERS)
    proceed(child)


def _run_ranks(proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
    """A stop is no error, and so needs no traceback."""
    try:
        return proceed(*args, **kwargs)
    except Exception as e:
        codes = {failure.exitcode for failure in getattr(e, "failures", {}).values()}
        number = -codes.pop() if len(codes) == 1 else getattr(e, "sigval", None)
        if number in (signal.SIGTERM, signal.SIGHUP):
            sys.exit(128 + number)
        raise
