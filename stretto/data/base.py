"""The common part of all kinds of shard, such as :class:`~stretto.data.Shard`, and their saved state."""

from __future__ import annotations

import sys
import time
from abc import ABC, abstractmethod
from collections import UserDict
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import closing
from copy import copy
from itertools import chain
from types import EllipsisType
from typing import Any, ClassVar, NamedTuple, Protocol, Unpack

import msgspec
import numpy as np
from msgspec import Struct
from torch import Tensor

from stretto.data.assignment import Assignment
from stretto.data.ledger import Ledger, assign
from stretto.data.listener import Callbacks, ShardListener, split_callbacks
from stretto.data.loader_options import CollateFunction, LoaderOptions, LoaderSettings, describe_loader
from stretto.data.plan import PlanOptions
from stretto.data.sources import SampleRange
from stretto.errors import DataError, UsageError


class PendingBatch(Struct, frozen=True, forbid_unknown_fields=True):
    """A step whose samples were handed out and are not committed yet.

    Where a field has another name in checkpoints, ``msgspec.field`` gives it; the same holds for :class:`ShardState`.

    Attributes:
        assignment: The assignment that the step belongs to.
        step: The step of that assignment.
        members: Ids of the agents, by rank.
        completed_epochs: If the epoch before was abandoned for this one, the number of epochs completed by then.
    """

    assignment: Assignment = msgspec.field(name="deal")
    step: int
    members: tuple[int, ...]
    completed_epochs: int | None = msgspec.field(default=None, name="broke")

    def commit(self, ledger: Ledger, contributors: Collection[int] | None = None) -> Ledger:
        """Returns ``ledger`` after these members trained their parts of the step; None means all members."""
        ledger = (
            ledger
            if self.completed_epochs is None
            else ledger.abandon_epoch(self.completed_epochs, self.assignment.epoch)
        )
        ranks = None
        if contributors is not None:
            ranks = [rank for rank, member in enumerate(self.members) if member in contributors]
        return ledger.commit(self.assignment, self.step, ranks)


class ShardState(Struct, frozen=True, forbid_unknown_fields=True):
    """The saved state of a shard: checkpoints contain it, and joining agents receive it.

    Attributes:
        ledger: What is committed.
        pending: Batches that were handed out and are not committed.
        batch_size: Samples per agent and step; 0 if unknown.
        epochs: Epochs per pass; 0 if unknown.
        epochs_before_pass: Number of epochs that were completed before the latest pass.
        order: For a stream or a sampler, the latest epoch and a checksum of how it began.
        messages: For a stream of messages, those that are not trained; see :mod:`stretto.streams.buffer`.
    """

    ledger: Ledger
    pending: tuple[PendingBatch, ...] = ()
    batch_size: int = 0
    epochs: int = 0
    epochs_before_pass: int = msgspec.field(default=0, name="since")
    order: tuple[int, int] = (-1, 0)
    messages: bytes = b""

    def with_pending_committed(self, contributors: Collection[int] | None = None) -> ShardState:
        """Returns the state after these members trained all pending batches; None means all members."""
        ledger = self.ledger
        for batch in self.pending:
            ledger = batch.commit(ledger, contributors)
        return msgspec.structs.replace(self, ledger=ledger, pending=())


class BatchAssignment(SampleRange, Protocol):
    """One agent's part of one step."""

    @property
    def share(self) -> float:
        """The weight of the batch's gradient; see :meth:`Assignment.share`."""
        ...

    @property
    def last(self) -> bool:
        """Whether this is the last batch of the pass, if no sample has to be assigned again."""
        ...


class ShardProgress(NamedTuple):
    """The current epoch, and the steps and samples that are committed over all epochs."""

    epoch: int
    steps: int
    samples: int


class NextPass(NamedTuple):
    """Where a pass begins.

    Attributes:
        epochs: The epochs that are completed before it.
        abandons_after: If the pass before was left early, the batches drawn until then; otherwise -1.
    """

    epochs: int
    abandons_after: int


class _Settings(LoaderSettings, Callbacks):
    """The keyword arguments that :class:`BaseShard` passes on."""


class ShardOptions(_Settings, total=False):
    """Keyword arguments of :class:`BaseShard`."""

    seed: int
    workers: int
    collate_fn: CollateFunction | None
    shuffle: bool


class _Peek(NamedTuple):
    """A pass of which the script has drawn only one batch.

    Attributes:
        first: That batch, if the next loop is to begin with it.
        rest: The other batches.
        is_counted: Whether the batch belongs to the training. It does not in a pass that the run has finished.
    """

    first: list[Any]
    rest: Generator[tuple[Any, bool]]
    is_counted: bool = True


class BaseShard[T: BatchAssignment](ABC):
    """An iterable over one agent's batches.

    A *pass* is one ``for`` loop over the shard. It has ``epochs`` epochs, each with its own order. Passes continue the
    count of epochs, so a loop over 3 epochs with one pass each yields the same batches as one pass with 3 epochs.

    After a checkpoint is loaded, or the state of other agents, the ledger may contain epochs that this script has not
    reached. The passes of these epochs are empty, so the script quickly gets to where the run is. If a loop is left
    before its end, the next pass begins with a new epoch.

    A script may *peek* at the first batch of a pass without training it, as by ``next(iter(loader))``. Then its next
    loop continues that pass, and begins with the same batch.

    Args:
        dataset: A map-style dataset, an ``IterableDataset``, or data in columns: a tensor or an array, or several with
            the same first dimension, as a tuple ``(x, y)``, a short list or a dict. Columns and a ``TensorDataset`` are
            indexed with a whole batch at a time. An ``IterableDataset`` must yield the same samples in the same order
            each time it is iterated. Or a ``DataLoader``, or :class:`LoaderOptions`.
        batch_size: Samples per agent and step.
        epochs: Epochs per pass.
        seed: Seed of the shuffled orders.
        workers: Number of processes that load samples. Columns need none.
        collate_fn: Merges a list of samples to a batch, as in ``DataLoader``.
        shuffle: Whether each epoch has a new random order.
        settings: Further arguments of ``DataLoader``, and :class:`~stretto.data.listener.Callbacks`.

    Attributes:
        listener: Is told how the script loops over this shard.
        loader_options: What is read, and how.
        ledger: What is trained, as of the last commit.
        epoch: The epoch of the latest batch.
        read_seconds: Total time spent waiting for samples.
        around_reading: Applied to the iterator that reads the samples.
        is_last_batch: Whether the latest batch is the last of the pass, if no sample has to be assigned again.
        closed: Whether the shard was replaced and yields no more batches.
        epochs: Epochs per pass, for passes that begin from now on.
        in_progress: Whether a pass has begun and not ended.
        sample_progress: Samples committed over all epochs, when the latest batch was handed out and now. Equal at all
            agents.

    Raises:
        UsageError: ``dataset`` is not a dataset, or another argument is invalid.
    """

    def __init__(
        self,
        dataset: Any,
        batch_size: int | EllipsisType | None = ...,
        *,
        epochs: int = 1,
        seed: int | None = None,
        workers: int | None = None,
        collate_fn: CollateFunction | None = None,
        shuffle: bool | None = None,
        **settings: Unpack[_Settings],
    ) -> None:
        if epochs < 1:
            raise UsageError(f"epochs must be at least 1; got {epochs}")
        listener, loader_settings = split_callbacks(settings)
        self.listener: ShardListener = listener
        self.loader_options = options = describe_loader(
            dataset, batch_size, seed=seed, shuffle=shuffle, workers=workers, collate_fn=collate_fn, **loader_settings
        )
        self.epochs = epochs
        self._initial_ledger = Ledger.initial(
            options.count_positions(), options.seed, options.shuffle, samples_per_batch=options.samples_per_batch
        )
        self.ledger = self._initial_ledger
        self.epoch = 0
        self.is_last_batch = False
        self.sample_progress = (0, 0)
        self.read_seconds = 0.0
        self.closed = False
        self.in_progress = False
        self.around_reading: Callable[[Iterator[Any]], Iterator[Any]] = iter
        self._source: tuple[LoaderOptions, Any] | None = None
        self._peek: _Peek | None = None
        self._share = 1.0
        self._stale = False
        """Whether the batches that were read ahead are outdated, and must be planned again."""
        self._broken_off = False
        """Whether the current pass ends before its next batch."""
        self._pass_number = 0
        self._pass_complete = True
        self._continues_pass = False
        """Whether the next iteration continues a pass that another shard began."""
        self._epochs_before_pass = 0
        """Completed epochs before the latest pass."""
        self._epochs_after_pass = 0
        """Completed epochs when the latest pass is complete."""
        self._epochs_finished_by_others = 0
        """Epochs of the passes that were finished where the loaded state comes from."""
        self._batches_before_pass = 0

    def __iter__(self) -> Iterator[Any]:
        self._pass_number = number = self._pass_number + 1
        self._end_peek_if_trained()
        first, batches, _ = self._peek or _Peek([], self._iterate_pass())
        if self._peek is None and not self._continues_pass:
            self._begin_pass()
            self._batches_before_pass = self.batches_drawn
        elif self._peek is not None and self._epochs_after_pass != self._epochs_before_pass + self.epochs:
            self._epochs_after_pass, self._stale = self._epochs_before_pass + self.epochs, True
        self._continues_pass, self._pass_complete, self.in_progress = False, False, True
        self._broken_off = False
        try:
            self.listener.on_pass_start()
            self._peek = None
            if first and self.listener.is_overtaken():
                self.listener.on_batch(self._share)
            for count, (batch, is_counted) in enumerate(chain(((batch, True) for batch in first), batches)):
                if not count and self.allows_looks:
                    self._peek = _Peek([_copy(batch)] if is_counted else [], batches, is_counted)
                yield batch
                if self._pass_number != number:
                    raise UsageError(
                        "another loop over this loader has begun: to iterate two at once, call agent.shard() for each "
                        "of them"
                    )
                self._peek = None
        finally:
            if self._pass_number == number and not self._is_finalizing():
                self.in_progress = False
                self._end_peek_if_trained()
                if not self._pass_complete:
                    self.listener.on_left()
            if self._pass_number == number and self._peek is None:
                batches.close()

    def _end_peek_if_trained(self) -> None:
        """If the script has trained the only batch of the latest pass, that pass has ended early."""
        if self._peek is not None and self._peek.is_counted and not self.listener.is_unused():
            peek, self._peek = self._peek, None
            peek.rest.close()

    @property
    def has_looked(self) -> bool:
        """Whether the script has drawn a batch outside of a loop, and has not trained it so far."""
        return self._peek is not None and bool(self._peek.first) and not self.in_progress and self.listener.is_unused()

    def _forget_peek(self) -> None:
        """Another state was loaded, so the batch that the script has peeked at is not the next one."""
        if self._peek is not None:
            self._peek.first.clear()

    def has_length_of(self, options: LoaderOptions) -> bool:
        """Whether the data have as many samples as when this shard was created. A script may have added some."""
        return self._initial_ledger.samples == options.count_positions()

    def continue_from(self, other: BaseShard[Any]) -> None:
        """Takes over the pass of ``other``, which is closed."""
        self.load_state_dict(other.state_dict(), join=True)
        self.epochs = other.epochs
        self._epochs_before_pass, self._epochs_after_pass = other._epochs_before_pass, other._epochs_after_pass
        self._epochs_finished_by_others = other._epochs_finished_by_others
        self._continues_pass, self._pass_complete = other.in_progress, other._pass_complete
        has_looked = other.has_looked and not self.lockstep  # (then that batch is leased again)
        self._batches_before_pass = self.batches_drawn - (0 if has_looked else other.batches_in_pass)
        if other.has_looked and self.lockstep and other.lockstep and other._peek is not None:
            self._peek = _Peek(other._peek.first, self._iterate_pass())
        other.close()

    @property
    def next_pass(self) -> NextPass:
        """Where the next pass begins."""
        if self.has_looked:
            return NextPass(self._epochs_before_pass, -1)
        before = self.epochs_before_next_pass
        abandons = before < self._epochs_after_pass and self.batches_in_pass > 0
        return NextPass(before, self.batches_drawn if abandons else -1)

    def move_to(self, start: NextPass) -> None:
        """Begins the next pass where an agent with the loaded state began it."""
        if self._peek is not None:
            peek, self._peek = self._peek, None
            peek.rest.close()
        self._epochs_before_pass = self._epochs_after_pass = start.epochs
        self._pass_complete = True
        if start.abandons_after == self.batches_drawn:
            self._abandon_pass(start.epochs)

    @property
    def passes_before(self) -> int:
        """Number of whole passes before the latest one."""
        return self._epochs_before_pass // self.epochs

    def skip_passes(self, count: int) -> None:
        """Counts the latest pass as ``count`` passes later: the script has not begun with the first one."""
        self._epochs_before_pass += count * self.epochs
        self._epochs_after_pass += count * self.epochs
        self._stale = True

    def _set_epochs_per_pass(self, epochs: int) -> None:
        """Changes the number of epochs of the current pass and of later ones."""
        self.epochs = epochs
        if self.in_progress:
            self._epochs_after_pass = self._epochs_before_pass + epochs

    def _begin_pass(self) -> None:
        """Determines the epochs of the next pass."""
        before = self.epochs_before_next_pass
        if before < self._epochs_after_pass and self.batches_in_pass:
            self._abandon_pass(before)
        self._epochs_before_pass, self._epochs_after_pass = before, before + self.epochs

    def _iterate_pass(self) -> Generator[tuple[Any, bool]]:
        """Yields each batch, and whether it counts. One that the script only peeks at in an empty pass does not."""
        waiting_since = time.monotonic()
        read, is_empty = None, True
        while self.closed and (peeked := self.listener.look_at()):
            yield peeked[0], False
        while not (self.closed or self._broken_off):
            if self._pass_already_trained or self.listener.is_behind():
                if peeked := self.listener.look_at():
                    yield peeked[0], False
                    continue
                self._pass_complete = True
                self.listener.on_empty_pass(self.finished_by_others or self.listener.is_behind())
                return
            read = read or self._open_reader()
            self._stale = False
            with closing(read()) as batches:
                for assignment, batch in self.around_reading(batches):
                    self.read_seconds += time.monotonic() - waiting_since
                    if self._must_reassign(end=False):
                        break
                    self._on_handed_out(assignment)
                    is_empty = False
                    yield batch, True
                    waiting_since = time.monotonic()
                    if self._stale:
                        break
                else:
                    if not self._must_reassign(end=True):
                        while is_empty and (peeked := self.listener.look_at()):  # (other agents have got all samples)
                            yield peeked[0], False
                        self._pass_complete = True
                        return

    def break_off(self) -> None:
        """Ends the current pass before its next batch, as if the script had left its loop."""
        self._stale = True
        self._broken_off = True
        self._batches_before_pass = min(self._batches_before_pass, self.batches_drawn - 1)

    def close(self) -> None:
        """Ends the iteration, since another shard replaces this one. Batches that were read ahead are dropped."""
        self._stale = True
        self.closed = True

    @property
    def dataset(self) -> Any:
        """The dataset."""
        return self.loader_options.dataset

    @property
    def workers(self) -> int:
        """Number of processes that load samples."""
        return self.loader_options.num_workers

    allows_looks: ClassVar[bool] = True

    _is_finalizing = staticmethod(sys.is_finalizing)
    """Kept on the class, because Python closes open iterators at exit after it has cleared module globals."""

    lockstep: ClassVar[bool]
    """Whether all agents have drawn the same number of batches at any step."""

    @property
    @abstractmethod
    def batches_drawn(self) -> int:
        """Number of batches so far, over all epochs."""

    batch_samples = 0
    """Number of samples in the latest batch that count; 0 if its gradient has weight 0."""

    batch_checksum = 0
    """For an ``IterableDataset``, a checksum of the samples of all agents in the latest step. Equal at all agents."""

    def add_skipped(self, samples: int) -> None:
        """Records that scripts skipped this many of the committed samples without training them."""
        if samples:
            self.ledger = self.ledger.add_skipped(samples)

    def set_ledger(self, ledger: Ledger) -> None:
        """Sets what is trained, for shards whose ledger all agents receive at a full synchronization.

        Raises:
            Disagreement: The ledger belongs to other data.
        """
        self.ledger = self.ledger.require_same_data(ledger)

    @abstractmethod
    def __len__(self) -> int:
        """Number of this agent's batches in a pass."""

    @abstractmethod
    def update_members(
        self,
        ledger: Ledger | None,
        rank: int,
        size: int,
        shares: Sequence[int] | None = None,
        members: Sequence[int] | None = None,
    ) -> None:
        """Divides the samples among other agents from the next batch on.

        Args:
            ledger: What is trained, if the agent joins others; None keeps the current ledger.
            rank: The rank of this agent.
            size: The number of agents.
            shares: Relative amounts of samples, by rank; equal by default.
            members: Ids of the agents, by rank; by default the ranks.
        """

    @abstractmethod
    def state_dict(self) -> Any:
        """Returns a :class:`ShardState` as dicts, lists and numbers."""

    @abstractmethod
    def load_state_dict(self, state: Any, *, join: bool = False, renamed: Mapping[int, int] | None = None) -> None:
        """Continues from the state of another shard."""

    def progress(self) -> ShardProgress:
        """Returns the current epoch and the number of committed steps and samples."""
        return ShardProgress(self.ledger.epoch, self.ledger.steps, self.ledger.trained_samples)

    def proof(self) -> str:
        """Returns what the ledger proves, such as ``60,000 samples, each exactly once; ledger 5f3a0c97d2e1``."""
        return self._describe(self.ledger)

    def _describe(self, ledger: Ledger) -> str:
        draws = self.loader_options.sampler is not None and self.loader_options.batch_size is not None
        return ledger.proof("samples drawn by the sampler" if draws else "samples")

    @abstractmethod
    def _projected_ledger(self) -> Ledger:
        """Returns the ledger as it will be when all pending batches are committed."""

    @property
    def epochs_before_next_pass(self) -> int:
        """Completed epochs when the next pass begins. If the latest one was left, its epochs do not count."""
        is_complete = self._pass_complete or self._projected_ledger().completed_epochs >= self._epochs_after_pass
        return self._epochs_after_pass if is_complete else self._epochs_before_pass

    @property
    def epochs_after_pass(self) -> int:
        """Number of completed epochs at the end of the latest pass."""
        return self._epochs_after_pass

    @property
    def finished_by_others(self) -> bool:
        """Whether other agents have finished the latest pass, and what their scripts do after it."""
        return self._epochs_after_pass <= self._epochs_finished_by_others

    @property
    def _pass_already_trained(self) -> bool:
        """Whether the epochs of the current pass are trained, or the run has left their last batches to a later one."""
        return self.finished_by_others or self._projected_ledger().completed_epochs >= self._epochs_after_pass

    @abstractmethod
    def _abandon_pass(self, completed: int) -> None:
        """Begins a new epoch, since the last pass was left early. ``completed`` epochs count."""

    @property
    def batches_in_pass(self) -> int:
        """Number of batches drawn since the current pass began."""
        return self.batches_drawn - self._batches_before_pass

    @property
    def end_epoch(self) -> int:
        """The number of the epoch before which the current pass ends, or else the next one."""
        current = self.in_progress or not self._pass_complete
        begin = self._epochs_before_pass if current else self._epochs_after_pass
        return begin + self.epochs + self._projected_ledger().abandoned_epochs

    def _pass_length(self, total: int, options: PlanOptions) -> int:
        """Returns the number of steps in the current pass, or in the next one.

        ``total`` is the number of steps from the beginning of the run to the end of that pass.
        """
        if self._projected_ledger().completed_epochs < self.end_epoch == self.epochs:  # (the first pass)
            return total
        return self.epochs * assign(self._initial_ledger, options.shares, options.batch_size).num_steps

    def _open_source[S](self, open_source: Callable[[LoaderOptions], S]) -> S:
        """Returns the source of the samples: a new one for each pass, unless its workers are to persist."""
        if self._source is not None and self._source[0] is self.loader_options:
            source: S = self._source[1]
            return source
        source = open_source(self.loader_options)
        self._source = (self.loader_options, source) if self.loader_options.reading.get("persistent_workers") else None
        return source

    @abstractmethod
    def _open_reader(self) -> Callable[[], Generator[tuple[T, Any]]]:
        """Returns a function that reads the current pass from the next batch on, each time it is called."""

    def _on_handed_out(self, assignment: T) -> None:
        """Updates the state when a batch is handed out."""
        self.epoch, self.is_last_batch, self._share = assignment.epoch, assignment.last, assignment.share
        self.listener.on_batch(assignment.share)

    def _must_reassign(self, *, end: bool) -> bool:
        """Tells the listener. Returns whether the samples must be assigned again before the next batch."""
        self.listener.before_batch(end)
        return self._stale


def _copy(batch: Any) -> Any:
    """Returns a copy of a batch, which the script may change in place. Unlike ``deepcopy()`` it copies no whole dataset
    of which a tensor is a view.
    """
    if isinstance(batch, Tensor | np.ndarray):
        return batch.clone() if isinstance(batch, Tensor) else batch.copy()
    if type(batch) in (list, tuple):
        return type(batch)(map(_copy, batch))
    if isinstance(batch, dict | UserDict):
        copied = copy(batch)
        copied.update({key: _copy(value) for key, value in batch.items()})
        return copied
    return batch


def commit_pending(state: Any, members: Collection[int]) -> Any:
    """Returns the state of a shard after these members trained their parts of all pending batches."""
    return msgspec.to_builtins(parse_shard_state(state).with_pending_committed(members))


def parse_shard_state(state: Any) -> ShardState:
    """Converts the result of :meth:`BaseShard.state_dict` to a :class:`ShardState`.

    Raises:
        DataError: The state is damaged.
    """
    try:
        return msgspec.convert(state, ShardState)
    except msgspec.ValidationError as e:
        raise DataError(f"the state of a shard is damaged: {e}; take it from another agent or checkpoint") from e
