"""What an agent sends with a push: its gradients, encoded, or as references by which a server finds them in memory."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from stretto.codecs.identity import Identity
from stretto.core import Payload
from stretto.parameter_server.partitioning import Partition
from stretto.parameter_server.push_codec import PushCodec
from stretto.parameter_server.received_values import BufferLookup
from stretto.strategies.server_options import ServerOptions


def has_references(partition: Partition, body: Payload) -> bool:
    """Return whether the int64 tensors of a request refer to shared memory. The last one is for the new values."""
    return not partition.width and bool(body) and body[-1].dtype == torch.int64


def referenced_bytes(partition: Partition, body: Payload) -> int:
    """Return the size of the gradient that a request passes through shared memory; 0 if it passes none."""
    return partition.nbytes * sum(x.dtype == torch.int64 for x in body[:-1]) if has_references(partition, body) else 0


class PushPayloads:
    """Makes the payloads of one agent's pushes.

    Args:
        share_memory: see :class:`stretto.parameter_server.client.Client`.
    """

    def __init__(
        self,
        options: ServerOptions,
        codec: PushCodec,
        buffers: BufferLookup,
        share_memory: Callable[[Tensor], Tensor | None],
    ) -> None:
        self._options, self._codec, self._buffers, self._share_memory = options, codec, buffers, share_memory
        self._references: dict[tuple[int, int], Tensor | None] = {}

    def gradient(self, partition: Partition) -> Payload:
        """Return the gradient of a partition as it is sent: rows, encoded, or a reference to shared memory."""
        gradient = self._buffers.gradient(partition)
        if partition.width:
            return gradient
        number = partition.number
        destination = self.values_reference(partition)
        can_refer = bool(destination) and not self._codec.modifies(number)  # see has_references()
        reference = self._reference(number, 0, gradient[0]) if can_refer else None
        body = self._codec.encode(number, gradient[0]) if reference is None else (reference,)
        return (*body, *destination)

    def values_reference(self, partition: Partition) -> Payload:
        """Return a reference to this agent's values, where the server may write the new ones; empty if it cannot."""
        exact = not partition.width and self._options.pull == Identity()
        reference = self._reference(partition.number, 1, self._buffers.values(partition)) if exact else None
        return () if reference is None else (reference,)

    def _reference(self, partition: int, kind: int, x: Tensor) -> Tensor | None:
        """Return a reference to ``x`` in shared memory: the gradient (0) or the values (1) of a partition.

        References are created once, since both always stay in the same place.
        """
        key = partition, kind
        if key not in self._references:
            self._references[key] = self._share_memory(x)
        return self._references[key]
