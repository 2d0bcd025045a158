"""Sums the gradients of a step in memory that the ranks of a script share with the communicator."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import accumulate
from typing import Final, NamedTuple

import torch
from torch import Tensor

from stretto.hooks.messages.gradients import WriteGradients
from stretto.hooks.shared.tiles import Precision, TileBucket, TileLayout, lay_out
from stretto.joined.machine.adapter import AgentCollectives
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.protocol.ports import Script, Sum

_ROUND_BYTES: Final = 128 << 20
"""The communicator keeps the results of a round until the next one, so this bounds its memory."""
_VOTE: Final = struct.Struct("<?H")
"""Ends each round: whether the script has written all buckets, and the length of the attachment that follows."""
_ATTACHMENT_BYTES: Final = 768


class _Stage(NamedTuple):
    """One bucket of each rank, which the ranks write side by side."""

    orders: dict[int, WriteGradients]
    buckets: list[tuple[TileBucket, Tensor]]


class GradientBuffer:
    """The memory in which gradients are summed. Implements :class:`stretto.joined.protocol.ports.GradientBuffer`."""

    def __init__(self, collectives: AgentCollectives, memory: SharedMemory) -> None:
        self._collectives = collectives
        self._memory = memory
        self.is_in_memory = False
        self._start = 0
        self._planned: tuple[object, list[int], list[_Stage]] = None, [], []
        self._mapped = torch.empty(0, dtype=torch.uint8)

    def all_reduce(
        self,
        script: Script | None,
        tiles: Sequence[TileLayout],
        precision: Precision,
        machines: int,
        attach: Callable[[], bytes] | None = None,
    ) -> Sum | None:
        """Sum the ``tiles`` of each rank. A machine without a script adds zeros.

        Args:
            attach: may be called after the last bucket. All machines get what it returns, unless that is too long.

        Returns:
            None on all machines if the sum lacks any of them, because it or its script has failed meanwhile.
        """
        offsets, planned = self._find_stages(tiles, precision)
        votes: list[tuple[bool, int, bytes]] = []
        for stages in (rounds := _group(planned)):
            count = sum(len(stage.buckets) for stage in stages)
            vote = partial(_vote, script, attach if stages is rounds[-1] else None)
            found = self._collectives.sum_buckets(_write(script, stages), count, vote)
            votes = [(*_VOTE.unpack_from(raw), raw[_VOTE.size :]) for raw in found]
            if sum(is_whole for is_whole, _, _ in votes) != machines:
                return None
        return Sum(offsets, [padded[:length] for _, length, padded in votes if length])

    def hand_out(self, script: Script, offsets: Sequence[int], precision: Precision, factor: float) -> None:
        """Give the ranks the latest sum, times ``factor``."""
        script.read_gradients(offsets, precision, factor)

    def _find_stages(self, tiles: Sequence[TileLayout], precision: Precision) -> tuple[list[int], list[_Stage]]:
        """Most steps have those of the step before."""
        if self._planned[0] != (tiles, precision):
            buckets = [list(lay_out(own, precision)) for own in tiles]
            offsets = self._reserve([own[-1].stop if own else 0 for own in buckets])
            self._planned = (tiles, precision), offsets, self._plan(buckets, offsets)
        return self._planned[1:]

    def note_link(self, delay: float, rate: float) -> None:
        self._collectives.note_link(delay, rate)

    def _reserve(self, sizes: Sequence[int]) -> list[int]:
        if self._start + sum(sizes) > len(self._mapped):
            self._start = self._memory.grow_for_gradients(
                8 * sum(sizes), self._start
            )  # (only written pages take memory)
            self._mapped = self._collectives.map_memory(self._memory.file, self._memory.size)
        return list(accumulate(sizes[:-1], initial=self._start))

    def _plan(self, buckets: Sequence[Sequence[TileBucket]], offsets: Sequence[int]) -> list[_Stage]:
        """Return the stages with the last buckets first, since a backward pass finishes them first."""
        stages: dict[int, _Stage] = {}
        for rank, offset in enumerate(offsets):
            for number, bucket in enumerate(buckets[rank]):
                stage = stages.setdefault(number, _Stage({}, []))
                stage.orders[rank] = WriteGradients(offset, bucket.precision, number)
                stage.buckets.append((bucket, self._mapped[offset + bucket.start : offset + bucket.stop]))
        return list(reversed(stages.values()))


def _vote(script: Script | None, attach: Callable[[], bytes] | None) -> bytes:
    is_whole = script is None or script.gradients is not None
    if attach is None:
        return _VOTE.pack(is_whole, 0)
    if len(attachment := attach()) > _ATTACHMENT_BYTES:
        attachment = b""
    return _VOTE.pack(is_whole, len(attachment)) + attachment.ljust(_ATTACHMENT_BYTES)


def _group(stages: Sequence[_Stage]) -> list[list[_Stage]]:
    """Return the stages of each round."""
    rounds: dict[int, list[_Stage]] = {}
    start = 0
    for stage in stages:
        rounds.setdefault(start // _ROUND_BYTES, []).append(stage)
        start += sum(len(raw) for _, raw in stage.buckets)
    return list(rounds.values())


def _write(script: Script | None, stages: Sequence[_Stage]) -> Iterator[tuple[TileBucket, Tensor]]:
    """Yield each bucket as soon as it is written, so that it travels while the ranks encode the next one."""
    for stage in stages:
        if script is None:
            yield from ((bucket, raw.zero_()) for bucket, raw in stage.buckets)
        else:
            script.write_gradients(stage.orders)
            yield from stage.buckets
