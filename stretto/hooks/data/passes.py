"""Follows the passes over loaders: which of them feed the optimizer's steps, and how far they are."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from threading import get_ident
from typing import Any, Final

import torch

from ..intercept import points
from ..shared.unrecorded import unrecorded
from .digests import content_digest, digest
from .forward_watch import ForwardWatch
from .orders import Order
from .random_streams import is_main_thread
from .sources import PATIENCE, Source

_SAMPLED_STEPS: Final = range(2, 8)
"""Batches after these steps are compared among machines. Earlier ones may have been loaded during the set-up."""
_SAMPLED_BATCHES: Final = 3


@dataclass(eq=False)
class Pass:
    """One iteration over a loader."""

    source: Source
    divided: bool
    has_gradients: bool
    order: Order
    length: int | None
    batch_size: int | None
    sampler_knows_epoch: bool
    first_epoch: int = 0
    """The lowest number that this epoch can have."""
    skipped: int = 0
    restored: bool = False
    """Whether a stateful loader has loaded its state."""
    unknown_sampler: str = ""
    """The class of its batch sampler, unless that is PyTorch's."""
    ends_on_all_ranks: bool = True
    """Whether all ranks of the machine are known to reach the end at the same step."""
    stride: int = 1
    """The positions in the machine's shard that a batch of each rank covers."""
    samples: int | None = None
    """In the machine's shard. None if positions are batches."""
    may_be_shortened: bool = False
    discarded: int = 0
    """The skipped batches that the loader reads all the same."""
    left_out: range = range(0)
    """The batches that the script does not get, because the run has trained them."""
    is_completed: bool = False
    """Whether it began divided, and goes on with the other machines' samples."""
    drawn: int = 0
    drew_last: bool = False
    drew_with_gradients: bool = False
    finished: bool = False
    """Whether the script has asked for a batch after the last one."""
    steps: int = 0
    streak: int = 0
    """The number of consecutive steps that each had a new batch from this pass."""
    last_step: int = 0
    drawn_at_first_step: int = 0
    drawn_at_last_step: int = 0
    thread: int = 0
    find_loader: Callable[[], Any] = field(default=lambda: None)
    contents: list[str] = field(default_factory=list)

    def take_back(self) -> None:
        """Do not count the latest batch, in whose place the script gets another."""
        self.drawn -= 1

    @property
    def remaining(self) -> int | None:
        """The batches that the script has yet to get."""
        return None if self.length is None else self.length - self.skipped - len(self.left_out) - self.drawn


class DataProgress:
    """Owns the step counter, the epoch, and the passes that were used since the last step."""

    def __init__(self) -> None:
        self.steps = self.stepping_thread = 0
        self.batches = 0
        """Those that all loaders have yielded, and those that divided evaluations have computed."""
        self.epoch = 0
        self.leading: Pass | None = None
        """The training pass that counts the epochs."""
        self.latest: Pass | None = None
        """The divided pass that has yielded a batch last."""
        self.ends_epoch = False
        """Whether the latest step may be the last of a pass over the training data. Equal on all ranks.

        It is true for two steps of a pass if the first of them cannot know about the second.
        """
        self.resumed_inside_epoch = False
        self.samples = ""
        self.forwards = ForwardWatch()
        """Watches what the script does with the last batch of a pass that has not trained."""
        self._used: dict[Pass, None] = {}
        self.steps_per_batch = self.batches_per_step = 1
        self.has_other_data = False
        """Whether a step was made outside the divided passes. Its data may be drawn between them, as rollouts are."""

    @unrecorded
    def on_batch(self, current: Pass, batch: object, *, is_last: bool) -> None:
        if self.steps in _SAMPLED_STEPS and current.has_gradients and len(current.contents) < _SAMPLED_BATCHES:
            current.contents.append(content_digest(batch))
        if current.divided:
            self.latest = current
        current.drawn += 1
        self.batches += 1
        current.drew_last = is_last
        if is_last:
            current.order.count_as_epoch(has_ended=True)
            if current.order.withheld and not self.steps:
                self.forwards.start()
        current.drew_with_gradients = torch.is_grad_enabled()
        current.thread = get_ident()
        self._used[current] = None
        points.BATCH.fire(current, batch)

    def on_evaluated_batch(self) -> None:
        """A divided evaluation computes many batches between two that its loader yields."""
        self.batches += 1

    def on_training(self) -> None:
        """The script computes gradients or makes a step, so the passes that it has drawn from do not only read."""
        self.forwards.stop()
        for each in list(self._used):
            each.order.withheld = None

    def on_finish(self, current: Pass) -> None:
        current.finished = current.drew_last = True
        current.order.count_as_epoch(has_ended=True)
        if current.drawn:
            self._used[current] = None

    @property
    def open_sources(self) -> list[Source]:
        """Those with an unfinished pass that was used since the last step."""
        return [each.source for each in list(self._used) if not each.finished]

    def forget(self, source: Source) -> None:
        """The batches that this source has yielded since the last step were only a preview."""
        for each in list(self._used):
            if each.source is source:
                del self._used[each]

    def on_step(self) -> list[Pass]:
        """Return the passes that may have fed this step."""
        self.steps = self.steps + 1
        self.stepping_thread = get_ident()
        self.on_training()
        used = list(self._used)
        self._used = {}
        for each in used:
            each.steps += 1
            each.drawn_at_first_step = each.drawn_at_first_step or each.drawn
            each.streak = each.streak + 1 if each.last_step == self.steps - 1 else 1
            feeds_each_step = each.streak >= PATIENCE and each.drew_with_gradients
            each.source.trains |= not each.finished and (each.divided or feeds_each_step)
        self._follow([each for each in used if each.has_gradients and (each.divided or each.source.trains)])
        has_batch = any(each.divided and each.drawn > each.drawn_at_last_step for each in used)
        self.has_other_data |= not has_batch and (self.leading is None or self.leading.finished)
        for each in used:
            if each is self.leading or each.steps > 1:
                each.order.count_as_epoch(has_ended=False)
            each.last_step = self.steps
            each.drawn_at_last_step = each.drawn
        return used

    def _follow(self, training: list[Pass]) -> None:
        """Find the leading pass: the longest open one. A look at one batch between two steps does not replace it."""
        if not training:
            self.ends_epoch = self._ends_after_several_steps()
            return
        leading = max(reversed(training), key=self._priority)
        if leading is self.leading:
            self.steps_per_batch = self.steps - leading.last_step
            if not leading.drew_last and leading.thread == get_ident():
                self.batches_per_step = max(1, leading.drawn - leading.drawn_at_last_step)
        else:
            self.resumed_inside_epoch |= self.leading is None and leading.skipped > 0
            self.epoch = max(0 if self.leading is None else self.epoch + 1, leading.first_epoch)
            self.leading = leading
        if not self.samples and len(set(leading.contents)) == _SAMPLED_BATCHES:  # constant batches tell nothing
            self.samples = digest(leading.contents)
        self.ends_epoch = _is_reliable(leading) and _has_no_further_step(leading)

    def _priority(self, current: Pass) -> tuple[bool, bool, int, bool]:
        return not current.finished, current.divided, current.length or 0, current is self.leading

    def _ends_after_several_steps(self) -> bool:
        """Steps follow the last batch if the script makes several with each batch, or reads ahead."""
        last = self.leading
        if last is None or not last.drew_last or not _is_reliable(last):
            return False
        ahead = (last.drawn_at_first_step - 1) // self.batches_per_step
        return self.steps - last.last_step in (self.steps_per_batch - 1, ahead)

    def find_beginning(self, used: list[Pass]) -> list[Pass]:
        """Return the divided ones of these passes, if one of them or the leading pass has just fed its first step."""
        divided = [each for each in used if each.divided]
        return divided if self.leading and any(each.steps <= 1 for each in (self.leading, *divided)) else []

    def has_ended(self, current: Pass) -> bool:
        """Whether this is the leading pass, and all ranks have just got all its batches in the thread that steps."""
        is_stepping = get_ident() == self.stepping_thread
        return is_stepping and current is self.leading and current.drew_last and _is_reliable(current)

    def may_end_training(self, current: Pass) -> bool:
        """Whether the script has all batches of this pass, and what it draws next belongs to no step."""
        return self.has_ended(current) and current.divided and is_main_thread() and not self.has_other_data

    @property
    def steps_per_epoch(self) -> int:
        if (current := self.leading) is None or not current.length:
            return 0
        if self.has_other_data and not current.source.trains:  # (the script trains on batches that it has kept)
            return 0
        if current.drew_last and not (current.skipped or current.left_out) and _is_reliable(current):
            return current.steps * self.steps_per_batch
        return -(-current.length // self.batches_per_step) * self.steps_per_batch

    @property
    def max_shortening(self) -> int:
        """The batches of an undivided pass, since each shard has at least one; 0 if they are not known."""
        if (current := self.leading) is None or current.samples is None or not current.source.size:
            return 0
        return -(-current.source.size // current.stride)


def _is_reliable(current: Pass) -> bool:
    """Whether all ranks see the end at the same step. A thread that prefetches is ahead by chance."""
    return current.ends_on_all_ranks and current.thread == get_ident()


def _has_no_further_step(current: Pass) -> bool:
    """With gradient accumulation, a script may leave the last batches without a step."""
    if current.drew_last or (remaining := current.remaining) is None:
        return current.drew_last
    return 0 <= remaining < current.drawn - current.drawn_at_last_step and (current.steps > 1 or remaining == 0)
