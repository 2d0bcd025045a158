"""What is asked of a host through ssh, and its answers. Each is one line of JSON."""

from __future__ import annotations

from msgspec import Struct

from stretto.launch.hosts.run import Job, Message, Run, Tunnel
from stretto.launch.hosts.run_folder import Stream


class Check(Struct, frozen=True, tag=True):
    """Asks for the :class:`Facts`. Until the connection ends, the host sends ``token`` to whoever calls its port.

    ``port`` is that port, unless the job names the ports; 0 for any one.
    """

    job: Job
    token: str
    port: int = 0


class Facts(Struct, frozen=True, kw_only=True, tag=True):
    """What a host has.

    Attributes:
        stretto, torch: their versions; empty if one is not installed.
        files: see :func:`~stretto.launch.hosts.remote.checksums`.
        has_program: whether it has the program of the job's command.
        addresses: its IPs, first the one at which ssh has reached it.
        port: a free port.
        running: the name of a run of the same job that is running there; empty if there is none.
        earlier_runs: those of ``stretto join`` with the job's command in this working folder.
        shell_warning: why the command lacks the variables of the user's terminal; empty if it has them.
        protocol: the version of its handshake. Two clones with the same version of Stretto may differ in that.
    """

    stretto: str
    torch: str
    machine: str
    files: dict[str, str] | None
    has_program: bool
    addresses: tuple[str, ...]
    port: int
    running: str
    earlier_runs: tuple[Run, ...] = ()
    shell_warning: str = ""
    protocol: int = 0


class Target(Struct, frozen=True):
    """Where a host may listen, and how it is recognized: by its token, or as the supervisor with this index."""

    address: str
    token: str = ""
    supervisor: int | None = None


class Probe(Struct, frozen=True, tag=True):
    """Asks which of these are :class:`Reached` from a host. ``run`` is that of the supervisors among them."""

    targets: tuple[Target, ...]
    run: Run | None = None


class Reached(Struct, frozen=True, tag=True):
    targets: frozenset[Target]


class OpenTunnels(Struct, frozen=True, tag=True):
    """Asks a host to open tunnels to its ``port`` with this ssh command. They last until the connection ends."""

    ssh: str
    port: int
    tunnels: tuple[Tunnel, ...]


class Opened(Struct, frozen=True, tag=True):
    errors: tuple[str, ...]


class Follow(Struct, frozen=True, tag=True):
    """Passes a message to the supervisor of host ``index``, and asks for an :class:`Update`.

    Attributes:
        starts: whether to start the supervisor if it is not running.
        creates: whether the host may be without a copy of the run. Otherwise that means that the run is long over.
        stream, offset: which lines to send; see :meth:`~stretto.launch.hosts.run_folder.RunFolder.read`.
        recalls: whether to start the supervisor even if the host has left the run.
        is_late: whether the run may have trained already. A host without files has then lost them, and is no founder.
    """

    message: Message
    index: int
    starts: bool = False
    creates: bool = False
    stream: Stream | None = None
    offset: int = 0
    recalls: bool = False
    is_late: bool = False


class Update(Struct, frozen=True, tag=True):
    """What a host knows, whether its supervisor is running, and the next lines, which may be the last ones so far.

    ``has_left``: its supervisor has ended on SIGTERM, and the host has not rebooted since.
    ``bar``: the unfinished line after those of ``output.log``.
    """

    message: Message
    is_running: bool
    lines: list[str]
    offset: int
    is_last: bool
    has_left: bool = False
    bar: str = ""


class Problem(Struct, frozen=True, tag=True):
    """Why a host cannot do what was asked."""

    reason: str


type Request = Check | Probe | OpenTunnels | Follow
type Answer = Facts | Reached | Opened | Update | Problem
