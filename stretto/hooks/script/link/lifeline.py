"""Ends a rank with its machine process."""

from __future__ import annotations

import fcntl
import os
import signal


def end_with_pipe(descriptor: int) -> None:
    """Let the kernel kill this process when the other end of this pipe is closed. Nobody may write to the pipe."""
    os.set_inheritable(descriptor, False)
    fcntl.fcntl(descriptor, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_ASYNC)
