"""The memory through which pseudo-gradients are exchanged, and the rounds of a full synchronization.

A small model has memory for all its buckets, and a full synchronization is one round. A large model is *streamed*: it
is exchanged in consecutive rounds of about a sixteenth each. While one round is on the network, the mean of the round
before is applied, and the next one is written. So three buffers of the size of a round are enough, and they take turns.
Two are enough where the mean stays encoded until the round ends, and then replaces what was sent.

A split model is never streamed. If its codec keeps the mean encoded, its GPU writes all buckets as the only round. Then
only the pages that hold payloads are touched.

Each round waits for two or three delays of the network. Between distant agents rounds are therefore merged, which takes
more memory. The pieces stay the same, and so do the results.

Each round is applied by all surviving agents or by none, so a death leaves them equal. Only the last round commits the
batches, and only there can agents join. If an agent dies between two rounds, its updates stay in the part of the model
that was exchanged before, and its samples are trained again. Undoing that would need another copy of the model.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import Final, cast

import torch
from torch import Tensor, nn

from stretto.training.buckets.bucket import (
    EXTRA_NUMEL,
    Bucket,
    BucketEntry,
    BucketOptions,
    BucketPlan,
    make_buckets,
    padded_bytes,
    plan_buckets,
)
from stretto.training.buckets.pieces import Piece, divide
from stretto.training.interface import BucketExchange

_ROUNDS: Final = 16
"""The size of the model in rounds. Saved runs have the state of their codecs by the pieces that follow from it."""
_DELAYS: Final = 64
"""Rounds are merged until sending one takes this many delays. On long links the measured rate is far too low."""
_MIN_DELAY: Final = 1e-3
"""Seconds of a delay below which rounds are not merged."""
_MAX_MERGED_BYTES: Final = 256 << 20
type _Round = list[tuple[Piece, BucketPlan]]


@dataclass(frozen=True, slots=True)
class Transfer:
    """A piece of a bucket, and the memory in which it is exchanged."""

    piece: Piece
    memory: Bucket

    @property
    def exchange(self) -> BucketExchange:
        return BucketExchange(self.piece.number, self.memory.flat, self.memory.mean)


class Transfers:
    """Lays out the buckets of these ``fragments`` of parameters.

    Args:
        buffers: the number of elements of model buffers, and their dtype. They belong to the last fragment.
        one_at_a_time: whether the buckets of a fragment are only used from the start of its exchange until the mean is
            applied, before the next exchange. Only then can a model be streamed.
        divides: whether buckets may be divided.
        in_place: whether the mean of a streamed model replaces what was sent.
        compression: how many times fewer bytes the codec sends.

    Attributes:
        buckets: the buckets of all fragments, in order. If the model is streamed, all fragments use the same memory,
            and most of it is never touched unless a fragment is exchanged alone.
        fragments: for each fragment, the indices of its buckets.
        pieces: for each bucket, its pieces.
        is_streamed: whether a full synchronization has several rounds.
    """

    def __init__(
        self,
        fragments: Sequence[Sequence[nn.Parameter]],
        buffers: tuple[int, torch.dtype],
        options: BucketOptions,
        max_bytes: int,
        *,
        one_at_a_time: bool,
        divides: bool,
        in_place: bool = False,
        compression: float = 1.0,
    ) -> None:
        self._options, self._in_place, self._compression = options, in_place, compression
        model_bytes = sum(p.nbytes for parameters in fragments for p in parameters)
        round_bytes = model_bytes // _ROUNDS
        is_streamed = one_at_a_time and 0 < options.min_round_bytes <= round_bytes and not _share_memory(fragments)
        self.is_streamed = is_streamed
        layouts = [(ps, buffers[0] if i == len(fragments) else 0) for i, ps in enumerate(fragments, 1)]
        if is_streamed:
            largest = max(_fragment_bytes(parameters, numel, max_bytes, buffers[1]) for parameters, numel in layouts)
            self._memory = options.allocate(largest if in_place else 2 * largest)
        self.buckets: list[Bucket] = []
        self.fragments: list[list[int]] = []
        for parameters, numel in layouts:
            own = options
            if is_streamed:
                own = replace(options, allocate=_allocator(self._memory), separate_mean=not in_place)
            buckets = make_buckets(parameters, numel, own, max_bytes, buffers[1])
            self.fragments.append(list(range(len(self.buckets), len(self.buckets) + len(buckets))))
            self.buckets += buckets
        piece_bytes = round_bytes if is_streamed and divides else None
        self.pieces = [divide(index, bucket, piece_bytes) for index, bucket in enumerate(self.buckets)]
        for bucket, pieces in zip(self.buckets, self.pieces, strict=True):
            bucket.piece_stops = tuple(piece.stop for piece in pieces) if len(pieces) > 1 else ()
        self._planned = self._plan_rounds(round_bytes) if is_streamed else []
        self._laid_out: tuple[list[int], list[list[Transfer]]] = [], []
        on_device = any(not (p.is_cpu or p.is_meta) for bucket in self.buckets for p in bucket.parameters)
        self._is_one_round = one_at_a_time and in_place and on_device and not options.min_round_bytes

    @property
    def rounds(self) -> list[list[Transfer]]:
        """Those of a full synchronization; empty if whole buckets are written and applied in CPU memory."""
        if self._is_one_round:
            return [[Transfer(piece, bucket) for (piece,), bucket in zip(self.pieces, self.buckets, strict=True)]]
        rounds = _merge(self._planned, self._merged_bytes())
        if (lengths := list(map(len, rounds))) != self._laid_out[0]:
            self._laid_out = lengths, self._lay_out(rounds)
        return self._laid_out[1]

    def rounds_of(self, buckets: Sequence[int]) -> list[list[Transfer]]:
        """Return the rounds in which a streamed model exchanges only these buckets."""
        rounds = ([(piece, plan) for piece, plan in round if piece.bucket in buckets] for round in self._planned)
        return self._lay_out([round for round in rounds if round]) if self.is_streamed else []

    @property
    def used_bytes(self) -> int:
        """How much of the memory of a streamed model its full synchronizations, or else its fragments, use."""
        if len(self.fragments) > 1:
            own = max(sum(self.buckets[i].flat.nbytes for i in fragment) for fragment in self.fragments)
            return own if self._in_place else 2 * own
        sizes = sorted(sum(transfer.memory.flat.nbytes for transfer in round) for round in self.rounds)
        return sum(sizes[-2:]) + (0 if self._in_place else sizes[-1])

    def exchanges(self, indices: Sequence[int]) -> list[BucketExchange]:
        """Return what is exchanged of these buckets, in their own memory."""
        return [
            BucketExchange(piece.number, piece.of_flat(self.buckets[i].flat), piece.of_flat(self.buckets[i].mean))
            for i in indices
            for piece in self.pieces[i]
        ]

    def _plan_rounds(self, round_bytes: int) -> list[_Round]:
        rounds: list[_Round] = []
        for piece in (piece for pieces in self.pieces for piece in pieces):
            bucket = self.buckets[piece.bucket]
            extras = len(piece.rows) + EXTRA_NUMEL + (bucket.buffer_elements.numel() if piece.is_last else 0)
            edges = pairwise([0, *accumulate(x.numel() for x in piece.select(bucket.parameters))])
            entries = tuple(BucketEntry(i, start, stop) for i, (start, stop) in enumerate(edges))
            plan = BucketPlan(bucket.plan.dtype, entries, piece.numel, piece.numel + extras)
            if not rounds or _round_bytes(rounds[-1]) + padded_bytes(plan) > round_bytes:
                rounds.append([])
            rounds[-1].append((piece, plan))
        return rounds

    def _merged_bytes(self) -> float:
        network = self._options.network()
        if network is None or network.delay < _MIN_DELAY:
            return 0.0
        return min(_MAX_MERGED_BYTES, _DELAYS * network.delay * network.rate * self._compression)

    def _lay_out(self, rounds: Sequence[_Round]) -> list[list[Transfer]]:
        """Give the rounds their buffers, in the memory of the buckets if that is large enough."""
        size, count = max(map(_round_bytes, rounds)), 2 if self._in_place else 3
        if count * size > len(self._memory):
            self._memory = self._options.allocate(count * size)
        buffers = [self._memory[i * size : (i + 1) * size] for i in range(count)]
        # A round is written where the mean of the one before the last was, and its mean where the last one was written.
        return [
            self._place(round, buffers[i % count], None if self._in_place else buffers[(i - 1) % count])
            for i, round in enumerate(rounds)
        ]

    def _place(self, round: _Round, sent: Tensor, means: Tensor | None) -> list[Transfer]:
        transfers, at = [], 0
        for piece, plan in round:
            span = slice(at, at + plan.numel * plan.dtype.itemsize)
            flat, mean = sent[span].view(plan.dtype), None if means is None else means[span].view(plan.dtype)
            rows = cast(list[nn.Parameter], piece.select(self.buckets[piece.bucket].parameters))
            transfers.append(Transfer(piece, Bucket(plan, flat, rows, mean, self._options.gradient_noise)))
            at += padded_bytes(plan)
        return transfers


def _merge(rounds: Sequence[_Round], max_bytes: float) -> list[_Round]:
    """Merge neighbors up to this size. The last round stays: an agent that joins in it does not know the network."""
    merged: list[_Round] = []
    for round in rounds[:-1]:
        if not merged or _round_bytes([*merged[-1], *round]) > max_bytes:
            merged.append([])
        merged[-1] += round
    return [*merged, *rounds[-1:]]


def _share_memory(fragments: Sequence[Sequence[Tensor]]) -> bool:
    """Whether two parameters overlap. Then the round that updates one would change the pseudo-gradient of the other."""
    spans = sorted(
        (str(p.device), p.data_ptr(), _span(p)) for ps in fragments for p in ps if p.numel() and not p.is_meta
    )
    return any(a[0] == b[0] and a[1] + a[2] > b[1] for a, b in pairwise(spans))


def _span(x: Tensor) -> int:
    """Return the bytes from the first element of ``x`` to the end of its last one."""
    return (1 + sum((size - 1) * stride for size, stride in zip(x.shape, x.stride(), strict=True))) * x.element_size()


def _round_bytes(round: _Round) -> int:
    return sum(padded_bytes(plan) for _, plan in round)


def _fragment_bytes(parameters: Sequence[Tensor], buffer_numel: int, max_bytes: int, buffer_dtype: torch.dtype) -> int:
    plans = plan_buckets([(p.numel(), p.dtype) for p in parameters], buffer_numel, max_bytes, buffer_dtype)
    return sum(map(padded_bytes, plans))


def _allocator(memory: Tensor) -> Callable[[int], Tensor]:
    """Return a function that hands out ``memory`` from its beginning."""
    used = 0

    def allocate(nbytes: int) -> Tensor:
        nonlocal used
        used += nbytes
        return memory[used - nbytes : used]

    return allocate
