"""Findings from what machines have measured about each other, and what to do about them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from msgspec import Struct

from stretto.monitoring.doctor.machine import Finding, MachineInfo
from stretto.monitoring.metrics import find_outlier, format_rate

_MAX_CLOCK_OFFSET: Final = 10e-3
"""Seconds by which clocks may differ."""
_ACCEPTABLE_LOSS: Final = 2e-3
_FAST_LINK: Final = 12.5e6
"""Bytes/s above which a link is never reported as slow."""


class LinkMeasurement(Struct, frozen=True, kw_only=True):
    """The connection to another machine.

    Attributes:
        offset: seconds by which its clock is ahead.
        delay: one-way delay in seconds.
        rate: bytes/s.
        lost: share of packets that were lost.
    """

    offset: float
    delay: float
    rate: float
    lost: float


class PeerReport(Struct, frozen=True, kw_only=True):
    """What is known of the machine at ``address``.

    Attributes:
        visits: it has reached this machine.
        facts: its description; None if this machine could not reach it.
        secret: whether it has the same secret; None if that is unknown.
        way: the connection to it.
        ways: what it has measured itself, by address.
        visitors: the machines that have reached it.
    """

    address: str
    visits: bool = False
    facts: MachineInfo | None = None
    secret: bool | None = None
    way: LinkMeasurement | None = None
    ways: Mapping[str, LinkMeasurement] = {}
    visitors: frozenset[str] = frozenset()


def network_findings(own: MachineInfo, own_address: str, peers: Sequence[PeerReport], port: int) -> Iterator[Finding]:
    """Yield findings about the connections. ``own_address``: the address of this machine among the peers."""
    everyone = {own_address, *(peer.address for peer in peers)}
    hubs = [own_address] * all(peer.visits for peer in peers)
    hubs += [peer.address for peer in peers if everyone <= {peer.address, *peer.visitors}]
    for peer in peers:
        if peer.secret is False:
            remedy = "give every machine the same secret, and the same version"
            yield Finding("bad", f"{peer.address} has another secret, or an earlier Stretto", remedy)
            continue
        if peer.facts is None or peer.way is None:
            yield _describe_unreached(peer, port, hubs)
            continue
        way = peer.way
        lost = f", {way.lost:.1%} lost" if way.lost > _ACCEPTABLE_LOSS else ""
        yield Finding("ok", f"{peer.address}: {format_rate(way.rate)}, {way.delay * 1e3:.1f} ms one way{lost}")
        yield from _compare(own, peer, way)
    yield from _find_bad_links(own_address, peers)


def _describe_unreached(peer: PeerReport, port: int, hubs: Sequence[str]) -> Finding:
    """``hubs``: the machines that all others reach."""
    if hubs:
        return Finding(
            "note",
            f"{peer.address} cannot be reached from this machine, but all machines reach {hubs[0]}",
            f"make {hubs[0]} the first machine of the run, and open the run's port there; that is enough",
        )
    remedy = f"all machines must reach one of them, at port {port} for this check"
    if peer.visits:
        return Finding("bad", f"{peer.address} can reach this machine, but cannot be reached from it", remedy)
    return Finding("bad", f"{peer.address} does not answer", f"run the same command there; if it runs, {remedy}")


def _compare(own: MachineInfo, peer: PeerReport, way: LinkMeasurement) -> Iterator[Finding]:
    assert peer.facts is not None
    peer_versions, own_versions = peer.facts.versions, own.versions
    for name in [name for name in own_versions if peer_versions.get(name) != own_versions[name]]:
        yield Finding(
            "note" if name == "python" else "bad",
            f"{peer.address} has {name} {peer_versions.get(name, 'unknown')}, this machine {own_versions[name]}",
            f"install the same {name} everywhere",
        )
    if abs(way.offset) > max(_MAX_CLOCK_OFFSET, way.delay):
        side = "ahead of" if way.offset > 0 else "behind"
        yield Finding(
            "bad",
            f"the clock of {peer.address} is {abs(way.offset) * 1e3:.0f} ms {side} this one's",
            "set both by chrony or systemd-timesyncd; otherwise the event logs of the machines do not line up",
        )


def _find_bad_links(own_address: str, peers: Sequence[PeerReport]) -> Iterator[Finding]:
    """Yield findings about links that are much worse than the others."""
    ranks = {own_address: 0} | {peer.address: rank for rank, peer in enumerate(peers, 1)}
    names = list(ranks)
    ways: dict[tuple[int, int], LinkMeasurement] = {}
    for peer in peers:
        if peer.way is not None:
            ways[0, ranks[peer.address]] = peer.way
        for address, way in peer.ways.items():
            if address in ranks and ranks[address] != ranks[peer.address]:
                pair = sorted((ranks[address], ranks[peer.address]))
                ways.setdefault((pair[0], pair[1]), way)
    slow = find_outlier({pair: 1 / way.rate for pair, way in ways.items()}, 1 / _FAST_LINK, factor=3.0)
    if slow is not None:
        who = " ↔ ".join(names[rank] for rank in slow.ranks)
        what = "the link of" if len(slow.ranks) == 1 else "the link"
        yield Finding(
            "bad",
            f"{what} {who} has {format_rate(1 / slow.value)}, others {format_rate(1 / slow.usual)}",
            "check its cable, its port (ethtool) and other traffic on it; strategy='auto' adapts to a slow link",
        )
    lossy = find_outlier({pair: way.lost for pair, way in ways.items()}, _ACCEPTABLE_LOSS, factor=3.0)
    if lossy is not None:
        who = " ↔ ".join(names[rank] for rank in lossy.ranks)
        yield Finding(
            "bad",
            f"packets are lost at {who}: {lossy.value:.1%}",
            "check the cable or the wireless connection; try bbr",
        )
