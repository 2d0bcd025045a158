"""How a machine with an invitation becomes a host of a run. Pure logic without clock or I/O.

Such a run begins with a vacant place for each announced machine. Any supervisor gives out places. If two give out the
same one at once, :meth:`Run.merge` keeps one of the hosts, and the other one applies again.

A first machine that has lost its disk begins a new run with its invitation. The machines of the interrupted run offer
it theirs, and it takes its place there again.
"""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from stretto.errors import UsageError
from stretto.launch.hosts.run import Host, Run
from stretto.launch.hosts.situation import Situation
from stretto.transport.handshake import VERSION


class Application(Struct, frozen=True, tag=f"Application {VERSION}"):
    """Asks for the place ``index``, or for any place. Without a ``host``, it only asks for the run.

    ``offer`` is the run of a supervisor that misses this host. The tag keeps out machines with another protocol.
    """

    host: Host | None = None
    index: int | None = None
    offer: Run | None = None


class Admission(Struct, frozen=True, tag=True):
    """The answer of host ``sender``. The run has the applicant, unless there is a ``refusal``."""

    run: Run
    sender: int
    refusal: str = ""


def vacant_place(index: int) -> Host:
    return Host(name=f"machine-{index}", agents=1, python="", folder="")


def gives_way(new: Run, interrupted: Run) -> bool:
    """Return whether a run was begun only because its first machine knew nothing of another one of its invitation."""
    is_unknown = interrupted.name != new.name and interrupted.name not in new.supersedes
    is_waiting = not (new.has_begun or new.job.resumes) and new.outcome is None
    return is_unknown and is_waiting and interrupted.has_begun and interrupted.outcome is None


def takes_over(other: Run, own: Run, *, is_first: bool) -> bool:
    """Return whether a machine leaves its run for that of another one. The first says what an invitation means."""
    is_later = other.name not in (own.name, *own.supersedes) and (is_first or own.name in other.supersedes)
    return is_later and other.outcome is None and not gives_way(other, own)


def take_first_place(offer: Run, host: Host) -> Run:
    """Return this host's copy of a run that the others have offered it. They miss their first machine."""
    return replace(admit(Situation(offer, {}, lost=frozenset({0})), host, 0), routes={})


def admit(situation: Situation, host: Host, index: int | None) -> Run:
    """Return the run with this host. An application that is repeated changes nothing.

    Raises:
        UsageError: the run is over, or the place is not free.
    """
    run = situation.run
    if run.outcome is not None:
        raise UsageError("the run of this invitation is over")
    if run.index_of(host.identity) is not None:
        return run
    lost = situation.lost - run.removed - run.vacant
    if index is None:
        free = (*sorted(run.vacant - run.removed), *sorted(() if run.has_begun else lost - {0}))
        index = (*free, len(run.hosts))[0]
    elif index in run.removed:
        index = len(run.hosts)
    elif index not in run.vacant | lost:
        raise UsageError(f"--machine {index}: that place is not free; give another number, or leave the option out")
    if any(other.name == host.name for other in run.hosts):
        host = replace(host, name=f"{host.name}-{index}")
    if index == len(run.hosts):
        return run.with_hosts((host,))
    return run.with_host(index, replace(host, revision=(run.hosts[index].revision[0] + 1, 0)))
