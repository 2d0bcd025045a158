"""Cuts a whole batch into two slices for a comparison."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from ..calls.trees import leaves
from ..data.random_streams import describe_generators
from ..filling.layouts import Layout, map_rows


class TrialSlices(NamedTuple):
    """A batch, and its slices with their numbers of samples."""

    whole: Any
    slices: list[tuple[int, Any]]

    @property
    def sizes(self) -> list[object]:
        """The shapes of the slices' tensors, and their numbers, such as a count of tokens."""
        return [x if type(x) is int else getattr(x, "shape", None) for x in leaves(self.slices)]


def _divide(samples: int) -> list[range]:
    """Slices of equal size would hide a wrong weight."""
    first = samples // 2 + (samples > 4)
    return [range(first), range(first, samples)]


def take_rows(batch: Any, layout: Layout, samples: int) -> TrialSlices:
    def take(part: range) -> Any:
        return map_rows(lambda rows, x: rows.take(x, samples, tuple(part)), layout, batch)

    return TrialSlices(batch, [(len(part), take(part)) for part in _divide(samples)])


def collating_slices(collate: Callable[[Any], Any]) -> Callable[[Any], TrialSlices | None]:
    """Return a collator that makes a batch and its slices from the same samples, or None if ``collate`` is random."""
    return partial(_collate_slices, collate)


def _collate_slices(collate: Callable[[Any], Any], samples: list[Any]) -> TrialSlices | None:
    samples = sorted(samples, key=_measure, reverse=True)  # The second slice then has the least padding.
    before = describe_generators()
    parts = [copy.deepcopy(samples[part.start : part.stop]) for part in _divide(len(samples))]
    found = TrialSlices(collate(samples), [(len(part), collate(part)) for part in parts])
    return found if before == describe_generators() else None


def _measure(sample: Any) -> int:
    return sum(len(x) if isinstance(x, str) else math.prod(getattr(x, "shape", ())) for x in leaves(sample))
