"""The other agents of a run, reached through the communicator."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from typing import Any, Final

import torch
from torch import Tensor

from stretto.agent.split_models import WholeRounds
from stretto.checkpoint import packing
from stretto.communicator import Communicator
from stretto.communicator.session.rounds import Operation
from stretto.core import Network, Payload
from stretto.core.devices import to_cpu
from stretto.core.round import RoundResult
from stretto.core.storages import byte_view
from stretto.errors import NonFinite, UsageError
from stretto.training.buckets.bucket import Bucket
from stretto.training.interface import BucketExchange
from stretto.training.peers import FIRST_BYTES, MAX_BYTES, Peers
from stretto.training.position import Position
from stretto.transport.report import Report

_LARGE_ROUND_BYTES: Final = 24 << 20
_NUMBERS: Final = "a mean of numbers"
_MAX_TEXT: Final = 4096
_CACHE_LINE: Final = 64
_HEADER: Final = 8
"""Bytes for the length of what an agent contributes to a gather."""


class Connected(Peers):
    """Carries out the operations of :class:`Peers`, where they are described, with the other agents."""

    is_alone = False

    def __init__(self, position: Position, communicator: Communicator) -> None:
        super().__init__(position)
        self._communicator, self._scratch = communicator, communicator.scratch[:MAX_BYTES]
        self.is_connected = True
        self.whole_rounds: WholeRounds | None = None
        """Exchanges the buckets if this process has only a part of the model."""

    def leave(self, *, failed: bool, finished: bool) -> None:
        """Leave the run. See :meth:`Communicator.close`."""
        self.is_connected = False
        self._communicator.close(failed=failed, finished=finished)

    @property
    def agent_waiting_to_join(self) -> bool:
        return self._communicator.agent_waiting_to_join

    def count_shared_bytes(self) -> int:
        return self._communicator.count_shared_bytes()

    @property
    def waiting_seconds(self) -> float:
        return self._communicator.waiting_seconds

    @property
    def strategy_seconds(self) -> float:
        """How long this agent has waited for the exchanges of its strategy, and not for calls of the script."""
        return self._communicator.waiting_seconds - self._communicator.waiting_for_numbers

    @property
    def working_seconds(self) -> float:
        return time.monotonic() - self._communicator.waiting_seconds

    def statistics(self) -> Report:
        """Return what the communicator has counted so far."""
        return self._communicator.statistics()

    def enter_world(self) -> RoundResult | None:
        return self._communicator.enter_world(self._position.world, self._position.rank)

    # Numbers

    def mean(self, numbers: Sequence[float] | Tensor, call: str) -> Tensor:
        return self._average(torch.as_tensor(numbers, dtype=torch.float64, device="cpu"), call)[0]

    def sum(self, numbers: Sequence[float] | Tensor, call: str) -> Tensor | None:
        x = torch.as_tensor(numbers, dtype=torch.float64, device="cpu")
        mean, result = self._average(torch.cat([x.reshape(-1), x.new_ones(1)]), call)
        if result is None or result.not_in_world:
            return None
        share = mean[-1]  # (less than 1 if an agent was lost before it has sent anything)
        return (mean[:-1] / share * len(result.contributors)).view(x.shape)

    def gather_numbers(self, numbers: Sequence[float], call: str) -> list[list[float]] | None:
        rank, size = self._position.rank, self._position.size
        rows = torch.zeros(size, len(numbers), dtype=torch.float64, device="cpu")
        rows[rank] = torch.tensor(numbers, dtype=torch.float64, device="cpu") * size  # (a mean is the fastest exchange)
        mean, result = self._average(rows, call)
        return None if result is not None and (result.not_in_world or result.world is not None) else mean.tolist()

    def _average(self, x: Tensor, call: str) -> tuple[Tensor, RoundResult | None]:
        """Return the mean of ``x`` (float64), and the result of the round."""
        padded = -(-x.nbytes // _CACHE_LINE) * _CACHE_LINE
        own, mean = self._scratch[: 2 * padded].view(torch.float64).view(2, -1)[:, : x.numel()]
        own.copy_(x.reshape(-1))
        result = self._communicator.average(own, mean, call)
        return mean.view(x.shape).clone(), result

    # Texts

    def broadcast_text(self, text: str) -> str | None:
        return self._exchange_text("broadcast", text, 256, "agent.first()")

    def choose_text(self, text: str) -> str | None:
        if len(text.encode()) > _MAX_TEXT:
            raise UsageError(f"{text[:80]}… is longer than {_MAX_TEXT} bytes")
        return self._exchange_text("choose_first", text, _MAX_TEXT, "a change of strategy")

    def _exchange_text(self, operation: Operation, text: str, nbytes: int, call: str) -> str | None:
        x = self._write(text.encode()[:nbytes].ljust(nbytes, b"\0"))
        result = self._communicator.run_round(operation, x, call)
        return None if result is not None and result.not_in_world else x.numpy().tobytes().rstrip(b"\0").decode()

    def check_equal(self, subject: str, text: str, *, required_to_join: bool = False) -> None:
        raw, call = text.encode(), f"a comparison of {subject}"
        for at in range(0, len(raw), MAX_BYTES):
            x = self._write(raw[at : at + MAX_BYTES])
            self._communicator.run_round("check_equal", x, call, subject=subject, required_to_join=required_to_join)

    def are_equal(self, data: bytes) -> bool:
        checksum = hashlib.blake2b(data, digest_size=16).hexdigest()
        differs = self.broadcast_text(checksum) not in (checksum, None)
        return not self.mean([differs], _NUMBERS)

    def _write(self, raw: bytes) -> Tensor:
        return self._scratch[: len(raw)].copy_(torch.frombuffer(bytearray(raw), dtype=torch.uint8))

    # Tensors and other values

    def broadcast_tensors(self, tensors: Sequence[Tensor], call: str = "prepare()") -> None:
        _in_chunks(tensors, self._scratch, lambda chunk: self._communicator.run_round("broadcast", chunk, call))

    @cached_property
    def _large_scratch(self) -> Tensor:
        """Each round on a network waits for several round trips, so large tensors need large rounds."""
        return self._communicator.allocate_local(2 * _LARGE_ROUND_BYTES)

    def average_tensors(self, tensors: Sequence[Tensor]) -> None:
        is_large = sum(x.nbytes for x in tensors) >= MAX_BYTES and not self._communicator.needs_separate_output
        own, means = (self._large_scratch if is_large else self._scratch).view(2, -1)
        for dtype in dict.fromkeys(x.dtype for x in tensors):

            def average(chunk: Tensor, dtype: torch.dtype = dtype) -> None:
                mean = means[: len(chunk)]
                self._communicator.average(chunk.view(dtype), mean.view(dtype), _NUMBERS)
                chunk.copy_(mean)

            _in_chunks([x for x in tensors if x.dtype == dtype], own, average)

    def choose_first(self, x: Tensor, call: str) -> Tensor | None:
        chosen = self._scratch[: len(x)].copy_(x)
        result = self._communicator.run_round("choose_first", chosen, call)
        return None if result is not None and result.not_in_world else chosen

    def gather_rows(self, x: Tensor, call: str) -> Tensor | None:
        rows = self._scratch[: len(x) * self._position.size]
        rows[: len(x)] = x
        result = self._communicator.run_round("gather", rows, call, part=len(x))
        return None if result is not None and result.not_in_world else rows.view(-1, len(x))

    def gather_bytes(self, x: Tensor, call: str, first: int = FIRST_BYTES) -> list[Tensor] | None:
        own = torch.cat([torch.tensor([len(x)], device="cpu").view(torch.uint8), x])
        own[_HEADER - 1] = 1  # (so that an agent without bytes differs from one that was lost)
        world, most = self._position.world, MAX_BYTES // self._position.size
        start = min(first, most)
        rows = self.gather_rows(_cut(own, 0, start), call)
        if rows is None:
            return [x]
        pieces = [rows[rows[:, _HEADER - 1].bool()]]
        lengths = [int.from_bytes(bytes(row[: _HEADER - 1].tolist()), "little") for row in pieces[0]]
        while (count := min(_HEADER + max(lengths) - start, most)) > 0:
            rows = self.gather_rows(_cut(own, start, count), call) if self._position.world is world else None
            if rows is None or self._position.world is not world:
                return None
            pieces.append(rows.clone())
            start += count
        return [row[_HEADER:][:length].clone() for row, length in zip(torch.cat(pieces, 1), lengths, strict=True)]

    def gather(self, value: Any, call: str) -> list[Any]:
        packed = packing.pack_new(value)
        while (parts := self.gather_bytes(packed, call)) is None:
            continue
        return [packing.unpack(part) for part in parts]

    # The buckets of a strategy

    def all_reduce(
        self, group: int, exchanges: Sequence[BucketExchange], *, barrier: bool
    ) -> Callable[[], RoundResult]:
        if self.whole_rounds is not None:
            return partial(self._wait, self.whole_rounds.all_reduce(group, exchanges, barrier=barrier))
        waits = [
            self._communicator.all_reduce(
                group, one.flat, one.mean, index=i, count=len(exchanges), barrier=barrier, bucket=one.bucket
            )
            for i, one in enumerate(exchanges)
        ]

        def wait_for_all() -> RoundResult:
            results = [self._wait(wait) for wait in waits]
            return next(result for result in results if result is not None)

        return wait_for_all

    def all_reduce_bucket(
        self, group: int, index: int, count: int, bucket: Bucket, *, barrier: bool
    ) -> Callable[[], RoundResult | None]:
        if self.whole_rounds is not None:
            exchange = BucketExchange(index, bucket.flat, bucket.mean)
            return partial(self._wait, self.whole_rounds.all_reduce_bucket(group, count, exchange, barrier=barrier))
        wait = self._communicator.all_reduce(group, bucket.flat, bucket.mean, index=index, count=count, barrier=barrier)
        return lambda: self._wait(wait)

    def _wait[T](self, wait: Callable[[], T]) -> T:
        try:
            return wait()
        except NonFinite as e:
            raise NonFinite(f"step {self._position.committed_steps + 1}: {e}") from None

    def average_with_peers(self, group: int, bucket: int, x: Tensor, clock: int) -> Callable[[], bool]:
        return self._communicator.average_with_peers(group, x, bucket=bucket, clock=clock)

    def push(
        self, weights: Sequence[float], lease: int, hyper: tuple[float, ...], parts: Sequence[Payload]
    ) -> Callable[[], bool]:
        return self._communicator.push(weights, lease, hyper, parts)

    def ask_servers(self, operation: str, x: Tensor, clock: int) -> Callable[[], bool]:
        return self._communicator.ask_servers(operation, x, clock)

    # What the exchanges remember

    def set_strategy(self, strategy: str) -> None:
        self._communicator.set_strategy(strategy)

    def measure_network(self) -> Network:
        return self._communicator.measure_network()

    def set_network(self, network: Network) -> None:
        self._communicator.set_network(network)

    def codec_state(self) -> dict[str, Any]:
        state: dict[str, Any] = packing.unpack(self._communicator.codec_state())
        return state

    def load_codec_state(self, states: Sequence[Any], scale: float) -> None:
        self._communicator.load_codec_state(packing.pack_new(states), scale)


def _cut(x: Tensor, start: int, count: int) -> Tensor:
    """Return ``count`` bytes of ``x``, and zeros after its end."""
    piece = x[start : start + count]
    return torch.cat([piece, piece.new_zeros(count - len(piece))])


@torch.no_grad()
def _in_chunks(tensors: Sequence[Tensor], scratch: Tensor, process: Callable[[Tensor], object]) -> None:
    """Change tensors in place by an operation that works on bytes in shared memory.

    Args:
        scratch: the shared memory (uint8). The tensors are copied into it in chunks.
        process: changes the bytes of one chunk, for example by a broadcast.
    """
    non_empty = [x for x in tensors if x.numel()]
    byte_tensors = [byte_view(to_cpu(x)) for x in non_empty]
    for parts in _batches(byte_tensors, len(scratch)):
        sizes = [len(p) for p in parts]
        filled = scratch[: sum(sizes)]
        torch.cat(parts, out=filled)
        process(filled)
        for part, result in zip(parts, filled.split(sizes), strict=True):
            part.copy_(result)
    for x, processed in zip(non_empty, byte_tensors, strict=True):
        if x.device != processed.device or x.data_ptr() != processed.data_ptr():
            x.copy_(processed.view(x.dtype).view_as(x))


def _batches(tensors: Sequence[Tensor], max_bytes: int) -> Iterator[list[Tensor]]:
    """Split byte tensors into lists of consecutive pieces, of at most ``max_bytes`` together."""
    batch: list[Tensor] = []
    free = max_bytes
    for x in tensors:
        start = 0
        while start < len(x):
            chunk = x[start : start + free]
            batch.append(chunk)
            start += len(chunk)
            free -= len(chunk)
            if not free:
                yield batch
                batch, free = [], max_bytes
    if batch:
        yield batch
