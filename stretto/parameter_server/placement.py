"""Agreement on which processes hold which partitions, made anew whenever members join or leave.

All processes report to the first agent what they have, and it sends all of them the :class:`Placement`.

The first replica in a partition's chain had its newest version. So among the remaining ones, the one with the highest
version gives it to the others. Where all agents step together (staleness 0), some partitions may be a step ahead of
others after a failure. No agent has seen all of that step, so it is undone: all partitions return to the last step that
every partition has completed, and pushes for the next one are repeated.

A partition whose chain changes is copied to its new replicas. Until all of them have it, no requests are answered, so
all earlier copies stay valid, also those that are one push behind, and are kept. Afterwards they are dropped. A
placement is therefore confirmed when all processes know it: who reports for the next one knows which copies are valid.

If no replica is left, a partition continues from the values that agents were sent last
(:mod:`stretto.parameter_server.recovery`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import msgspec
import torch
from msgspec import Struct
from torch import Tensor

from stretto.core import Link, Payload
from stretto.core.decoding import decode_msgpack
from stretto.errors import Disagreement, ProtocolError
from stretto.parameter_server.optimizers import OptimizerSpec
from stretto.parameter_server.partitioning import Partition, ServedBucket, assign_replicas
from stretto.parameter_server.recovery import LastSeenValues, Recovery, choose_source, newest_version, plan_recovery

_REPORT: Final = 10
_PLAN: Final = 11
_KNOWN: Final = 12


class ModelSpec(Struct, frozen=True, forbid_unknown_fields=True, rename={"buckets": "extents", "optimizer": "rule"}):
    """What the servers hold. It is the same at all agents, and servers receive it from them.

    Attributes:
        strategy: its text.
        buckets: the layout of the parameters.
        optimizer: the optimizer that applies pushes.
    """

    strategy: str
    buckets: tuple[ServedBucket, ...]
    optimizer: OptimizerSpec


PlacementOptions = Callable[[ModelSpec], tuple[Sequence[Partition], "int | None", int]]
"""Returns the partitions, the staleness limit and the number of replicas of a model."""


class PartitionCopy(Struct, frozen=True, forbid_unknown_fields=True):
    """A copy of a partition that a process has.

    Attributes:
        version: the version of its values.
        changes: requests that it has carried out, other than pushes.
        place: the position of the process in the chain; -1: it is not in the chain, and keeps the copy for others.
    """

    version: int
    changes: int
    place: int


class Report(
    Struct,
    frozen=True,
    forbid_unknown_fields=True,
    rename={
        "joined_at": "entered",
        "confirmed_plan": "force",
        "latest_plan": "plan",
        "missing": "lacking",
        "leaving": "leaves",
        "last_seen": "seen",
        "clocks": "heard",
        "start_round": "since",
    },
):
    """What one process has.

    Worlds (sets of members) are numbered, and a placement has the number of its world.

    Attributes:
        uid: the process.
        serves: whether it is a server.
        spec: the model, if it knows it.
        joined_at: the world in which it joined.
        confirmed_plan: the last placement of which it knows that all processes knew it; 0: none.
        latest_plan: the last placement that it knows; 0: none.
        copies: by partition, copies that were valid when that placement was made, or received since.
        missing: partitions that it is to hold by that placement and has not received yet.
        leaving: whether it is about to leave and gives its partitions to others.
        last_seen: what it received from servers; None: nothing yet, or it does not train.
        clocks: by uid, the highest clock of an agent's pushes in any partition that it holds.
        start_round: the exchange round after which its strategy began. Reports from before the newest one are ignored.
    """

    uid: int
    serves: bool
    spec: ModelSpec | None
    joined_at: int
    confirmed_plan: int
    latest_plan: int
    copies: dict[int, PartitionCopy]
    missing: tuple[int, ...] = ()
    leaving: bool = False
    last_seen: LastSeenValues | None = None
    clocks: dict[int, int] = {}
    start_round: int = 0


class Placement(
    Struct,
    frozen=True,
    forbid_unknown_fields=True,
    rename={"sources": "having", "valid": "good", "start_round": "since"},
):
    """Which processes hold which partitions.

    Attributes:
        spec: the model.
        members: uids of the agents that stay, by rank.
        chains: by partition, the ranks of its replicas, primary first. Empty if the partition is lost: there is no copy
            of it, and no agent has its values.
        sources: by partition, the ranks with its newest version; the first one sends it to others. Empty if there was
            no model before.
        valid: by partition, the ranks whose copies contain everything that was answered: the replicas, and some
            processes that keep theirs for a while.
        clock: the step to which all partitions return, where all agents step together.
        recovery: partitions without a replica, and what is known of them.
        start_round: as in :class:`Report`.
    """

    spec: ModelSpec
    members: tuple[int, ...]
    chains: tuple[tuple[int, ...], ...]
    sources: tuple[tuple[int, ...], ...]
    valid: tuple[tuple[int, ...], ...]
    clock: int | None
    recovery: Recovery | None = None
    start_round: int = 0

    def is_recovered(self, partition: int) -> bool:
        """Whether the partition continues from the values of an agent."""
        return self.recovery is not None and partition in self.recovery.versions

    def receivers(self, partition: int) -> tuple[int, ...]:
        """Return the ranks of new replicas, which receive the partition from its source."""
        sources = self.sources[partition]
        return tuple(rank for rank in self.chains[partition] if sources and rank not in sources)


async def place_partitions(
    link: Link, report: Report, options_of: PlacementOptions, on_plan: Callable[[Placement], None]
) -> Placement:
    """Agree on a placement with all processes; return it when all know it.

    Args:
        link: connects all processes of this world.
        report: what this process has.
        options_of: returns what the placement of a model depends on.
        on_plan: called with the placement as soon as this process knows it.

    Raises:
        PeerLost: a process was lost: there will be another world.
        Disagreement: agents have different models or strategies.
    """
    if link.rank:
        link.send(0, (_encode(report),), _REPORT)
        plan = _decode((await link.recv(0, _PLAN)).payload, Placement)
        on_plan(plan)
        link.send(0, (_empty_message(),), _KNOWN)
        await link.recv(0, _KNOWN)
        return plan
    messages = [link.recv(other, _REPORT) for other in range(1, link.size)]
    reports = _drop_outdated([report, *[_decode((await message).payload, Report) for message in messages]])
    plan = make_placement(reports, link.hosts, *options_of(_common_spec(reports)))
    on_plan(plan)
    for other in range(1, link.size):
        link.send(other, (_encode(plan),), _PLAN)
    for other in range(1, link.size):
        await link.recv(other, _KNOWN)
    for other in range(1, link.size):
        link.send(other, (_empty_message(),), _KNOWN)
    return plan


def _empty_message() -> Tensor:
    return torch.zeros(1, dtype=torch.uint8)


def make_placement(
    reports: Sequence[Report],
    hosts: Sequence[int],
    partitions: Sequence[Partition],
    staleness: int | None,
    replicas: int,
) -> Placement:
    """Return the placement that follows from these reports, which are by rank.

    Raises:
        Disagreement: agents have different models or strategies.
    """
    spec = _common_spec(reports)
    agents = [rank for rank, report in enumerate(reports) if not (report.serves or report.leaving)]
    servers = [rank for rank, report in enumerate(reports) if report.serves and not report.leaving]
    last = _last_confirmed_plan(reports)
    copies = [_valid_copies(reports, last, partition.number) for partition in partitions]
    last_seen = {rank: report.last_seen for rank, report in enumerate(reports) if last and report.last_seen is not None}
    versions = [found[0][0].version if found else newest_version(i, last_seen) for i, found in enumerate(copies)]
    clock = min((version for version in versions if version >= 0), default=0) if last and staleness == 0 else None
    lost = {i: choose_source(i, last_seen, clock) for i, found in enumerate(copies) if not found}
    recovered = {i: source for i, source in lost.items() if source is not None}
    sources = [_newest_copies(found, clock) for found in copies]
    valid = [[rank for _, rank in found] for found in copies]
    for i, source in recovered.items():
        sources[i] = valid[i] = [source.rank]
    current = {partition.number: ranks for partition, ranks in zip(partitions, sources, strict=True)}
    sizes = [partition.nbytes for partition in partitions]
    chains = assign_replicas(sizes, servers or agents, hosts, replicas, current, agents if servers else ())
    if last:
        chains = tuple(chain if ranks else () for chain, ranks in zip(chains, sources, strict=True))
    return Placement(
        spec,
        tuple(reports[rank].uid for rank in agents),
        chains,
        tuple(map(tuple, sources)),
        tuple(map(tuple, valid)),
        clock,
        plan_recovery(
            recovered,
            {reports[rank].uid: seen for rank, seen in last_seen.items()},
            [report.clocks for report in reports],
        ),
        max(report.start_round for report in reports),
    )


def _drop_outdated(reports: Sequence[Report]) -> list[Report]:
    """Return the reports, without what processes have from before the last change of strategy.

    Servers are not told of such a change, and some agents learn of it late.
    """
    newest = max(report.start_round for report in reports)
    return [
        report
        if report.start_round == newest
        else Report(
            report.uid, report.serves, None, report.joined_at, 0, 0, {}, leaving=report.leaving, start_round=newest
        )
        for report in reports
    ]


def _last_confirmed_plan(reports: Sequence[Report]) -> int:
    """Return the number of the last placement that all its processes knew; 0: there was none."""
    plans = {report.latest_plan for report in reports} - {0}
    confirmed = [
        plan for plan in plans if all(report.latest_plan >= plan for report in reports if report.joined_at <= plan)
    ]
    return max(confirmed + [report.confirmed_plan for report in reports])


def _valid_copies(reports: Sequence[Report], last: int, partition: int) -> list[tuple[PartitionCopy, int]]:
    """Return the copies that contain everything that was answered, with their ranks, newest and primary first.

    ``last`` is the last confirmed placement. By it these are the copies of the replicas and, as long as one of them
    lacks the partition, those of the processes that keep it for them. A process that knows a later placement, which was
    not confirmed, has been told by it which copies are valid.
    """
    informed = [(rank, report) for rank, report in enumerate(reports) if last and report.latest_plan >= last]
    incomplete = any(partition in report.missing for _, report in informed if report.latest_plan == last)
    found = [
        (report.copies[partition], rank, report.latest_plan) for rank, report in informed if partition in report.copies
    ]
    copies = [(copy, rank) for copy, rank, plan in found if copy.place >= 0 or incomplete or plan > last]
    return sorted(copies, key=lambda x: (-x[0].version, -x[0].changes, x[0].place < 0, x[0].place, x[1]))


def _newest_copies(copies: Sequence[tuple[PartitionCopy, int]], clock: int | None) -> list[int]:
    """Return the ranks whose copies equal the first one, once those beyond step ``clock`` have returned to it."""
    first = copies[0][0] if copies else None
    return [
        rank
        for copy, rank in copies
        if first is not None
        and copy.changes == first.changes
        and copy.version >= (first.version if clock is None else clock)
    ]


def _common_spec(reports: Sequence[Report]) -> ModelSpec:
    specs = {msgspec.msgpack.encode(report.spec): report.spec for report in reports if report.spec is not None}
    if len(specs) != 1:
        raise Disagreement(
            f"agents have {len(specs)} different models, optimizers or strategies for the parameter server; give all "
            "agents the same"
        )
    return specs.popitem()[1]


def _encode(message: Report | Placement) -> Tensor:
    return torch.frombuffer(bytearray(msgspec.msgpack.encode(message)), dtype=torch.uint8)


def _decode[T](payload: Payload, kind: type[T]) -> T:
    try:
        return decode_msgpack(payload[0].numpy().data, kind)
    except (msgspec.MsgspecError, RecursionError, ValueError, IndexError) as e:
        raise ProtocolError(f"a message about partitions cannot be read: {e}; run the same version everywhere") from e
