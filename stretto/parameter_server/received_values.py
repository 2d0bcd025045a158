"""The parameter values that an agent has received from the servers, and which version of them."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

import torch
from torch import Tensor

from stretto.codecs.identity import Identity
from stretto.core import CodecState, Payload
from stretto.parameter_server.messages import ALL_VALUES, ENCODED_CHANGE, LOOK_UP, PUSH, SOME_ROWS, UNCHANGED, Request
from stretto.parameter_server.partitioning import Partition
from stretto.parameter_server.push_codec import PushCodec
from stretto.strategies.server_options import ServerOptions


class BufferLookup(Protocol):
    """Finds an agent's gradients and values in memory, by partition."""

    def gradient(self, partition: Partition) -> Payload:
        """Return what is pushed: all elements (1-d), or rows (int64) of an embedding table and their elements."""
        ...

    def values(self, partition: Partition) -> Tensor: ...


@dataclass(frozen=True, slots=True)
class _LastRead:
    """Describes the values of a partition that were received last.

    Attributes:
        version: their version; -1: there are none.
        exact: whether they are equal to those of the server, and not rounded by a codec.
        members: uids of the agents, by rank.
        clocks: for each member, up to which clock its pushes are in the values; empty: up to ``version``.
    """

    version: int
    exact: bool = True
    members: tuple[int, ...] = ()
    clocks: Sequence[int] = ()


_NOTHING_READ: Final = _LastRead(-1)


class ReceivedValues:
    """The values of all partitions, which lie in the agent's memory.

    Args:
        partitions: all partitions of the model.
        options: options of the parameter server.
        codec: the compression of pushes.
        buffers: finds the values in memory.
    """

    def __init__(
        self, partitions: Sequence[Partition], options: ServerOptions, codec: PushCodec, buffers: BufferLookup
    ) -> None:
        self._partitions, self._options, self._codec, self._buffers = partitions, options, codec, buffers
        self._row_versions = {
            p.number: torch.full((p.elements // p.width,), -1) for p in partitions if p.width and options.lazy
        }
        """The version in which the agent has each row of an embedding table, where rows are looked up."""
        self._pull_states: list[CodecState] = [None] * len(partitions)
        self.clear()

    def clear(self) -> None:
        """Forget all versions, since this agent was excluded."""
        self._versions = [-1] * len(self._partitions)
        self._last_read: list[_LastRead] = [_NOTHING_READ] * len(self._partitions)

    # What the agent has

    def values_of(self, partition: int) -> Tensor:
        """Return the agent's values of a partition."""
        return self._buffers.values(self._partitions[partition])

    @property
    def last_versions(self) -> tuple[int, ...]:
        """The versions that were received last, by partition."""
        return tuple(read.version for read in self._last_read)

    def exact_partitions(self, incomplete: Collection[int]) -> tuple[int, ...]:
        """Return the partitions whose values are those of the server, except those that are ``incomplete``."""
        return tuple(i for i, read in enumerate(self._last_read) if read.exact and i not in incomplete)

    def clocks(self, partition: int) -> dict[int, int]:
        """Return, by uid, up to which clock each agent's pushes are in this agent's values."""
        read = self._last_read[partition]
        return dict(zip(read.members, read.clocks or [read.version] * len(read.members), strict=True))

    def row_versions(self, partition: int) -> Tensor | None:
        """Return the version in which the agent has each row of an embedding table; None if it always has all rows."""
        return self._row_versions[partition].clone() if partition in self._row_versions else None

    def cached_rows(self, partition: int) -> Payload:
        """Return the rows of an embedding table that the agent has, their versions and their elements."""
        versions = self._row_versions[partition]
        rows = (versions >= 0).nonzero().flatten()
        return rows, versions[rows], self.values_of(partition).view(-1, self._partitions[partition].width)[rows]

    # Versions for requests

    def version_to_pull(self, partition: int) -> int:
        """Return the version from which on changes are needed; -1 if all values are."""
        if self._options.pull != Identity():
            return -1
        rows = self._row_versions.get(partition)
        return self._versions[partition] if rows is None else int(rows.min())

    def versions_of_rows(self, partition: int, rows: Tensor) -> Tensor:
        """Return the versions in which the agent has these rows of an embedding table."""
        return self._row_versions[partition][rows]

    def version_of_gradient(self, partition: int, gradient: Payload) -> int:
        """Return the version of the oldest values that a gradient was computed with."""
        looked_up = partition in self._row_versions and len(gradient) > 0 and len(gradient[0]) > 0
        return int(self._row_versions[partition][gradient[0]].min()) if looked_up else self._versions[partition]

    def forget_version(self, partition: int) -> None:
        """Pull all values of this partition next time, since the agent's may differ from the server's."""
        self._versions[partition] = -1

    # Answers

    def expect_loaded_values(self) -> None:
        """All agents load states into the servers, so all will have the same values."""
        self._last_read = [_LastRead(0)] * len(self._partitions)

    def store(
        self,
        partition: int,
        request: tuple[Request, Payload],
        answer: tuple[int, int, Sequence[int]],
        body: Payload,
        members: tuple[int, ...],
    ) -> None:
        """Store the values in an answer.

        Args:
            request: what was asked.
            answer: the kind of the answer, the version of the values, and the clocks of all agents.
            body: the values, as far as they were not received in place.
            members: uids of the agents, by rank.
        """
        kind, version, clocks = answer
        self._write(self._partitions[partition], kind, body)
        self._record_version(*request, partition, version)
        exact = kind != ENCODED_CHANGE and (kind != UNCHANGED or self._last_read[partition].exact)
        self._last_read[partition] = _LastRead(version, exact, members, clocks)

    def _record_version(self, request: Request, body: Payload, partition: int, version: int) -> None:
        """Record the version of the values that answered ``request``."""
        self._versions[partition] = version
        if partition in self._row_versions and request.kind == LOOK_UP:
            self._row_versions[partition][body[0]] = version
        elif partition in self._row_versions and request.kind != PUSH:
            self._row_versions[partition].fill_(version)

    def _write(self, partition: Partition, kind: int, body: Payload) -> None:
        values = self._buffers.values(partition)
        if kind == ALL_VALUES and body:  # without a body they were received in place
            if body[0].data_ptr() != values.data_ptr():
                values.copy_(body[0])
        elif kind == SOME_ROWS:
            values.view(-1, partition.width)[body[0]] = body[1].view(-1, partition.width)
        elif kind == ENCODED_CHANGE:
            info = self._codec.tensor_info(partition.number)
            state = self._pull_states[partition.number]
            if state is None:
                state = self._options.pull.init(info)
            change, self._pull_states[partition.number] = self._options.pull.decode(body, info, state)
            values.add_(change.reshape(-1))
