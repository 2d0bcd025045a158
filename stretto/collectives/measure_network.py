"""Measures the network between the agents: the longest delay and the lowest rate.

Each agent times some small messages to its right neighbor and back, then larger and larger ones, while the next is
expected to take little time. All agents do so at once, as in an all-reduce. (Small messages mostly measure how TCP
increases its sending rate, so the fastest one counts.) The worst values are collected up a binary tree and sent back
down, so that every agent uses the same numbers.
"""

from __future__ import annotations

import math
from typing import Final

import torch

from stretto.core import Link, Network

_PINGS = 4
_BURSTS = (64 << 10, 512 << 10, 4 << 20)
_MAX_SECONDS = 1.5
"""A larger message is only sent if it should take less than this."""
_TCP_ROUND_TRIPS: Final = 5
"""Round trips that TCP may need to reach its full rate."""
_PING, _PONG, _UP, _DOWN = range(4)


async def measure(link: Link) -> Network:
    """Return the one-way delay (s) and rate (bytes/s) of the slowest pair of neighbors.

    All agents get the same result.

    Raises:
        PeerLost: an agent left during the measurement.
    """
    if link.size == 1:
        return link.network
    (delay, rate), _ = await link.gather(_measure_neighbour(link), _answer_pings(link))
    worst = await _worst_of_all(link, torch.tensor([delay, 1.0 / rate], dtype=torch.float64))
    await link.flush()
    return round_network(Network(delay=float(worst[0]), rate=1.0 / float(worst[1])))


def round_network(network: Network) -> Network:
    """Round both values to powers of two, so that repeated runs on one network make the same choices."""
    return Network(*(float(2.0 ** round(math.log2(max(x, 1e-9)))) for x in (network.delay, network.rate)))


async def _measure_neighbour(link: Link) -> tuple[float, float]:
    """Return the one-way delay and the rate to the right neighbor."""
    right = (link.rank + 1) % link.size
    round_trip, rate, steady = float("inf"), 1.0, 1.0
    for nbytes in (*(1,) * _PINGS, *_BURSTS):
        if nbytes > _BURSTS[0] and nbytes / steady > _MAX_SECONDS:
            break
        begin = link.now()
        link.send(right, (torch.zeros(nbytes, dtype=torch.uint8),), _PING)
        await link.recv(right, _PONG)
        seconds = link.now() - begin
        round_trip = min(round_trip, seconds)
        if nbytes > 1:
            rate = max(rate, nbytes / max(seconds - round_trip, 1e-6))
            steady = max(steady, nbytes / max(seconds - _TCP_ROUND_TRIPS * round_trip, 1e-6))
    link.send(right, (torch.empty(0, dtype=torch.uint8),), _PING)
    return round_trip / 2, rate


async def _answer_pings(link: Link) -> None:
    """Answer the messages of the left neighbor until an empty one arrives."""
    left = (link.rank - 1) % link.size
    while (await link.recv(left, _PING)).payload[0].numel():
        link.send(left, (torch.zeros(1, dtype=torch.uint8),), _PONG)


async def _worst_of_all(link: Link, own: torch.Tensor) -> torch.Tensor:
    """Return the element-wise maximum over all agents."""
    children = [c for c in (2 * link.rank + 1, 2 * link.rank + 2) if c < link.size]
    for child in children:
        own = torch.maximum(own, (await link.recv(child, _UP)).payload[0])
    if link.rank:
        parent = (link.rank - 1) // 2
        link.send(parent, (own,), _UP)
        own = (await link.recv(parent, _DOWN)).payload[0]
    for child in children:
        link.send(child, (own,), _DOWN)
    return own
