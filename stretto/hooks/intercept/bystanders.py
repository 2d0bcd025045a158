"""What data workers and torchrun do when all processes of a job get a signal. See ``script/link/signals.py``."""

from __future__ import annotations

import ctypes
import os
import signal
import sys
from contextlib import suppress
from types import ModuleType
from typing import Any, Final

from ..messages.rounds import ENDS_WORKERS
from ..shared.import_watch import when_imported
from .patch import Function, replace

_ACTION_BYTES: Final = 256
"""Room for a ``struct sigaction``."""


def install() -> None:
    when_imported("torch.utils.data._utils.signal_handling", _patch_workers)
    when_imported(
        "torch.utils.data._utils.worker", lambda module: replace(module.ManagerWatchdog, "is_alive", _watch_parent)
    )
    when_imported("multiprocessing.popen_fork", lambda module: replace(module.Popen, "terminate", _terminate))
    when_imported("torch.distributed.launcher.api", lambda module: replace(module, "launch_agent", _run_ranks))


def _patch_workers(module: ModuleType) -> None:
    replace(module, "_set_worker_signal_handlers", _set_worker_handlers)


def _watch_parent(proceed: Function, watchdog: Any, /) -> bool:
    """A worker whose parent is gone would wait forever to deliver its batches."""
    if not proceed(watchdog):
        os._exit(1)
    return True


def _set_worker_handlers(proceed: Function, /, *args: Any) -> None:
    """The last step needs its batch. PyTorch's handler, which also ends a worker that hangs, gets another signal."""
    proceed(*args)
    action = ctypes.create_string_buffer(_ACTION_BYTES)
    system = ctypes.CDLL(None)
    if system.sigaction(signal.SIGTERM, None, action) or system.sigaction(ENDS_WORKERS, action, None):
        return
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        if number == signal.SIGTERM or signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, lambda *_: None)  # (other programs would inherit SIG_IGN)
            signal.siginterrupt(number, False)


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
