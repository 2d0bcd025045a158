"""The counters of an agent: bytes, seconds and pushes since it joined the run."""

from __future__ import annotations

from dataclasses import dataclass, field

from stretto.transport.tcp_info import PeerStats


@dataclass(frozen=True, slots=True)
class Report:
    """What an agent has counted since it joined the run.

    The mesh counts bytes, the communicator process adds its CPU time and the compression, and the training process adds
    the time that it has waited. What nobody has counted is 0.

    Attributes:
        bytes_sent, bytes_received: Bytes that went through its connections. An exchange in shared memory has none.
        wire_sent, wire_received: The same with TCP/IP and Ethernet headers and retransmissions, as the kernel counts
            them; 0 for Unix sockets.
        connections: The number of connections.
        waiting: Seconds in which the training waited for an exchange.
        seconds: Seconds since the start.
        communicator_cpu: CPU seconds of the communicator process.
        codec_cpu: The part of these that was spent on compression.
        dense, coded: Bytes before and after compression.
        staleness: With parameter servers: how many pushes arrived how many pushes late, until the last synchronization
            (for the first partition, of all agents).
        retransmitted: The part of ``wire_sent`` that the kernel sent again.
        peers: Statistics of the connections to other machines.
    """

    bytes_sent: int = 0
    bytes_received: int = 0
    wire_sent: int = 0
    wire_received: int = 0
    connections: int = 0
    waiting: float = 0.0
    seconds: float = 0.0
    communicator_cpu: float = 0.0
    codec_cpu: float = 0.0
    dense: int = 0
    coded: int = 0
    staleness: dict[int, int] = field(default_factory=dict)
    retransmitted: int = 0
    peers: tuple[PeerStats, ...] = ()
