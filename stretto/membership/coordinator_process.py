"""Starts the coordinator as a process that survives its parent, and the other way round.

Parent and coordinator are connected by a pair of sockets. The parent sends :class:`CoordinatorOptions` (the secret must
not appear on a command line), and receives a :class:`StartResult`. Later it may name agents that will not come, a line
each: :data:`BEGIN_WITHOUT` and the label. The end of the connection tells what has become of the parent:

* If the parent has sent :data:`RUN_FINISHED` before, it has finished, and the coordinator stays until all agents have
  left.
* Otherwise the parent was killed. Then the coordinator stays as long as agents are connected, or reconnect within a
  moment (:func:`stretto.membership.coordinator_main.wait_until_unneeded`).
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from types import TracebackType
from typing import Final, Self

import msgspec

from stretto.core.decoding import decode_json
from stretto.errors import StrettoError, UsageError

RUN_FINISHED: Final = b"done\n"
BEGIN_WITHOUT: Final = b"begin without "
PORT_TIMEOUT: Final = 8.0
"""Seconds to wait for the port, since the coordinator of an earlier attempt may still use it."""
_RUN_IN_BACKGROUND: Final = '"$@" &'


class CoordinatorOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Arguments of :class:`stretto.membership.Coordinator`.

    Attributes:
        num_agents, secret, host, port, num_servers, min_agents: See there.
        spare_ports: Ports to use instead if ``port`` is in use.
        port_timeout: Seconds to wait for a port if all are in use.
        store: The URL of the store that decides on views; empty if there is none.
        patience, resumes, folder, gateways: See :class:`stretto.membership.Coordinator`.
    """

    num_agents: int
    secret: str
    host: str
    port: int
    num_servers: int = 0
    min_agents: int | None = None
    spare_ports: Sequence[int] = ()
    port_timeout: float = 0.0
    store: str = ""
    patience: float = 0.0
    resumes: bool = False
    folder: str = ""
    gateways: Sequence[str] = ()


class StartResult(msgspec.Struct, frozen=True, kw_only=True):
    """The address where the coordinator listens, or an error message."""

    address: str = ""
    error: str = ""


class CoordinatorHandle:
    """The parent's side of the connection to a coordinator process.

    As a context manager, it calls :meth:`release` at the end, or :meth:`close` after an error.

    Attributes:
        address: Where the coordinator listens, once it is started.
    """

    def __init__(self) -> None:
        self._parent_socket, self._child_socket = socket.socketpair()
        self.address = ""

    @property
    def child_descriptor(self) -> int:
        """The file descriptor that the coordinator process must inherit."""
        return self._child_socket.fileno()

    def command(self) -> Sequence[str]:
        """Returns the command that runs the coordinator process."""
        return [sys.executable, "-P", "-m", "stretto.membership.coordinator_main", str(self.child_descriptor)]

    def configure(self, options: CoordinatorOptions) -> str:
        """Sends the options to the coordinator process after it was started. Returns its address.

        Raises:
            UsageError: The port is in use, or the address does not belong to this machine.
        """
        self._child_socket.close()
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            self._parent_socket.sendall(msgspec.json.encode(options) + b"\n")
        line = read_line(self._parent_socket)
        if not line:
            raise StrettoError("the coordinator process ended before it could listen; see its error message above")
        result = decode_json(line, StartResult)
        if result.error:
            raise UsageError(result.error)
        self.address = result.address
        return self.address

    def begin_without(self, label: int) -> None:
        """Tells the coordinator not to wait for this agent, which has died and is not started again."""
        with contextlib.suppress(OSError):  # (the coordinator has ended, or was never started)
            self._parent_socket.sendall(BEGIN_WITHOUT + b"%d\n" % label)

    def release(self) -> None:
        """Lets the coordinator end when all agents have left. May be called again."""
        if self._parent_socket.fileno() >= 0:
            with contextlib.suppress(BrokenPipeError, ConnectionResetError):
                self._parent_socket.sendall(RUN_FINISHED)
        self.close()

    def close(self) -> None:
        """Closes the connection as if this process had been killed."""
        self._parent_socket.close()
        self._child_socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        if kind is None:
            self.release()
        else:
            self.close()


def start_coordinator(
    num_agents: int,
    secret: str,
    host: str = "",
    port: int = 0,
    *,
    num_servers: int = 0,
    min_agents: int | None = None,
    spare_ports: Sequence[int] = (),
    port_timeout: float = PORT_TIMEOUT,
    store: str = "",
    patience: float = 0.0,
    resumes: bool = False,
) -> CoordinatorHandle:
    """Starts a coordinator that survives this process, for agents that Stretto's launcher did not start.

    It is not a child of this process, but writes to the same standard error. It listens when this function returns.

    Args:
        num_agents, secret, host, port, num_servers, min_agents: See :class:`stretto.membership.Coordinator`.
        spare_ports: Ports to use instead if ``port`` is in use.
        port_timeout: Seconds to wait for a port if all are in use.
        store: The URL of the store that decides on views; empty if there is none.
        patience, resumes: See :class:`stretto.membership.Coordinator`.

    Returns:
        A handle. Call its ``release()`` when this process has left the run, or ``close()`` when it has failed.

    Raises:
        UsageError: The port is in use, or the address does not belong to this machine.
    """
    coordinator = CoordinatorHandle()
    try:
        subprocess.run(
            ["/bin/sh", "-c", _RUN_IN_BACKGROUND, "sh", *coordinator.command()],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            env=with_import_path(os.environ),
            start_new_session=True,
            pass_fds=(coordinator.child_descriptor,),
            check=True,
        )
        coordinator.configure(
            CoordinatorOptions(
                num_agents=num_agents,
                secret=secret,
                host=host,
                port=port,
                num_servers=num_servers,
                min_agents=min_agents,
                spare_ports=spare_ports,
                port_timeout=port_timeout,
                store=store,
                patience=patience,
                resumes=resumes,
            )
        )
    except BaseException:
        coordinator.close()
        raise
    return coordinator


def with_import_path(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns ``environ`` for a process that should find the same Python modules as this one."""
    return dict(environ) | {"PYTHONPATH": os.pathsep.join(path or os.getcwd() for path in sys.path)}


def read_line(sock: socket.socket) -> bytes:
    """Returns the next line, and others that have come with it. Empty if the connection ends before."""
    data = b""
    while not data.endswith(b"\n"):
        try:
            received = sock.recv(1 << 16)
        except ConnectionResetError:
            received = b""
        if not received:
            return b""
        data += received
    return data
