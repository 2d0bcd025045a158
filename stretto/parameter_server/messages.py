"""Messages between agents and the servers that hold partitions: requests, answers and pushed gradients.

A message is a header of numbers, followed by the tensors that it is about. The header is one float64 tensor: integers
up to 2^53 are exact in it, and hyperparameters keep their precision.

    kind │ uid │ clock │ version │ weight │ lease │ extra …
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import torch
from torch import Tensor

from stretto.checkpoint.state_tree import dtype_named
from stretto.core import Message, Payload
from stretto.errors import ProtocolError

if TYPE_CHECKING:
    from stretto.parameter_server.partitioning import Partition


@dataclass(frozen=True, slots=True)
class Rows:
    """A sparse gradient of an embedding table.

    Attributes:
        rows: indices of the rows (int64 [r]), ascending, without duplicates.
        values: their gradients [r, width].
    """

    rows: Tensor
    values: Tensor


type Update = Tensor | Rows
"""The gradient of a partition: all elements (1-d), or some rows if the partition is of an embedding table."""


@dataclass(frozen=True, slots=True)
class Push:
    """What is known of a pushed gradient, beside its values.

    Attributes:
        uid: the agent.
        clock: the number of the agent's push; a repeated push has the same number.
        version: the version of the partition's values that the gradient was computed with.
        weight: how much the gradient counts: the samples in it, relative to a usual batch.
        hyper: the optimizer's hyperparameters, see
            :meth:`stretto.parameter_server.optimizers.OptimizerSpec.hyper`.
        lease: the number of the lease that it was computed from; -1: none.
        unused: parameters without a gradient, by
            :attr:`stretto.parameter_server.partitioning.PartitionEntry.parameter`.
    """

    uid: int
    clock: int
    version: int
    weight: float
    hyperparameters: tuple[float, ...]
    lease: int = -1
    unused: frozenset[int] = frozenset()


SKIP_STEP: Final = -1.0
"""The weight of a push by which an agent makes all agents skip this step (staleness 0 only)."""


def unused_parameters(pushes: Sequence[Push]) -> frozenset[int] | None:
    """Return the parameters without a gradient in any of these pushes; None if no step is to be taken."""
    unused = [push.unused for push in pushes if push.weight > 0]
    if not unused or any(push.weight < 0 for push in pushes):
        return None
    return frozenset.intersection(*unused)


def check_push(push: Push, update: Update, partition: Partition, hyperparameters: int) -> None:
    """Check that a push fits ``partition``, whose optimizer has the given number of ``hyperparameters``.

    Raises:
        ProtocolError: the update has a wrong length, dtype or kind, or unknown rows; or the push has a wrong number of
            hyperparameters.
    """
    who = f"agent {push.uid} pushed"
    dense = isinstance(update, Tensor)
    values = update if isinstance(update, Tensor) else update.values
    if dense == bool(partition.width):
        raise ProtocolError(
            f"{who} {'a dense gradient' if dense else 'rows'} to partition {partition.number}, which is "
            f"{'of an embedding table' if dense else 'not of an embedding table'}; {_SAME_MODEL}"
        )
    if values.dtype != dtype_named(partition.dtype):
        raise ProtocolError(
            f"{who} {values.dtype} to partition {partition.number}, which is torch.{partition.dtype}; {_SAME_MODEL}"
        )
    if isinstance(update, Rows):
        _check_rows(update, partition, who)
    elif update.shape != (partition.elements,):
        raise ProtocolError(
            f"{who} {update.numel()} elements to partition {partition.number}, which has {partition.elements}; "
            f"{_SAME_MODEL}"
        )
    if len(push.hyperparameters) != hyperparameters:
        raise ProtocolError(
            f"{who} {len(push.hyperparameters)} hyperparameters to partition {partition.number}, which expects "
            f"{hyperparameters}; give all agents the same optimizer"
        )


_SAME_MODEL: Final = "give all agents the same model"


def _check_rows(update: Rows, partition: Partition, who: str) -> None:
    rows, height = update.rows, partition.elements // partition.width
    if rows.dtype != torch.int64 or rows.dim() != 1 or update.values.shape != (len(rows), partition.width):
        raise ProtocolError(
            f"{who} values {list(update.values.shape)} of rows {list(rows.shape)} ({rows.dtype}) "
            f"to partition {partition.number}, whose rows have {partition.width} elements; {_SAME_MODEL}"
        )
    if len(rows) and (rows[0] < 0 or rows[-1] >= height or not bool((rows[1:] > rows[:-1]).all())):
        raise ProtocolError(
            f"{who} rows to partition {partition.number} that are not ascending and unique from 0 to {height - 1}"
        )


REQUEST, ANSWER, VALUES, SAMPLES_ANSWER, STATE, STATE_RECEIVED = range(6)
"""Tags on a partition's link. ``REQUEST``: a request. ``ANSWER``: an answer. ``VALUES``: large values, sent apart from
their answer so that they are received in place. ``SAMPLES_ANSWER``: an answer about samples. ``STATE``: a partition for
a new replica. ``STATE_RECEIVED``: the new replica has it."""

LARGE_BYTES: Final = 64 << 10
"""Values of at least this many bytes are sent apart from their answer."""

PUSH, PAUSE, LEASE, RETURN_LEASE, START_PASS, LOAD, STEP, PULL, LOOK_UP, READ_STATUS, COPY = range(11)
"""Kinds of requests. Those before ``PULL`` change the partition and pass through all its replicas. The others go to the
last replica, except for a pull that all replicas must know of. With ``STEP`` a replica tells the next one of the pushes
of all agents."""

GRANTED, BARRIER, END, WAIT = range(4)
"""Answers to a request for samples: a lease; stop at a barrier first; no samples are left; none are free yet."""

UNCHANGED, ALL_VALUES, ENCODED_CHANGE, SOME_ROWS, PARTITION_COPY, WRITTEN_IN_PLACE = range(6)
"""What an answer contains: nothing, since the agent has the newest values; all values; the encoded difference to the
agent's values; changed rows; the whole state of the partition; nothing, since the values were written to shared
memory."""

_HEADER_LENGTH: Final = 6


@dataclass(frozen=True, slots=True)
class Request:
    """The header of a request.

    Attributes:
        kind: such as ``PUSH``.
        uid: the agent that sends it.
        clock: the agent's pushes so far, including this one.
        version: the version of the values that the agent has, or computed the gradient with; -1: none.
        weight: of a push, see :class:`Push`; of a pull, 1 if all replicas must know of it.
        lease: the number of the lease that was trained, or that the agent was given last.
        extra: hyperparameters or options.
    """

    kind: int
    uid: int
    clock: int = 0
    version: int = -1
    weight: float = 1.0
    lease: int = -1
    extra: tuple[float, ...] = ()

    @property
    def changes_state(self) -> bool:
        """Whether the request changes the partition, or what its replicas know of an agent."""
        return self.kind < PULL or (self.kind < READ_STATUS and self.weight > 0)

    def encode_header(self) -> Tensor:
        return encode_numbers(self.kind, self.uid, self.clock, self.version, self.weight, self.lease, *self.extra)


def read_request(message: Message) -> tuple[Request, Payload]:
    """Return the request in ``message``, and the tensors that came with it.

    Raises:
        ProtocolError: it is not a request.
    """
    header = message.payload[0] if message.payload else None
    if header is None or header.dtype != torch.float64 or header.numel() < _HEADER_LENGTH:
        raise ProtocolError(
            f"agent {message.src} sent something other than a request: "
            "make sure that all agents run the same version and strategy"
        )
    kind, uid, clock, version, weight, lease, *extra = header.tolist()
    if not 0 <= kind <= COPY:
        raise ProtocolError(
            f"agent {message.src} sent a request of unknown kind {kind}: run the same version everywhere"
        )
    request = Request(int(kind), int(uid), int(clock), int(version), weight, int(lease), tuple(extra))
    return request, message.payload[1:]


def encode_bytes(data: bytes) -> Tensor:
    """Return ``data`` as a tensor (uint8)."""
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def encode_numbers(*values: float) -> Tensor:
    """Return a header, or a part of one. An array is three times as fast as ``torch.tensor`` of a tuple."""
    return torch.frombuffer(array("d", values), dtype=torch.float64)
