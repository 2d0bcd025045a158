"""Lets ``init_process_group()`` start under every launcher that ``stretto.join()`` knows.

PyTorch reads ``RANK``, ``WORLD_SIZE``, ``MASTER_ADDR`` and ``MASTER_PORT`` (``env://``). Where they are not set, but
``stretto run``, SLURM or MPI describe the process, rank and size come from there, and the members find each other as
follows:

* On one machine under ``stretto run``: through a file in the private folder of the run.
* Else: rank 0 runs a store on its machine, which must be that of the coordinator. Its port follows from the secret of
  the run. If another program uses that port, the next one of a short list is taken.

Stores of PyTorch neither authenticate nor encrypt. So the connections of a group that starts this way also need the
secret of the run (:func:`run_secret`).

Frameworks such as Accelerate look for PyTorch's variables to find out whether they train distributed, and not for a
group. So these are set when a group starts this way, and under ``stretto run`` already at the import.
"""

from __future__ import annotations

import hashlib
import os
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final

import torch.distributed as dist

from stretto.core.event_log import EventLog
from stretto.errors import NetworkError, UsageError
from stretto.launch.environment import ProcessIdentity, read_identity
from stretto.transport import addresses

type Store = Any
"""A ``torch.distributed.Store``."""
type Handler = Callable[..., Iterator[tuple[Store, int, int]]]
_PORTS: Final = range(15000, 29000)
"""As for coordinators: below the ports of torchrun and those that Linux uses for outgoing connections."""
_NUM_PORTS: Final = 8
_CONNECT_SECONDS: Final = 5.0
_RETRY_SECONDS: Final = 0.2


def install() -> None:
    """Let ``env://`` read the variables of Stretto's launchers where those of PyTorch are missing."""
    handlers: dict[str, Handler] = sys.modules["torch.distributed.rendezvous"]._rendezvous_handlers
    original = handlers["env"]
    if original.__module__ == __name__:
        return

    def find_members(url: str, **options: Any) -> Iterator[tuple[Store, int, int]]:
        """Yield the store, the rank and the size of the group, once."""
        known = "?" in url or _has_variables()
        identity = None if known else read_identity(os.environ)
        if identity is None or identity.launcher == "alone":
            yield from original(url, **options)
        else:
            group = _join(identity, options.get("timeout", timedelta(minutes=30)))
            _set_variables(identity)
            yield group

    handlers["env"] = find_members
    if os.environ.get("STRETTO_LOCAL_RANK") and not _has_variables():  # (scripts read RANK before they start a group)
        _set_variables(read_identity(os.environ))


@dataclass(frozen=True, slots=True)
class JoinedRun:
    """The run through which this process has found the other members."""

    identity: ProcessIdentity
    pid: int
    store: Store
    """It exists as long as this process, so that groups can be created again."""


_joined: list[JoinedRun] = []
_own_variables: dict[str, str] = {}
"""Those of PyTorch that were set here, and not by a launcher."""


def run_secret() -> str:
    """Return the secret of the run if this process has found the other members through it, else an empty text."""
    return _joined[0].identity.secret or "" if _joined else ""


def _join(identity: ProcessIdentity, timeout: timedelta) -> tuple[Store, int, int]:
    if identity.rank is None:
        raise UsageError(
            "this process has no rank, because the run began without it, and a process group cannot grow: use "
            "stretto.join(), or set MASTER_ADDR, MASTER_PORT, RANK and WORLD_SIZE"
        )
    if not _joined or (_joined[0].identity, _joined[0].pid) != (identity, os.getpid()):
        _joined[:] = [JoinedRun(identity, os.getpid(), _open_store(identity, identity.rank, timeout))]
        with EventLog(identity.trace, identity.rank) as event_log:
            event_log.event("process_group", size=identity.size)
    return _joined[0].store, identity.rank, identity.size


def _set_variables(identity: ProcessIdentity) -> None:
    """Describe this process as ``torchrun`` does."""
    host = _coordinator_host(identity)
    values = {
        "RANK": identity.rank,
        "WORLD_SIZE": identity.size,
        "LOCAL_RANK": identity.local_rank,
        "MASTER_ADDR": host,
    }
    if addresses.is_loopback(host):
        values["LOCAL_WORLD_SIZE"] = identity.size
    _own_variables.update({name: str(value) for name, value in values.items() if value != ""})
    os.environ.update(_own_variables)


def _has_variables() -> bool:
    """Return whether a launcher or the user has set PyTorch's variables."""
    return any(os.environ.get(name, "") not in ("", _own_variables.get(name)) for name in ("RANK", "WORLD_SIZE"))


def _coordinator_host(identity: ProcessIdentity) -> str:
    """Return the host of the coordinator; empty if the run has a store instead."""
    coordinator = identity.coordinator or ""
    return "" if "://" in coordinator else addresses.split(coordinator.split(",")[0])[0]


def _open_store(identity: ProcessIdentity, rank: int, timeout: timedelta) -> Store:
    """Return the store of the run."""
    coordinator, host = identity.coordinator, _coordinator_host(identity)
    if identity.state is not None and addresses.is_loopback(host):
        return dist.FileStore(str(identity.state / "torch.distributed"), -1)  # type: ignore[attr-defined]
    if not host:
        raise UsageError(
            f"the coordinator {coordinator} has no host where rank 0 could run a store: set MASTER_ADDR, MASTER_PORT, "
            "RANK and WORLD_SIZE"
        )
    key = hashlib.sha256(f"torch.distributed {coordinator} {identity.secret}".encode()).hexdigest()
    ports = [_PORTS[int(key[i : i + 8], 16) % len(_PORTS)] for i in range(0, 8 * _NUM_PORTS, 8)]
    return _start_store(ports, key, timeout) if rank == 0 else _find_store(host, ports, key, timeout)


def _start_store(ports: list[int], key: str, timeout: timedelta) -> Store:
    """Run the store of a run at the first free port."""
    for port in ports:
        with suppress(dist.DistNetworkError):
            store = dist.TCPStore(  # type: ignore[attr-defined]
                "localhost", port, is_master=True, wait_for_workers=False, timeout=timeout
            )
            store.set(key, "")
            return store
    raise NetworkError(f"all of the ports {', '.join(map(str, ports))} are in use; set MASTER_ADDR and MASTER_PORT")


def _find_store(host: str, ports: list[int], key: str, timeout: timedelta) -> Store:
    """Connect to the store of a run. Those of other runs lack its key."""
    deadline = time.monotonic() + timeout.total_seconds()
    while True:
        for port in ports:
            with suppress(OSError, dist.DistError):
                socket.create_connection((host, port), _CONNECT_SECONDS).close()
                store = dist.TCPStore(  # type: ignore[attr-defined]
                    host, port, is_master=False, wait_for_workers=False, timeout=timedelta(seconds=_CONNECT_SECONDS)
                )
                if store.check([key]):
                    return store
        if time.monotonic() > deadline:
            raise NetworkError(
                f"found no rank 0 at {host} in {timeout.total_seconds():g} s: start it there, open one of the ports "
                f"{', '.join(map(str, ports))}, or set MASTER_ADDR, MASTER_PORT, RANK and WORLD_SIZE"
            )
        time.sleep(_RETRY_SECONDS)
