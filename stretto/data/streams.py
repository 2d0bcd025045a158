"""Reads an ``IterableDataset`` (a *stream*): every agent reads all samples and keeps its own part.

The length of a stream is unknown, so samples are assigned one step at a time: the next n x batch_size positions for n
agents. Every agent reads up to the last position of the batch and one sample further. So all agents notice the end of
the stream with its last batch, and know the size of that batch, which the weights of the gradients depend on. Parts are
cut off where the stream ends, and some are then empty. The ledger learns the length when that batch is committed.

With workers, or ``drop_last``, the stream is one of whole batches; see :mod:`stretto.data.stream_batches`.

A stream cannot go back. If positions were not committed because an agent failed, the stream is restarted, and samples
are skipped up to these positions. So it must yield the same samples in the same order each time, and at all agents. To
make this work for streams that shuffle with the global random generators of torch, numpy or Python, these have their
own state while the stream is read, seeded at the beginning of each epoch. A stream that shuffles in another way, or
yields different samples at each agent, is detected: agents compare a checksum of the first and the last sample of each
step along with the gradients.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from contextlib import AbstractContextManager
from typing import Any, Final

from stretto.data.assignment import Assignment, Ranges
from stretto.data.ledger import Ledger, assign
from stretto.data.loader_options import LoaderOptions
from stretto.data.own_random_state import OwnRandomState
from stretto.data.plan import PlannedBatch, PlanOptions
from stretto.data.stream_batches import LoadedBatch, LoadedStream, checksum
from stretto.errors import DataError, UsageError

_END: Final = object()


class StreamSource:
    """Reads the planned batches of an iterable dataset."""

    def __init__(self, options: LoaderOptions) -> None:
        stream = LoadedStream(options) if options.whole_batches else options.dataset
        self._reader = StreamReader(stream, type(options.dataset).__name__, options.seed, options.num_workers)
        self._merge_samples = options.merge_samples

    def batches(self, ledger: Ledger, options: PlanOptions) -> Generator[tuple[PlannedBatch, Any]]:
        """Yields the planned batches from ``ledger`` on, each with its samples."""
        while ledger.epoch < options.epochs:
            assignment = assign(ledger, options.shares, options.batch_size)
            for step in range(assignment.num_steps):
                with self._reader.own_random_state():
                    samples, weight, batch_checksum = self._read(assignment, step, options.rank)
                self._check_length(ledger, assignment.batch(step)[-1][1], samples)
                if ledger.end_unknown and self._reader.ended:
                    assignment = assignment.ending_at(self._reader.position)
                following = ledger.after(assignment)
                last = step == assignment.num_steps - 1 and following.epoch >= options.epochs
                batch = PlannedBatch(
                    assignment, step, options.rank, last, batch_checksum, weight, self._reader.order_checksum
                )
                yield batch, samples[0].batch if ledger.whole_batches else self._merge_samples(samples)
            ledger = following

    def _read(self, assignment: Assignment, step: int, rank: int) -> tuple[list[Any], float, int]:
        """Returns this agent's samples of a step, their weight, and a checksum that is equal at all agents.

        If the agent's part is empty, returns some samples that get weight 0; none if the stream has ended.
        """
        total = own_total = 0
        first = sample = None
        part = assignment.part(step, rank)
        own_samples: list[Any] = []
        substitutes: list[Any] = []
        for position, sample in self._reader.read(assignment.epoch, assignment.batch(step)):
            first = sample if total == 0 else first
            count = sample.samples if isinstance(sample, LoadedBatch) else 1
            total += count
            if any(start <= position < stop for start, stop in part):
                own_samples.append(sample)
                own_total += count
            elif len(substitutes) < assignment.min_part_size:
                substitutes.append(sample)
        weight = own_total * assignment.num_agents / max(total, 1)
        return own_samples or substitutes, weight, checksum([first, sample])

    def _check_length(self, ledger: Ledger, expected: int, samples: list[Any]) -> None:
        """Raises an error if the stream is empty, or has ended at a position where it had samples before."""
        name, found, epoch = self._reader.name, self._reader.position, ledger.epoch
        if not found and not epoch:
            raise UsageError(f"{name} is empty: there is nothing to train")
        if not samples or found < min(expected, ledger.left[-1][0] if ledger.end_unknown else expected):
            raise DataError(
                f"{name} ended after {found} samples when it was read again in epoch {epoch}, but had more before: it "
                "must restart with the same samples in the same order each time it is iterated"
            )


class StreamReader:
    """Reads the samples of a stream by epoch and position. Reads one sample ahead to detect the end."""

    def __init__(self, dataset: Iterable[Any], name: str, seed: int, workers: int = 0) -> None:
        self.name, self._workers = name, workers
        self.position = 0
        self._dataset = dataset
        self._epoch = -1
        self._samples: Iterator[Any] = iter(())
        self._next: Any = _END
        self._seed, self._random_state = seed, OwnRandomState(dataset)
        self.order_checksum = 0
        """The checksum of the first sample of the epoch."""

    @property
    def ended(self) -> bool:
        """Whether all samples of the epoch were read."""
        return self._next is _END

    def read(self, epoch: int, positions: Ranges) -> Iterator[tuple[int, Any]]:
        """Yields the positions and samples at ``positions``, up to the end of the stream."""
        for start, stop in positions:
            if epoch != self._epoch or start < self.position:
                self._restart(epoch)
            while self.position < stop and not self.ended:
                sample, self._next = self._next, next(self._samples, _END)
                self.position += 1
                if self.position > start:
                    yield self.position - 1, sample

    def own_random_state(self) -> AbstractContextManager[None]:
        """Returns the context to read in: there the random generators have the stream's state."""
        return self._random_state.active()

    def _restart(self, epoch: int) -> None:
        if hasattr(self._dataset, "set_epoch"):
            self._dataset.set_epoch(epoch)
        self._random_state.seed(self._seed, epoch)
        self._samples = iter(self._dataset)
        self.position, self._next = 0, next(self._samples, _END)
        first = 0
        if self._next is not _END:  # (the order of batches also depends on the number of workers)
            first = checksum([self._next, self._workers] if self._workers else self._next)
        if self._epoch == epoch and self.order_checksum != first:
            raise DataError(
                f"{self.name} had another order when it was read again in epoch {epoch}, so some samples would be "
                "trained twice and others never: shuffle with the global random generator of torch, numpy or Python, "
                "which is seeded at the start of each epoch"
            )
        self._epoch, self.order_checksum = epoch, first
