"""One machine's shard of an order. The script's samplers are never changed, so other loaders may use them too."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice, repeat
from numbers import Integral
from typing import Any, Final
from weakref import WeakMethod

import torch
from torch.utils.data import BatchSampler, DistributedSampler, Sampler

from ..shared.errors import UsageError
from ..shared.unrecorded import unrecorded
from ..step.controller import StepController
from .backlog import MAX_SAMPLES
from .digests import HEAD, digest, length_of, summarize
from .draws import Drawer
from .generators import GENERATORS, encode
from .interleaving import Interleaving
from .orders import Cursor, Order
from .random_streams import CommonState, RandomStreams, is_main_thread

_STATE_METHODS: Final = ("state_dict", "load_state_dict", "update_state_dict")
_POSITION: Final = "stretto_position"
_MAX_DRAWS: Final = 32
"""Each sync point describes those of the present pass."""
_WHOLE: Final = Interleaving(0, [1])


@dataclass(frozen=True)
class Seat:
    """Which of the machines this one is."""

    machine: int
    machines: int
    streams: RandomStreams
    shard: Interleaving
    controller: StepController
    may_fill: bool = False

    @property
    def has_shard(self) -> bool:
        """Whether the training loader yields only a part of each epoch."""
        return not self.controller.division.is_in_lockstep

    @property
    def fills(self) -> bool:
        """Whether a shard that would lack a batch gets the last position of the epoch too. Then all end together."""
        return self.may_fill and self.interleaving.are_equal

    def count(self, length: int) -> int:
        """Return the length of this machine's shard, after filling."""
        return -(-length // self.interleaving.period) if self.fills else self.interleaving.count(length)

    @property
    def interleaving(self) -> Interleaving:
        """This machine's positions in an epoch. Without a shard, it goes through all of them."""
        return self.shard if self.has_shard else _WHOLE


def divide(sampler: Any, seat: Seat, order: Order, *, is_padded: bool = False) -> Any:
    """Return a sampler or batch sampler for this machine's shard.

    The division lies beneath Accelerate's wrappers, which divide among ranks and skip batches. PyTorch's samplers are
    divided by samples, so machines may differ in batch size and ranks. Other samplers may put related samples side by
    side, so their batches stay whole.

    Args:
        is_padded: whether Accelerate divides the batches among ranks. Only the last batch may then be short.
    """
    if is_accelerate_wrapper(sampler):
        is_padded |= hasattr(sampler, "num_processes")
        return _copy_with(sampler, batch_sampler=divide(sampler.batch_sampler, seat, order, is_padded=is_padded))
    if is_divided_by_samples(sampler):
        shard = _copy_with(sampler, sampler=divide(sampler.sampler, seat, order))
        if isinstance(shard.sampler, _SampleShard):
            shard.sampler.batching = shard.batch_size, shard.drop_last
        return _LastPair(shard) if seat.has_shard and not is_padded and _ends_with_one(shard) else shard
    if type(sampler) is DistributedSampler:
        if order.digest is None:  # len() also comes here, perhaps after set_epoch() for the next pass
            order.digest = digest(length_of(sampler.dataset), sampler.shuffle and sampler.seed + sampler.epoch)
        return _RankShard(_copy_with(sampler), seat.interleaving, order)
    return (_SampleShard if _is_plain_sampler(sampler) else _BatchShard)(sampler, seat, order)


def is_divided_by_samples(batches: Any) -> bool:
    return _is_plain_batch_sampler(batches) and _is_plain_sampler(batches.sampler)


def find_rest(whole: Any, order: Order, seat: Seat, *, is_padded: bool = False) -> Any:
    """Return a sampler like ``whole`` for what a finished pass has withheld."""
    rest = order.withheld or []
    if not seat.has_shard:
        return rest
    if is_accelerate_wrapper(whole):
        is_padded |= hasattr(whole, "num_processes")
        return _copy_with(whole, batch_sampler=find_rest(whole.batch_sampler, order, seat, is_padded=is_padded))
    if not is_divided_by_samples(whole):
        return _Rest(rest, getattr(whole, "batch_size", None))
    if is_padded:
        return _copy_with(whole, sampler=rest)
    own = len(divide(whole, seat, Order()))
    count = max(1, len(whole) - own)
    size = len(rest)
    if whole.drop_last:  # (the shard may have dropped some samples, too)
        rest = [*rest, *islice(seat.interleaving.select(order.indices), own * whole.batch_size, None)]
        size = min(len(rest), count * whole.batch_size)
    batches = (rest[at * size // count : (at + 1) * size // count] for at in range(count))
    return _Rest(filter(None, batches), whole.batch_size)


class _Rest(list[Any]):
    def __init__(self, batches: Iterable[Any], batch_size: int | None) -> None:
        super().__init__(batches)
        self.batch_size = batch_size


def is_accelerate_wrapper(sampler: object) -> bool:
    return type(sampler).__module__ == "accelerate.data_loader" and hasattr(sampler, "batch_sampler")


def _is_plain_batch_sampler(sampler: object) -> bool:
    kind = type(sampler)
    return kind.__name__ == "BatchSampler" and kind.__module__.startswith(("torch.", "torchdata."))


def _is_plain_sampler(sampler: object) -> bool:
    modules = (Sampler.__module__, DistributedSampler.__module__, "accelerate.data_loader")
    return type(sampler).__module__ in modules and not hasattr(sampler, "batch_size")


def _is_permutation(sampler: object, head: list[Any]) -> bool:
    return not getattr(sampler, "replacement", False) and all(isinstance(index, (Integral, str)) for index in head)


def _ends_with_one(batches: Any) -> bool:
    """Whether the last batch has one sample, and the batch before it can spare one."""
    if type(batches) is not BatchSampler or batches.drop_last:
        return False
    samples = length_of(batches.sampler) or 0
    return 2 < batches.batch_size < samples and samples % batches.batch_size == 1


def _copy_with(original: Any, **attributes: object) -> Any:
    changed = copy.copy(original)
    vars(changed).update(attributes)
    return changed


def delegate_state(wrapper: object, inner: object) -> None:
    """Let a stateful loader save and restore ``inner``. It looks for the methods without ``__getattr__``."""
    vars(wrapper).update({name: getattr(inner, name) for name in _STATE_METHODS if hasattr(inner, name)})


class LateSampler:
    """Asks for the sampler at each use, because a loader with persistent workers keeps the first one that it gets."""

    def __init__(self, whole: object, current: Callable[[], Any], cursor: Callable[[], Cursor] | None) -> None:
        self._current = current
        self._cursor = cursor
        delegate_state(self, whole)

    def __iter__(self) -> Iterator[Any]:
        batches = iter(self._current())
        return batches if self._cursor is None else map(self._cursor().take, repeat(partial(next, batches)))

    def __len__(self) -> int:
        return len(self._current())


@dataclass
class _RankShard:
    """The ranks alternate in their machine's shard, so that the shard does not depend on their number."""

    sampler: Any
    interleaving: Interleaving
    order: Order

    def __len__(self) -> int:
        """As with more ranks, the last step is filled or dropped. Equal shards thus have equal lengths."""
        size = len(self.sampler.dataset)
        shard = self.interleaving.part * size if self.interleaving.are_equal else self.interleaving.count(size)
        return (math.floor if self.sampler.drop_last else math.ceil)(shard / int(self.sampler.num_replicas))

    def __iter__(self) -> Iterator[int]:
        own = self.sampler
        size = len(self.sampler.dataset)
        whole = list(_copy_with(own, num_replicas=1, rank=0, num_samples=size, total_size=size))
        order = self.order.arrange(whole) if size <= MAX_SAMPLES else whole
        places = range(own.rank, len(self) * own.num_replicas, own.num_replicas)
        if self.order.withheld is not None and self.interleaving.period > 1:
            taken = {self.interleaving.position(place) % size for place in range(len(self) * own.num_replicas)}
            rest = [index for at, index in enumerate(order) if at not in taken]
            rest += order[: -len(rest) % own.num_replicas]
            self.order.withheld = rest[own.rank :: own.num_replicas]
        return iter([order[self.interleaving.position(place) % size] for place in places])


@dataclass
class _SampleShard:
    """A shard of one of PyTorch's samplers. These use the global generator only for their first index."""

    sampler: Any
    seat: Seat
    order: Order
    batching: tuple[int, bool] = 1, False
    """The batch size, and ``drop_last``."""

    def __len__(self) -> int:
        own = self.seat.interleaving.count(len(self.sampler))
        (size, drops_last) = self.batching
        is_one_short_of_a_batch = (own + drops_last) % size == 0
        return self.seat.count(len(self.sampler)) if is_one_short_of_a_batch else own

    def __iter__(self) -> Iterator[Any]:
        streams = self.seat.streams
        seed = self.order.take_seed()
        is_kept = streams.keeps_orders and is_main_thread() and (self.order.seeds is not None or streams.demands_orders)
        is_kept |= streams.are_untouched
        state = torch.get_rng_state() if is_kept else None
        with nullcontext() if is_kept else CommonState(streams, seed):
            indices = iter(self.sampler)
            head = list(islice(indices, HEAD))
        streams.note_loader()
        uses_global_generator = getattr(self.sampler, "generator", False) is None
        self.order.drawn_from = state if uses_global_generator else None
        self.order.digest = digest(len(self.sampler), summarize(head))
        first: Sequence[Any] = head
        may_read_ahead = uses_global_generator or not streams.are_untouched
        if len(self.sampler) <= MAX_SAMPLES and _is_permutation(self.sampler, head) and may_read_ahead:
            # (RandomSampler draws again when it is asked for one index more, which must not happen any earlier)
            first = self.order.arrange([*head, *islice(indices, len(self.sampler) - len(head))])
            if uses_global_generator and not self.seat.has_shard:
                self.order.redraw = self._redraw
        last = None
        for last, is_own in self.seat.interleaving.label(chain(first, indices)):
            if is_own:
                yield last
            else:
                self.order.withhold(last)
        if len(self) > self.seat.interleaving.count(len(self.sampler)):
            yield self.order.fill_with(last)

    def _redraw(self, state: torch.Tensor | None) -> None:
        with CommonState(self.seat.streams, self.order.seed or 0):
            if state is not None:
                torch.set_rng_state(state)
            indices = list(self.sampler)
        unread: Any = self.order.indices  # (the pass iterates over this very object)
        if len(unread) == len(indices):
            for position, index in enumerate(indices):
                unread[position] = index
            self.order.drawn_from = state
            self.order.digest = digest(len(indices), summarize(indices[:HEAD]))


@dataclass
class _LastPair:
    """Moves a sample into a last batch of one, which batch norm would refuse."""

    batches: BatchSampler

    def __len__(self) -> int:
        return len(self.batches)

    def __iter__(self) -> Iterator[list[int]]:
        batches = iter(self.batches)
        yield from islice(batches, len(self) - 2)
        rest = list(chain.from_iterable(batches))
        yield from (rest[:-2], rest[-2:])


@dataclass
class _BatchShard:
    """A shard of the batches of any batch sampler."""

    sampler: Any
    seat: Seat
    order: Order

    @property
    def batch_size(self) -> Any:
        return self.sampler.batch_size  # for Accelerate's split_batches

    def __len__(self) -> int:
        return self.seat.count(len(self.sampler))

    def __iter__(self) -> Iterator[Any]:
        if self.seat.controller.training.recipe.generates:  # (its adapter divides the prompts)
            return ShardIterator(lambda: iter(self.sampler), self.seat, self.order)
        return ShardIterator(lambda: iter(self.sampler), self.seat, self.order, _RepeatedGroups(self.sampler).check)


class ShardIterator:
    """Reads the batches of all machines, and returns this machine's.

    With equal shards, the inner iterator is equally far on all machines, and its saved state needs no addition.
    """

    def __init__(
        self, start: Callable[[], Iterator[Any]], seat: Seat, order: Order, check: Callable[[Any], None] | None = None
    ) -> None:
        self._interleaving = seat.interleaving
        self._order = order
        self._check = check
        self._streams = seat.streams
        self._start = start
        self._fills = seat.fills
        self._begin(order.peek_seed(), {})
        if not seat.has_shard and not self._position:
            order.repeat = _weakly(self._repeat)

    def _begin(self, seed: int, draws: dict[int, dict[str, str]], *, may_keep: bool = True) -> None:
        self._common = CommonState(self._streams, seed)
        self._drawer = Drawer() if may_keep else None
        self._order.draws = draws
        self._head: list[object] = []
        self._position = -1
        with self._drawing():
            self.inner: Any = self._start()
        self._position = restored_batches(self.inner)
        delegate_state(self, self.inner)
        if hasattr(self.inner, "load_state_dict") and not self._interleaving.are_equal:
            self.state_dict = self._save
            self.load_state_dict = self._load

    @contextmanager
    def _drawing(self) -> Iterator[None]:
        """Once the steps are divided, the common stream continues where this pass has left the script's generators."""
        if self._drawer is not None and self._streams.are_untouched:
            position = self._position
            before = GENERATORS.peek()
            with self._streams.reading_untouched():
                yield
            self._keep_draws(position, before, self._drawer.find_needed(before, GENERATORS.peek()))
            return
        if self._drawer is not None:
            self._common.continue_from(self._drawer.latest)
            self._drawer = None
        elif self._position in self._order.draws:
            self._common.continue_from(self._order.draws[self._position])
        with self._common:
            yield

    def _keep_draws(self, position: int, before: dict[str, Any], names: list[str]) -> None:
        self._streams.note_loader()
        order = self._order
        if names and len(order.draws) == _MAX_DRAWS:
            order.has_all_draws = False
        elif names:
            order.draws = order.draws | {position: {name: encode(before[name]) for name in names}}

    @unrecorded
    def _repeat(self, draws: dict[int, dict[str, str]]) -> None:
        reached = self._position
        self._order.digest = None
        self._begin(self._order.seed or 0, draws, may_keep=False)
        for _ in range(reached):
            with suppress(StopIteration):
                self._read()

    def _save(self) -> dict[str, Any]:
        return {**self.inner.state_dict(), _POSITION: self._position}

    def _load(self, state: dict[str, Any]) -> None:
        self._position = (state := dict(state)).pop(_POSITION, 0)
        self.inner.load_state_dict(state)

    def __iter__(self) -> ShardIterator:
        return self

    @unrecorded
    def __next__(self) -> Any:
        if not self._head:  # not in __init__, because loaders also make iterators that they never use
            self._order.take_seed()
        return self._read()

    def _read(self) -> Any:
        place = self._interleaving.count(self._position)
        own = []
        others = []
        with self._drawing():
            for batch in islice(self.inner, self._interleaving.end(place) - self._position):
                if self._position == self._interleaving.position(place):
                    own = [batch]
                else:
                    others = [batch]
                    self._order.withhold(batch)
                self._note(batch)
        if len(self._head) == HEAD or self._position < self._interleaving.end(place):
            self._order.digest = self._order.digest or digest(self._head)
        if others and not own and self._fills:
            return self._order.fill_with(others[0])
        if not own:
            raise StopIteration
        return own[0]

    def _note(self, batch: Any) -> None:
        self._position += 1
        if self._check is not None:
            self._check(batch)
        if not self._head:
            self._order.first_batch = digest(summarize(batch))
            self._order.batch_size = length_of(batch)
        if len(self._head) < HEAD:
            self._head.append(summarize(batch))
        if self._position.bit_count() == 1 and not is_main_thread():  # the training may draw from NumPy meanwhile
            self._order.later_digests = self._order.later_digests | {self._position: digest(summarize(batch))}


class StreamShard(ShardIterator):
    """The shard of a loader that has no sampler."""

    @unrecorded
    def __next__(self) -> Any:
        return self._order.cursor.take(super().__next__)


def _weakly(method: Callable[[Any], None]) -> Callable[[Any], None]:
    """The workers of a stream end when the script drops its iterator."""
    find = WeakMethod(method)

    def call(argument: Any) -> None:
        if (living := find()) is not None:
            living(argument)

    return call


def restored_batches(iterator: object) -> int:
    """Return the number of batches that a new iterator has behind it, because a stateful loader has restored it."""
    return getattr(iterator, "_num_yielded", 0)


class _RepeatedGroups:
    """Refuses a sampler that repeats its batches, as those of GRPO and of on-policy distillation do.

    Its script uses only some of the repeats, so machines that alternate would train the same samples.
    """

    def __init__(self, sampler: object) -> None:
        self._name = type(getattr(sampler, "sampler", sampler)).__name__
        self._seen: list[list[int]] = []

    def check(self, batch: object) -> None:
        if len(self._seen) > 64 or not isinstance(batch, list) or len(batch) < 2:
            return
        if not isinstance(batch[0], int):
            return
        if self._seen == [batch] or (batch[0] == batch[1] and batch in self._seen):
            raise UsageError(
                f"{self._name} repeats its batches, so it cannot be divided among machines. Add --data own, and give "
                "each machine its own files, or its own seed and its part of the steps: {machine} in the command is "
                "replaced by its number."
            )
        self._seen.append(list(batch))
