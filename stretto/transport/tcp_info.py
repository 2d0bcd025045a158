"""Statistics of a TCP connection from the kernel: ``struct tcp_info`` of linux/tcp.h, read by getsockopt (tcp(7))."""

from __future__ import annotations

import socket
import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

_NBYTES: Final = 232
_HEADERS: Final = 66
"""Header bytes of a segment: 14 + 20 + 32 (Ethernet, IPv4, TCP with timestamps)."""
_LIMITED = 7
"""Offset of a flag in the struct: the measured delivery rate was limited by the sender, not by the network."""
_RTT, _RECEIVED, _SEGMENTS, _LEAST_RTT, _DELIVERY, _SENT = 68, 128, 136, 148, 160, 200
"""Offsets in the struct: smoothed round-trip time (µs); bytes received; segments sent and received; the minimal
round-trip time of the last minutes (µs); the latest delivery rate (bytes/s) that the network limited; bytes sent,
and the part of them that was retransmitted.
"""
_FILLED: Final = 1.25
"""A round-trip time this many times the minimum means that packets queue, so the network is saturated."""
_QUEUED: Final = 3.0
"""Up to this many times the minimum, a round-trip time counts as the network's; beyond, queued data dominates it."""


class PeerStats(NamedTuple):
    """Statistics of the connection to process ``uid`` on another machine; the other fields are those of
    :class:`TcpStats`.
    """

    uid: int
    delay: float
    rate: float
    saturated: bool
    sent: int
    retransmitted: int


class TcpStats(NamedTuple):
    """Statistics of one connection; all zero where the kernel has none.

    Attributes:
        sent, received: bytes on the network, including headers and retransmissions.
        retransmitted: the part of ``sent`` that was sent again.
        delay: one-way delay in seconds.
        rate: recent delivery rate in bytes/s. It is the capacity of the network if ``saturated``; otherwise the
            capacity may be higher.
        saturated: whether the network limited the rate.
    """

    sent: int = 0
    received: int = 0
    retransmitted: int = 0
    delay: float = 0.0
    rate: float = 0.0
    saturated: bool = False


def read_tcp_stats(sock: socket.socket, sent: int, received: int) -> TcpStats:
    """Return the statistics of a connection; ``sent`` and ``received`` (payload bytes) are used where the kernel
    reports none.
    """
    if sock.family == socket.AF_UNIX:
        return TcpStats()
    raw = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _NBYTES)
    if len(raw) < _SENT + 16:
        return TcpStats(sent, received)
    rtt, least = (struct.unpack_from("=I", raw, at)[0] for at in (_RTT, _LEAST_RTT))
    segments_sent, segments_received = struct.unpack_from("=II", raw, _SEGMENTS)
    (rate,) = struct.unpack_from("=Q", raw, _DELIVERY)
    (bytes_received,) = struct.unpack_from("=Q", raw, _RECEIVED)
    bytes_sent, retransmitted = struct.unpack_from("=QQ", raw, _SENT)
    delay = rtt if rtt > _QUEUED * least else least
    saturated = not raw[_LIMITED] & 1 and rtt > _FILLED * least
    return TcpStats(
        bytes_sent + segments_sent * _HEADERS,
        bytes_received + segments_received * _HEADERS,
        retransmitted,
        delay / 2e6,
        float(rate),
        saturated,
    )


def read_round_trip(sock: socket.socket) -> float:
    """Return the shortest recent round trip of a TCP connection in seconds; 0 if the kernel does not tell."""
    raw = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _NBYTES)
    micros: int = struct.unpack_from("=I", raw, _LEAST_RTT if len(raw) >= _LEAST_RTT + 4 else _RTT)[0]
    return micros / 1e6


def add_up(lanes: Sequence[TcpStats]) -> TcpStats:
    """Return the statistics of connections that share a route."""
    sent, received, retransmitted, delays, rates, saturated = zip(*lanes, strict=True)
    return TcpStats(sum(sent), sum(received), sum(retransmitted), min(delays), sum(rates), all(saturated))
