"""Keeps the workers of a ``DataLoader`` alive when a scheduler sends SIGTERM to all processes of a job."""

from __future__ import annotations

import os
import signal
import threading


def outlive_sigterm_to_all() -> None:
    """Let this worker go on if the script handles SIGTERM, so that the script can save its work.

    PyTorch ends the script with an error as soon as a worker is killed. It also ends workers by SIGTERM itself, so the
    signal cannot simply be ignored: what matters is who has sent it.
    """
    if callable(signal.getsignal(signal.SIGTERM)) and hasattr(signal, "sigwaitinfo"):  # (inherited from the script)
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGINT})
        threading.Thread(target=_exit_when_parent_asks, name="stretto signal", daemon=True).start()


def _exit_when_parent_asks() -> None:
    while signal.sigwaitinfo({signal.SIGTERM}).si_pid != os.getppid():
        continue
    os._exit(0)
