"""The tensors from which a loop computes its metrics: those of its batch, and the outputs of its models.

Each machine sends its own rows of the small ones. Together, they are those of the whole batch.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from ..calls.trees import list_children
from ..shared.dtypes import pack_tensors, unpack_tensors
from .layouts import Layout
from .partial_sums import PartialSum, add_up
from .rows import Rows
from .tape import View

MAX_BATCH_BYTES: Final = 1 << 16
"""Of one tensor of the whole batch. Labels fit, and most inputs do not."""
MAX_OUTPUT_BYTES: Final = 1 << 20
"""The scores of 256 samples for 1,000 classes fit."""


class Part(NamedTuple):
    """Some ``tensors`` of the samples from ``start`` to ``stop``, by their keys."""

    start: int
    stop: int
    tensors: dict[str, Tensor]


class Source(NamedTuple):
    """A tensor of the script that waits for the other machines' rows. A single number has no ``rows``."""

    view: View
    rows: Rows | None

    def assemble(self, key: str, parts: list[Part]) -> None:
        """It stays unknown if the parts do not fit each other, as sequences with different padding do not."""
        with suppress(LookupError, RuntimeError):
            if (rows := self.rows) is None:
                self.view.store(add_up(key, [part.tensors for part in parts]).to(self.view.dtype))
            else:
                sizes = [(rows.outer, part.stop - part.start, rows.inner) for part in parts]
                split = [part.tensors[key].unflatten(rows.dim, size) for part, size in zip(parts, sizes, strict=True)]
                self.view.store(torch.cat(split, rows.dim + 1).flatten(rows.dim, rows.dim + 2))


class OwnRows:
    """This machine's part of one batch, as far as it has not been sent."""

    def __init__(self, start: int, stop: int) -> None:
        self._part = Part(start, stop, {})
        self._names = Counter[str]()

    def name(self, owner: str) -> str:
        """Return the key of the next tensor of the batch, or of a module of this class. It is the same everywhere."""
        self._names[owner] += 1
        return f"{owner} {self._names[owner]}"

    def add(self, key: str, own: Tensor) -> None:
        self._part.tensors[key] = own.detach().clone()

    def add_sum(self, key: str, own: PartialSum) -> None:
        self._part.tensors.update(own.name_tensors(key))

    def pack(self) -> bytes:
        start, stop, tensors = self._part
        return pack_tensors([start, stop], tensors if start < stop else {})

    def clear(self) -> None:
        self._part.tensors.clear()


def _read_part(packed: bytes) -> Part:
    (start, stop), tensors = unpack_tensors(packed)
    return Part(start, stop, tensors)


def unpack(attachments: Iterable[bytes], size: int) -> list[Part]:
    """Return parts that have each sample once, in their order; none if some are missing."""
    parts = sorted(map(_read_part, filter(None, attachments)), key=lambda part: (part.start, -part.stop))
    chosen: list[Part] = []
    end = 0
    for part in parts:  # (a machine that has taken over has the whole batch)
        if part.start == end < part.stop:
            chosen.append(part)
            end = part.stop
    return chosen if end == size else []


def list_tensors_with_rows(layout: Layout, tree: Any) -> Iterator[tuple[Tensor, Rows | None]]:
    """Yield each tensor of a fitting tree, and where it has its samples."""
    if isinstance(layout, dict):
        for key, child in list_children(tree) or ():
            yield from list_tensors_with_rows(layout[key], child)
    elif isinstance(tree, Tensor):
        yield tree, layout if isinstance(layout, Rows) else None
