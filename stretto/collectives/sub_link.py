"""Views of a link: one limited to some of the agents, and one that lets several exchanges share a link."""

from __future__ import annotations

from collections.abc import Awaitable, Generator
from dataclasses import dataclass
from typing import Any, Final

from torch import Tensor

from stretto.core import Link, Message, Network, Payload
from stretto.core.link import ANY, HostMemory
from stretto.errors import UsageError


class SubgroupLink:
    """A link between ``ranks`` only, which are renumbered from 0. This agent must be one of them.

    The all-reduce of the transport is not available, because it always includes all agents.

    Args:
        network: measured values for these agents.
    """

    def __init__(self, link: Link, ranks: tuple[int, ...], network: Network) -> None:
        self._link, self._ranks, self.network = link, ranks, network
        self.rank, self.size = ranks.index(link.rank), len(ranks)
        self.hosts = tuple(link.hosts[rank] for rank in ranks)
        self.sleep, self.gather, self.flush, self.now = link.sleep, link.gather, link.flush, link.now

    @property
    def idle(self) -> bool:
        return self._link.idle

    def send(self, dst: int, payload: Payload, tag: int = 0) -> None:
        self._link.send(self._ranks[dst], payload, tag)

    def recv(self, src: int = ANY, tag: int = 0, into: Tensor | None = None) -> Awaitable[Message]:
        if src == ANY:
            raise UsageError(
                f"agent {self._link.rank} cannot receive from any agent of the group {self._ranks}: name one"
            )
        return _ReceiveFrom(self._link.recv(self._ranks[src], tag, into), src)


@dataclass(frozen=True, slots=True)
class _ReceiveFrom:
    """A started receive whose source has another rank in the subgroup."""

    arrival: Awaitable[Message]
    src: int

    def __await__(self) -> Generator[Any, Any, Message]:
        message = yield from self.arrival.__await__()
        return Message(self.src, message.payload)


_TAGS_PER_LINK: Final = 1 << 24


class TaggedLink:
    """The link for exchange ``number`` of several that run concurrently; each has its own range of tags.

    The all-reduce of the transport is not available, because its calls must have the same order at all agents.
    """

    def __init__(self, link: Link, number: int) -> None:
        self._link, self._base = link, number * _TAGS_PER_LINK
        self.rank, self.size, self.hosts = link.rank, link.size, link.hosts
        self.host_memory: HostMemory | None = getattr(link, "host_memory", None)
        self.sleep, self.gather, self.flush, self.now = link.sleep, link.gather, link.flush, link.now

    @property
    def network(self) -> Network:
        return self._link.network

    @property
    def idle(self) -> bool:
        return self._link.idle

    def send(self, dst: int, payload: Payload, tag: int = 0) -> None:
        self._link.send(dst, payload, self._base + tag)

    def recv(self, src: int = ANY, tag: int = 0, into: Tensor | None = None) -> Awaitable[Message]:
        return self._link.recv(src, self._base + tag, into)
