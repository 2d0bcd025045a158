"""What streams provide to an agent: the loader that ``agent.stream()`` returns."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final

import numpy as np
import torch

from stretto.agent.components import AgentComponents
from stretto.agent.loaders import ShardRequest
from stretto.data import describe_loader
from stretto.streams import MessageLoader
from stretto.streams.shard import MessageShard
from stretto.streams.stream import MessageStream
from stretto.training.buckets.bucket import Requests
from stretto.training.peers import MAX_BYTES, Peers
from stretto.training.position import Position
from stretto.training.step import Meeting, Step

_CALL: Final = "agent.stream()"
_HEADER: Final = 8
"""Bytes for the length of what follows."""
_FIRST: Final = 1 << 12
"""Bytes that are sent at once. Only more take further exchanges."""


def _create_loader(
    components: AgentComponents,
    source: Any,
    batch_size: int,
    collate_fn: Callable[[list[Any]], Any] | None,
    observe: Callable[[Any], None],
    **settings: Any,
) -> MessageLoader:
    """Return a loader of messages. See :meth:`stretto.agent.Agent.stream`."""
    stream = MessageStream(source, same_shape=collate_fn is None, **settings)
    components.own_batches.close()
    group = MessageExchange(components.position, components.peers, components.step)
    options = ShardRequest(
        replace(describe_loader(stream, batch_size, collate_fn=collate_fn), shuffle=False),
        epochs=1,
        balance=False,
        meeting=Meeting(),
        create_shard=partial(MessageShard, group=group),
        reads_dataset=False,
    )
    return components.loaders.create(partial(MessageLoader, observe=observe), options, lambda: iter(stream))


FEATURE: Final = _create_loader


class MessageExchange:
    """Implements :class:`stretto.streams.shard.AgentGroup`. All agents call it between the same two steps."""

    def __init__(self, position: Position, peers: Peers, step: Step) -> None:
        self._position, self._peers, self._step = position, peers, step

    @property
    def place(self) -> tuple[int, int]:
        """The rank of this agent among the present ones, and their number."""
        return self._position.rank, self._position.size

    def wants_checkpoint(self) -> bool:
        """Return whether something is trained that is in no checkpoint, and the last one is not very recent."""
        return self._step.services.checkpoint_is_worthwhile()

    def request_checkpoint(self) -> None:
        """Write a checkpoint before the next batch, with all that the agents have trained since their last exchange."""
        self._step.synchronize()
        self._step.services.on_checkpoint_requests(Requests(checkpoint=True))

    def share(self, offer: Callable[[], bytes]) -> bytes | None:
        """Return on all agents what ``offer()`` returns on the first one, which may take as long as it likes.

        Returns None on all agents if the members have changed. An agent that waits to join calls its own ``offer()``.
        """
        if self._peers.is_alone:
            return offer()
        self._step.wait_for_exchange()
        members = self._position.members
        own = offer() if self._position.rank == 0 else b""
        received, start, length = bytearray(), 0, _FIRST - _HEADER
        sent = len(own).to_bytes(_HEADER, "little") + own if own else b""
        while start < length + _HEADER:
            count = min(MAX_BYTES, length + _HEADER - start)
            piece = torch.frombuffer(bytearray(sent[start : start + count].ljust(count, b"\0")), dtype=torch.uint8)
            chosen = self._peers.choose_first(piece, _CALL)
            if chosen is None:
                return own or offer()
            if self._position.members != members:
                return None
            received += chosen.numpy().tobytes()
            length = int.from_bytes(received[:_HEADER], "little")
            start += count
        return bytes(received[_HEADER : _HEADER + length])

    def gather(self, own: bytes) -> list[bytes] | None:
        """Return the ``own`` of each agent, by rank; only that of this one if it waits to join.

        Returns None on all agents if the members have changed.
        """
        members = self._position.members
        parts = self._peers.gather_bytes(torch.from_numpy(np.frombuffer(own, np.uint8).copy()), _CALL)
        if parts is None or self._position.members != members:
            return None
        return [part.numpy().tobytes() for part in parts]
