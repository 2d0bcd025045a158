"""Lets a rank end its step and hand over its state before a signal ends it.

A shutdown, ``scancel`` and most clusters send SIGTERM to all processes of a job at once, and a login session SIGHUP
too. The rank holds these until the last save is made, and then does what the script would have done. SIGUSR1 and
SIGUSR2 are warnings: they lead to a save, and to the script's handler if it has one.

A second signal can interrupt any line here. So nothing here takes a lock, as the classes of ``threading`` would.
"""

from __future__ import annotations

import _thread  # noqa: PLC2701  (documented, and starts a thread without a lock)
import math
import os
import signal
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from ...messages.rounds import HOLD_SECONDS
from ...step.controller import StepController
from .connection import MachineConnection

_ENDING: Final = (signal.SIGTERM, signal.SIGHUP)
_WARNINGS: Final = (signal.SIGUSR1, signal.SIGUSR2)
_NOTICE_SECONDS: Final = 3600.0
"""A script that trains on for so long has used the signal for something else, such as a save."""
_ARRIVAL_SECONDS: Final = 5.0
"""After its last save, a rank waits so long for the signal that the machine process passes on."""


class Signals:
    """The handlers of one rank. Each wraps what the script has chosen for its signal."""

    def __init__(self, controller: StepController) -> None:
        self._controller = controller
        self._connection: MachineConnection | None = None
        self._held: dict[int, Callable[[], None]] = {}
        self._held_at = self._noticed_at = -math.inf
        self._repeats_until: dict[int, float] = {}
        """The machine process passes on a signal that the script may have got already."""
        self._masks: dict[int, set[int | signal.Signals]] = {}  # By the thread that is forking.
        self._last_saves = 0
        self._awaits_signal = False

    @property
    def has_notice(self) -> bool:
        """Whether a handler of the script has recently got a signal by which a machine is taken away."""
        return time.monotonic() - self._noticed_at < _NOTICE_SECONDS

    def watch(self, connection: MachineConnection | None = None) -> None:
        """Call it whenever the script may have set a handler."""
        if connection is not None and self._connection is None:
            self._connection = connection
            self._last_saves = connection.last_saves
        if threading.current_thread() is not threading.main_thread():
            return
        for number in (signal.SIGINT, *_ENDING, *_WARNINGS):
            own = signal.getsignal(number)
            is_default = own == signal.SIG_DFL and number != signal.SIGINT and self._connection is not None
            if is_default or (callable(own) and own is not signal.default_int_handler and not self._is_ours(own)):
                signal.signal(number, partial(self._on_signal, own))
        if self._connection is not None:
            self._connection.publish_default_end(self._ends_by_default(signal.SIGTERM))

    def _is_ours(self, handler: Any) -> bool:
        return isinstance(handler, partial) and handler.func == self._on_signal

    def _ends_by_default(self, number: int) -> bool:
        handler: Any = signal.getsignal(number)
        return self._is_ours(handler) and not callable(handler.args[0])

    def begin_fork(self) -> None:
        """A child would drop a SIGTERM that came before :meth:`after_fork`, and its pool would wait for it forever."""
        self._masks[threading.get_ident()] = signal.pthread_sigmask(signal.SIG_BLOCK, _ENDING)

    def end_fork(self) -> None:
        """Call it in both processes, and in the child after :meth:`after_fork`."""
        signal.pthread_sigmask(signal.SIG_SETMASK, self._masks.pop(threading.get_ident()))

    def after_fork(self) -> None:
        """A pool ends its processes with SIGTERM."""
        self._connection = None
        self._held = {}
        for number in (signal.SIGINT, *_ENDING, *_WARNINGS):
            if self._is_ours(handler := signal.getsignal(number)) and isinstance(handler, partial):
                signal.signal(number, handler.args[0])

    def _on_signal(self, own: Any, number: int, frame: object) -> None:
        installed: Any = signal.getsignal(number)
        if not (self._is_ours(installed) and installed.args[0] is own):  # A later handler calls the one before it.
            self._pass_on(own, number, frame)
        elif time.monotonic() < self._repeats_until.get(number, 0.0):
            return
        elif number in _ENDING and self._can_save():
            self._hold(number, partial(self._end, own, number, frame))
        elif number in _ENDING:
            self._held[number] = partial(self._end, own, number, frame)
            self._release()
        else:
            if number in _WARNINGS and self._connection is not None:
                self._connection.wish_for_save(is_last=False)
            self._awaits_signal &= number in _WARNINGS
            self._pass_on(own, number, frame)

    def _pass_on(self, own: Any, number: int, frame: object) -> None:
        if callable(own):
            self._noticed_at = time.monotonic()
            own(number, frame)

    def _end(self, own: Any, number: int, frame: object) -> None:
        if not callable(own):
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        self._pass_on(own, number, frame)

    def _can_save(self) -> bool:
        """Return whether the script has steps that only it knows, and there is still time to save them."""
        controller = self._controller
        if self._connection is None or self._connection.is_ending or self._awaits_signal:
            return False
        if self._held and time.monotonic() >= self._held_at + HOLD_SECONDS:
            return self._connection.is_waiting
        has_rounds = controller.syncs.has_synced and (controller.training.is_alone or controller.all_reduce.is_enabled)
        has_news = controller.is_waiting or controller.syncs.is_due_before_save  # (it describes them before it waits)
        return self._connection.is_waiting or (has_rounds and has_news)

    def _hold(self, number: int, end: Callable[[], None]) -> None:
        assert self._connection is not None
        self._connection.wish_for_save(is_last=True)
        if not self._held:
            self._held_at = time.monotonic()
            _thread.start_new_thread(self._repeat_later, (number, self._held_at))
        self._held[number] = end

    def _repeat_later(self, number: int, held_at: float) -> None:
        """No step may follow that would release the signal."""
        time.sleep(HOLD_SECONDS)
        if self._held and self._held_at == held_at:
            os.kill(os.getpid(), number)

    def _release(self) -> None:
        if self._connection is not None:
            self._repeats_until |= dict.fromkeys(self._held, time.monotonic() + _ARRIVAL_SECONDS)
        ends = [self._held.pop(number, None) for number in _ENDING]
        self._awaits_signal = False
        for end in filter(None, ends):
            end()

    def after_sync(self) -> None:
        """A step after the last save would be lost."""
        if self._connection is None:
            return
        is_saved = self._connection.last_saves != self._last_saves
        self._last_saves = self._connection.last_saves
        self._awaits_signal = is_saved and threading.current_thread() is threading.main_thread()
        if self._held and not self._can_save():
            self._release()
        deadline = time.monotonic() + _ARRIVAL_SECONDS
        has_come = time.monotonic() < max(self._repeats_until.values(), default=0.0)
        while self._awaits_signal and not has_come and time.monotonic() < deadline:
            time.sleep(0.01)
        self._awaits_signal = False
