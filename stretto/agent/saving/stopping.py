"""Lets SIGTERM and SIGINT end a training after a checkpoint, and not in the middle of a step."""

from __future__ import annotations

import ctypes
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, Final

_DEFAULTS: Final[dict[int, Any]] = {signal.SIGTERM: signal.SIG_DFL, signal.SIGINT: signal.default_int_handler}
_SAME_SIGNAL: Final = 2.0
"""Seconds in which a signal counts as a repetition: SLURM signals every process, and a launcher forwards it, too."""
_SPREAD: Final = 1.0
"""Seconds in which a launcher reaches the agents of all hosts."""
_PATIENCE: Final = 60.0
"""Seconds without a batch after which a signal takes effect without a checkpoint."""


class Terminated(SystemExit):
    """Ends the script after SIGTERM, without a traceback."""


class Interrupted(Terminated, KeyboardInterrupt):
    """The same after SIGINT. Scripts that catch ``KeyboardInterrupt`` catch it."""


class StopSignal:
    """Holds the first signal back until the agent has saved. A second signal has its usual effect.

    Args:
        name: what messages call this agent.
        notify: shows a message to the user.
        is_member: returns whether the agent takes part in the training. Before that it has nothing to save.

    Attributes:
        has_stopped: whether :meth:`stop` has ended the training.
    """

    def __init__(self, name: str, notify: Callable[[str], None], is_member: Callable[[], bool]) -> None:
        self._name, self._notify, self._is_member, self._pid = name, notify, is_member, os.getpid()
        self._has_looked = False
        self._is_saving = False
        self.has_stopped = False
        self._received: signal.Signals | None = None
        self._received_at = 0.0
        self._last_batch_at = 0.0

    @property
    def is_pending(self) -> bool:
        """Whether a signal waits for a checkpoint."""
        return self._received is not None and not self.has_stopped

    def on_batch(self) -> None:
        """The script is between two steps."""
        self._last_batch_at = time.monotonic()
        if self.has_stopped:  # (the script has caught the exception, and trains on)
            self._received, self.has_stopped = None, False

    def listen(self) -> None:
        """The training loop begins: take the signals for which the script has no handler of its own."""
        if not self._has_looked and _is_main_thread() and not hasattr(sys, "ps1"):  # (ps1: a prompt, or a notebook)
            self._has_looked = True
            for number, default in _DEFAULTS.items():
                if signal.getsignal(number) == default:
                    signal.signal(number, self._handle)

    @contextmanager
    def saving(self) -> Iterator[None]:
        """The agent saves inside the context. However long that takes, it is not stuck."""
        self._is_saving = True
        try:
            yield
        finally:
            self._last_batch_at, self._is_saving = time.monotonic(), False

    def wait_for_others(self) -> None:
        """Wait until the same signal has reached the other agents, so that all stop at the same step."""
        time.sleep(max(0.0, self._received_at + _SPREAD - time.monotonic()))

    def stop(self) -> None:
        """End the script, with the exit code that shells give to the signal."""
        assert self._received is not None
        self.has_stopped = True
        raise (Interrupted if self._received == signal.SIGINT else Terminated)(128 + self._received)

    def close(self) -> None:
        """Give the signals back. One that is pending is dropped, since the training has ended."""
        self._received = None
        for number, default in _DEFAULTS.items():
            if _is_main_thread() and signal.getsignal(number) == self._handle:
                signal.signal(number, default)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        now = time.monotonic()
        can_save = os.getpid() == self._pid and self._is_member()  # (forked processes inherit the handler)
        if can_save and self._received is None:
            self._received, self._received_at, self._last_batch_at = signal.Signals(number), now, now
            threading.Thread(target=self._watch, args=(self._received,), name="stretto signal", daemon=True).start()
        elif not can_save or now > self._received_at + _SAME_SIGNAL:
            self.close()
            signal.signal(number, _DEFAULTS[number])
            signal.raise_signal(number)

    def _watch(self, number: signal.Signals) -> None:
        """Tell the user, which a handler cannot do safely. Repeat the signal if the script trains no further batch."""
        self._notify(
            f"{self._name} got {number.name}: it will save a checkpoint at the next exchange and exit. Send the "
            "signal again to exit immediately"
        )
        while self.is_pending:
            if not self._is_saving and time.monotonic() > self._last_batch_at + _PATIENCE:
                self._notify(f"{self._name} has trained no batch for {_PATIENCE:.0f} s, and ends without a checkpoint")
                os.kill(self._pid, number)
                return
            time.sleep(0.2)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def set_exit_code(code: int) -> None:
    """Let the process end with this code. For functions of ``atexit``, whose exceptions Python ignores.

    ``os._exit()`` would skip the script's own such functions, and lose what its open files have buffered. So the C
    library calls ``_exit`` after Python has finished.
    """
    if os.name == "posix":
        libc = ctypes.CDLL(None)
        libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(code), None)
    else:
        os._exit(code)
