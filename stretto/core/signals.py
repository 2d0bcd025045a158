"""Signals that a scheduler, a launcher or a terminal sends to all processes of a job at once.

SLURM sends SIGUSR1 (``--signal``) and SIGTERM to every process of a job step. They are meant for the training script,
which may save its work then. So the processes that Stretto runs beside it ignore these signals, and end when the script
ends.
"""

from __future__ import annotations

import signal
from types import FrameType
from typing import Final


def _existing(*names: str) -> tuple[signal.Signals, ...]:
    """Return those of the signals that this system has. Windows has few."""
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


SENT_TO_ALL: Final = _existing("SIGHUP", "SIGINT", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGALRM", "SIGTERM")

FOR_SCRIPTS: Final = _existing("SIGUSR1", "SIGUSR2")
"""Signals that only the training script handles; launchers and servers ignore them."""


def do_nothing(number: int, frame: FrameType | None) -> None:
    """Signal handler that does nothing. Unlike SIG_IGN, programs that a launcher starts do not inherit it."""


def leave_signals_to_the_script() -> None:
    """Ignore these signals in a process forked from a script, and reset the script's handlers of all others."""
    for number in signal.valid_signals():
        if number in SENT_TO_ALL:
            signal.signal(number, signal.SIG_IGN)
        elif callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)
