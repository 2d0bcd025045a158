"""Main function of the coordinator process that :mod:`stretto.membership.coordinator_process` starts."""

from __future__ import annotations

import contextlib
import errno
import os
import select
import signal
import socket
import sys
import time
from pathlib import Path
from typing import Final, Protocol

import msgspec

from stretto.core.decoding import decode_json
from stretto.core.event_log import EventLog
from stretto.core.signals import SENT_TO_ALL
from stretto.core.user_messages import report
from stretto.errors import StrettoError, UsageError
from stretto.membership.coordinator import Coordinator
from stretto.membership.coordinator_process import (
    BEGIN_WITHOUT,
    RUN_FINISHED,
    CoordinatorOptions,
    StartResult,
    read_line,
)
from stretto.membership.messages import COORDINATOR_LABEL
from stretto.membership.stores import Store, open_store

ABANDONED_TIMEOUT: Final = 1.0
"""Seconds without any agent after which the coordinator ends, if its parent was killed. A new attempt to start the run
takes longer than that."""
_POLL_INTERVAL: Final = 0.1
_PARENT_POLL_INTERVAL: Final = 1.0


class HasMembers(Protocol):
    """The methods of :class:`Coordinator` that :func:`wait_until_unneeded` uses."""

    def begin_without(self, label: int) -> None: ...
    def is_replaced(self) -> bool: ...
    def num_present(self) -> int: ...
    def missing_labels(self) -> tuple[int, ...]: ...


def main(descriptor: int) -> None:
    """Runs a coordinator. ``descriptor`` is the socket that connects it to its parent."""
    for number in SENT_TO_ALL:
        signal.signal(number, signal.SIG_IGN)
    with socket.socket(fileno=descriptor) as parent, contextlib.suppress(BrokenPipeError, ConnectionResetError):
        line = read_line(parent)
        if not line:
            return
        try:
            coordinator = _create_coordinator(decode_json(line, CoordinatorOptions))
        except StrettoError as e:
            _send_result(parent, StartResult(error=str(e)))
            return
        with coordinator:
            _send_result(parent, StartResult(address=coordinator.address))
            wait_until_unneeded(coordinator, parent)
            while coordinator.relays():
                time.sleep(_POLL_INTERVAL)


def wait_until_unneeded(
    coordinator: HasMembers, parent: socket.socket, abandoned_timeout: float = ABANDONED_TIMEOUT
) -> None:
    """Returns when the parent has ended and no agent needs the coordinator any more, or when it is replaced."""
    message = BEGIN_WITHOUT
    while message.startswith(BEGIN_WITHOUT):
        if select.select([parent], [], [], _PARENT_POLL_INTERVAL)[0]:
            message = _pass_on(read_line(parent), coordinator)
        elif coordinator.is_replaced():
            return
    is_released = message == RUN_FINISHED
    timeout = 0.0 if is_released else abandoned_timeout
    alone_since = time.monotonic()
    while True:
        # Before the first view, agents may wait for one that was killed together with the parent.
        if coordinator.num_present() and (is_released or not coordinator.missing_labels()):
            alone_since = time.monotonic()
        elif time.monotonic() - alone_since >= timeout:
            return
        time.sleep(_POLL_INTERVAL)


def _pass_on(lines: bytes, coordinator: HasMembers) -> bytes:
    """Tells the coordinator which agents will not come, if the parent has named some. Returns the last line."""
    line = b""
    for line in lines.splitlines(keepends=True):
        if line.startswith(BEGIN_WITHOUT):
            coordinator.begin_without(int(line.removeprefix(BEGIN_WITHOUT)))
    return line


def _create_coordinator(options: CoordinatorOptions) -> Coordinator:
    """Creates the coordinator at the first free port. If all are in use, tries again for ``port_timeout`` seconds."""
    deadline = time.monotonic() + options.port_timeout
    path = os.environ.get("STRETTO_TRACE")
    event_log = EventLog(Path(path) if path else None, COORDINATOR_LABEL)
    while True:
        for port in (options.port, *options.spare_ports):
            try:
                return Coordinator(
                    options.num_agents,
                    options.secret,
                    options.host,
                    port,
                    log=report,
                    num_servers=options.num_servers,
                    min_agents=options.min_agents,
                    store=_open_store(options),
                    log_event=event_log.event,
                    patience=options.patience,
                    resumes=options.resumes,
                    folder=Path(options.folder) if options.folder else None,
                    gateways=options.gateways,
                )
            except UsageError as e:
                if getattr(e.__cause__, "errno", None) != errno.EADDRINUSE:
                    raise
                error = e
        if time.monotonic() > deadline:
            raise error
        time.sleep(_POLL_INTERVAL)


def _open_store(options: CoordinatorOptions) -> Store | None:
    return open_store(options.store, options.secret) if options.store else None


def _send_result(parent: socket.socket, result: StartResult) -> None:
    parent.sendall(msgspec.json.encode(result) + b"\n")


if __name__ == "__main__":
    main(int(sys.argv[1]))
