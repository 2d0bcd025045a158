"""Cuts a whole batch into two slices for a comparison."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, NamedTuple

from torch import Tensor

from ..calls.trees import leaves, list_tensors
from ..data.random_streams import describe_generators
from ..filling.layouts import Layout, fits, map_rows, take_samples


class TrialSlices(NamedTuple):
    """A batch, and its slices with their numbers of samples.

    Attributes:
        of_reversed: what the collator makes of the same samples in reverse order.
        narrows_all: whether each tensor that has padding has less of it in some slice.
    """

    whole: Any
    slices: list[tuple[int, Any]]
    of_reversed: Any = None
    narrows_all: bool = False

    @property
    def samples(self) -> int:
        return sum(own for own, _ in self.slices)

    def has_other_shapes(self, layout: Layout) -> bool:
        """Return whether the slices differ from rows of the batch, as by less padding."""
        rows = take_rows(self.whole, layout, self.samples)
        own, of_rows = (sorted(x.shape for x in list_tensors(one.slices)) for one in (self, rows))
        return own != of_rows

    def keeps_order(self, layout: Layout) -> bool:
        """Return whether the collator leaves each sample in its place. Some sort the samples by length."""
        expected = list_tensors(take_samples(layout, range(self.samples)[::-1], self.samples, self.whole))
        found = list_tensors(self.of_reversed)
        return len(found) == len(expected) and all(map(Tensor.equal, found, expected))

    def has_other_numbers(self, layout: Layout) -> bool:
        """Return whether they have a count of their own beside their rows, which filling would not change."""

        def list_numbers(batch: Any) -> list[float]:
            others = leaves(map_rows(lambda *_: None, layout, batch))
            return [float(x) for x in others if isinstance(x, (int, float)) or getattr(x, "shape", None) == ()]

        fitting = [one for own, one in self.slices if fits(layout, one, own)]
        return any(list_numbers(one) != list_numbers(self.whole) for one in fitting)


def _divide(samples: int) -> list[range]:
    """Slices of equal size would hide a wrong weight."""
    first = samples // 2 + (samples > 4)
    return [range(first), range(first, samples)]


def take_rows(batch: Any, layout: Layout, samples: int) -> TrialSlices:
    def take(part: range) -> Any:
        return map_rows(lambda rows, x: rows.take(x, samples, tuple(part)), layout, batch)

    return TrialSlices(batch, [(len(part), take(part)) for part in _divide(samples)])


def collate_slices(collate: Callable[[Any], Any], samples: list[Any]) -> TrialSlices | None:
    """Make a batch and its slices from the same samples. Return None if ``collate`` is random."""
    samples = sorted(samples, key=_measure, reverse=True)  # The second slice then has the least padding.
    before = describe_generators()

    def collate_copies(some: list[Any]) -> Any:
        return collate(copy.deepcopy(some))

    found = TrialSlices(
        collate_copies(samples),
        [(len(part), collate_copies(samples[part.start : part.stop])) for part in _divide(len(samples))],
    )
    whole = _list_widths(found.samples, found.whole)
    if any(narrowed := _find_narrower(whole, found.slices)):
        with suppress(Exception):  # (a collator may fail on a single sample)
            padded = _find_narrower(whole, ((1, collate_copies([one])) for one in samples))
            found = found._replace(of_reversed=collate_copies(samples[::-1]), narrows_all=narrowed == padded)
    return found if before == describe_generators() else None


def _list_widths(samples: int, batch: Any) -> list[float]:
    """Return the elements per sample of each tensor."""
    return [x.numel() / samples for x in list_tensors(batch)]


def _find_narrower(widths: list[float], slices: Iterable[tuple[int, Any]]) -> list[bool]:
    """Return for each of a batch's tensors whether some slice has it narrower."""
    of_slices = [_list_widths(*one) for one in slices]
    return [min(others) < width for width, *others in zip(widths, *of_slices, strict=False)]


def _measure(sample: Any) -> int:
    return sum(len(x) if isinstance(x, str) else math.prod(getattr(x, "shape", ())) for x in leaves(sample))
