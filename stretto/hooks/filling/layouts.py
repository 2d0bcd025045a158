"""Where the samples are in a batch, in the calls of a model, and in the operations of a loop."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias
from weakref import WeakKeyDictionary

from torch import Tensor, nn

from ..calls.trees import list_children, replace_children
from .rows import Fill, Rows

Layout: TypeAlias = "Rows | bool | dict[Any, Layout]"
"""That of a container has those of its children. A value without samples has whether it is a tensor."""


class CallLayout(NamedTuple):
    arguments: Layout
    result: Layout


@dataclass
class LoopLayout:
    """What the tests have found of one loop. ``operations`` makes the keys of the last three attributes.

    Attributes:
        batches: by their source.
        keeps_padding: by source, whether a slice is cut out of the collated batch, so that it has that one's padding.
        calls: the kinds of outermost calls of each module.
        draws: how often the loop draws each kind of noise with a row for each sample.
        counts: the rows of what it counts tokens in.
        guards: the statistics of a batch that it reads before a backward pass, with their usual values.
    """

    batches: dict[object, Layout] = field(default_factory=dict)
    keeps_padding: dict[object, bool] = field(default_factory=dict)
    calls: WeakKeyDictionary[nn.Module, list[CallLayout]] = field(default_factory=WeakKeyDictionary)
    draws: Counter[object] = field(default_factory=Counter)
    counts: dict[object, Rows] = field(default_factory=dict)
    guards: dict[object, float] = field(default_factory=dict)


def has_rows(layout: Layout) -> bool:
    return any(map(has_rows, layout.values())) if isinstance(layout, dict) else isinstance(layout, Rows)


def fits(layout: Layout, tree: Any, samples: int) -> bool:
    if isinstance(layout, Rows):
        return tree is None or layout.fits(tree, samples)  # (a loop may drop its condition now and then)
    children = list_children(tree)
    if isinstance(layout, bool):
        return children is None and layout == isinstance(tree, Tensor)
    if children is None or [key for key, _ in children] != list(layout):
        return False
    return all(fits(layout[key], child, samples) for key, child in children)


def list_rows(layout: Layout, tree: Any) -> Iterator[tuple[Rows, Any]]:
    """Yield the parts of a fitting tree that have samples."""
    if isinstance(layout, Rows) and tree is not None:
        yield layout, tree
    elif isinstance(layout, dict):
        for key, child in list_children(tree) or ():
            yield from list_rows(layout[key], child)


def map_rows(function: Callable[[Rows, Any], Any], layout: Layout, tree: Any) -> Any:
    """Return a fitting tree with ``function(rows, part)`` in place of each part that has samples."""
    if isinstance(layout, Rows):
        return None if tree is None else function(layout, tree)
    if isinstance(layout, bool) or not has_rows(layout):
        return tree
    children = list_children(tree) or ()
    return replace_children(tree, [(key, map_rows(function, layout[key], child)) for key, child in children])


def fill_up(layout: Layout, own: int, size: int, tree: Any) -> Any:
    """Return a slice with the size of its batch; None if it has another layout, or lacks samples."""
    fill = Fill(own, size)
    return map_rows(lambda rows, x: rows.repeat(x, fill), layout, tree) if fits(layout, tree, own) else None


def take_samples(layout: Layout, chosen: Sequence[int], size: int, tree: Any) -> Any:
    """Return the ``chosen`` samples of a batch of this ``size``; None if it has another layout, or lacks samples."""
    if not fits(layout, tree, size):
        return None
    return map_rows(lambda rows, x: rows.take(x, size, tuple(chosen)), layout, tree)
