"""The seeds of a loader's orders. Each epoch's seed follows from that of the epoch before, whatever lies between."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from .backlog import Backlog
from .random_streams import RandomStreams, common_seed


class Seeds:
    """The seeds of one source. Passes that are no epochs get different orders too, since a script may train on them."""

    def __init__(self, streams: RandomStreams) -> None:
        self._streams = streams
        self._seeding: int | None = None
        self._base = 0
        self._taken = 0
        self._is_between_epochs = False

    def peek(self) -> int:
        """Return the next seed. The seeds begin anew when the script seeds or restores PyTorch's generator."""
        if not self._streams.is_current(self._seeding):
            self._seeding, first = self._streams.begin_orders()
            self.follow(first, has_ended=False)
        return common_seed(self._base, self._taken)

    def take(self) -> int:
        seed = self.peek()
        self._taken += 1
        return seed

    def follow(self, seed: int, *, has_ended: bool) -> None:
        """Continue after the epoch that has this seed."""
        self._base = seed
        self._taken = 0
        self._is_between_epochs = has_ended

    def forget_preview(self) -> None:
        """Give the seed of a preview out again. Only once, since a script may look until it finds a certain batch."""
        if self._is_between_epochs and self._taken == 1:
            self.follow(self._base, has_ended=False)


@dataclass
class Cursor:
    """Hands a loader the batches of one rank. The loader may read ahead of the script."""

    read: int = 0
    to_skip: int = 0
    is_held: bool = False
    """Whether the loader gets nothing for now. It asks again later."""

    def take(self, fetch: Callable[[], Any]) -> Any:
        if self.is_held:
            raise StopIteration
        while self.to_skip:
            self.to_skip -= 1
            fetch()
        batch = fetch()
        self.read += 1
        return batch


@dataclass
class Order:
    """The order of one pass before it is divided."""

    seeds: Seeds | None = None
    """None if the seed is given."""
    seed: int | None = None
    drawn_from: Tensor | None = None
    """The state of the script's own generator, if the order follows from that instead of the seed."""
    redraw: Callable[[Tensor | None], None] = field(default=lambda drawn_from: None)
    """Replaces the unread part of a permutation with that of such a state, or else with that of the seed."""
    draws: dict[int, dict[str, str]] = field(default_factory=dict)
    """By the position, the states of untouched generators from which any other sampler or a stream has drawn there."""
    has_all_draws: bool = True
    repeat: Callable[[dict[int, dict[str, str]]], None] = field(default=lambda draws: None)
    """Reads such a pass again up to its present position, with these draws."""
    digest: str | None = None
    """None until the start of the order has been read."""
    later_digests: dict[int, str] = field(default_factory=dict)
    """By the number of batches, if a thread reads them."""
    first_batch: str = ""
    """Its digest, if whole batches are divided."""
    batch_size: int | None = None
    """Of that batch."""
    is_epoch: bool = False
    cursor: Cursor = field(default_factory=Cursor)
    backlog: Backlog | None = None
    indices: Sequence[Any] = ()
    """The samples of all machines, if they are kept for the backlog of the next epoch."""
    slices: list[float | None] = field(default_factory=list)
    """With shared steps, this machine's part of each batch that the loader has read."""
    sizes: list[int] = field(default_factory=list)
    """The number of indices in each of these parts."""
    wholes: dict[int, Any] = field(default_factory=dict)
    """The indices of the latest batches, by their numbers."""
    filled: dict[int, int] = field(default_factory=dict)
    """By its number, the size to which a slice is filled."""
    starts: dict[int, int] = field(default_factory=dict)
    """By its number, where such a slice begins in its batch."""
    withheld: list[Any] | None = None
    """What other machines get instead of this one, until the pass shows that it trains."""

    @property
    def is_interleaved(self) -> bool:
        """Whether the order depends on what else the script has drawn during the pass."""
        names = [name for states in self.draws.values() for name in states]
        return len(set(names)) < len(names)

    def keep_whole(self, number: int) -> None:
        """The script gets the whole batch in place of this filled slice."""
        self.slices[number] = None
        self.sizes[number] = self.filled.pop(number)

    def withhold(self, item: Any) -> None:
        if (withheld := self.withheld) is not None:
            withheld.append(item)

    def fill_with(self, last: Any) -> Any:
        """Return the item that was withheld last, since this machine gets it too."""
        if withheld := self.withheld:
            withheld.pop()
        return last

    def arrange(self, indices: list[Any]) -> Sequence[Any]:
        """Return the sampler's indices with the backlog first, and keep them."""
        indices = indices if self.backlog is None else self.backlog.arrange(indices)
        self.indices = array("q", indices) if set(map(type, indices)) == {int} else indices
        return self.indices

    def peek_seed(self) -> int:
        return self.seeds.peek() if self.seeds else self.seed or 0

    def take_seed(self) -> int:
        self.seed = self.seeds.take() if self.seeds else self.seed or 0
        return self.seed

    def count_as_epoch(self, *, has_ended: bool) -> None:
        if self.seeds and self.seed is not None and (has_ended or not self.is_epoch):
            self.is_epoch = True
            self.seeds.follow(self.seed, has_ended=has_ended)
