"""What is asked of a host through ssh, and its answers. Each is one line of JSON."""

from __future__ import annotations

from typing import TypeAlias

from msgspec import Struct

from stretto.launch.hosts.run import Job, Message
from stretto.launch.hosts.run_folder import Stream


class Check(Struct, frozen=True, tag=True):
    """Asks for the :class:`Facts`. Until the connection ends, the host sends ``token`` to whoever calls its port."""

    job: Job
    agents: int
    token: str


class Facts(Struct, frozen=True, kw_only=True, tag=True):
    """What a host has.

    Attributes:
        stretto, torch: their versions; empty if one is not installed.
        files: see :func:`~stretto.launch.hosts.script_files.checksums`; None if the script is missing.
        addresses: its IPs, first the one at which ssh has reached it.
        ports: two free ports.
        running: the name of a run of the same job that is running there; empty if there is none.
    """

    stretto: str
    torch: str
    machine: str
    files: dict[str, str] | None
    addresses: tuple[str, ...]
    ports: tuple[int, int]
    running: str


class Target(Struct, frozen=True):
    """Where a host may listen, and the token that it sends; empty if it sends none."""

    address: str
    port: int
    token: str


class Probe(Struct, frozen=True, tag=True):
    """Asks which of these are :class:`Reached` from a host."""

    targets: tuple[Target, ...]


class Reached(Struct, frozen=True, tag=True):
    targets: frozenset[Target]


class Follow(Struct, frozen=True, tag=True):
    """Passes a message to the supervisor of host ``index``, and asks for an :class:`Update`.

    Attributes:
        starts: whether to start the supervisor if it is not running.
        creates: whether the host may be without a copy of the run. Otherwise that means that the run is long over.
        stream, offset: which lines to send; see :meth:`~stretto.launch.hosts.run_folder.RunFolder.read`.
    """

    message: Message
    index: int
    starts: bool = False
    creates: bool = False
    stream: Stream | None = None
    offset: int = 0


class Update(Struct, frozen=True, tag=True):
    """What a host knows, whether its supervisor is running, and the next lines, which may be the last ones so far."""

    message: Message
    is_running: bool
    lines: list[str]
    offset: int
    is_last: bool


class Problem(Struct, frozen=True, tag=True):
    """Why a host cannot do what was asked."""

    reason: str


Request: TypeAlias = Check | Probe | Follow
Answer: TypeAlias = Facts | Reached | Update | Problem
