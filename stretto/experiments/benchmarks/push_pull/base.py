"""The interface of the compared systems, and the process in which a server runs."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import traceback
from collections.abc import Callable, Iterator
from functools import lru_cache
from threading import Lock
from typing import Final, NoReturn, Protocol

import torch
from torch import Tensor

from stretto.communicator.fork import fork
from stretto.core.linux import end_with_parent, wait_for_exit
from stretto.errors import ScriptFailed

Ready = Callable[[str], None]
"""Called by a server with its address as soon as it listens."""
Serve = Callable[[int, Ready], None]
"""Runs a server for a number of agents, until SIGTERM ends it (SystemExit)."""
_MAX_SHUTDOWN_SECONDS: Final = 10.0


@contextlib.contextmanager
def server_process(name: str, serve: Serve, agents: int) -> Iterator[str]:
    """Runs ``serve`` in a process of its own while the context is open; yields its address.

    Raises:
        ScriptFailed: the server did not start; its error has been printed to standard error.
    """
    out, into = os.pipe()
    parent = os.getpid()

    def child() -> NoReturn:
        os.close(out)
        _run_server(serve, agents, into, parent)

    pid = fork(child)
    os.close(into)
    try:
        with open(out, encoding="utf-8") as output:
            address = output.readline().strip()
            if not address:
                raise ScriptFailed(f"the server of {name} did not start; see its error above")
            yield address
    finally:
        _end(pid)


def _run_server(serve: Serve, agents: int, into: int, parent: int) -> NoReturn:
    """Runs in the forked process, and never returns to the stack of its parent."""
    try:
        try:
            end_with_parent()
            if os.getppid() != parent:
                os._exit(1)
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            signal.signal(signal.SIGTERM, lambda *_: sys.exit())
            torch.set_num_threads(1)
            serve(agents, lambda address: _write_address(into, address))
        except Exception:
            traceback.print_exc()
            sys.stderr.flush()
    finally:
        os._exit(0)


def _write_address(into: int, address: str) -> None:
    os.write(into, address.encode() + b"\n")


def _end(pid: int) -> None:
    """Ends the process with SIGTERM, or with SIGKILL if that takes too long."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)
    if not wait_for_exit(pid, _MAX_SHUTDOWN_SECONDS):
        os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)


class Contender(Protocol):
    """One agent of a system. Each push of ones changes every value by -1. Values begin at 0 for each new size."""

    def allocate(self, nbytes: int) -> tuple[Tensor, Tensor]:
        """Returns a gradient of ones, float32, and the tensor that receives the values."""
        ...

    def push_pull(self, gradient: Tensor, values: Tensor) -> None:
        """Pushes the gradient, and pulls the values that contain it."""
        ...

    def close(self) -> None: ...


class OrdinaryMemory:
    """``allocate`` for systems that accept any memory. They share one pair of tensors."""

    def allocate(self, nbytes: int) -> tuple[Tensor, Tensor]:
        return _shared_pair(nbytes)


@lru_cache(maxsize=1)
def _shared_pair(nbytes: int) -> tuple[Tensor, Tensor]:
    return torch.ones(nbytes // 4), torch.zeros(nbytes // 4)


class ServerValues:
    """The values on the server of another system, of one size at a time."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._values = torch.empty(0)

    def push(self, gradient: Tensor) -> Tensor:
        """Subtracts a gradient and returns the values.

        Pushes are applied one after another. The caller sends the returned tensor while others may change it.
        """
        with self._lock:
            if self._values.numel() != gradient.numel():
                self._values = torch.zeros_like(gradient)
            return self._values.add_(gradient, alpha=-1.0)


def bytes_of(x: Tensor) -> memoryview:
    """Returns the memory of a tensor as bytes, without a copy."""
    return x.numpy().data.cast("B")
