"""Records what a script reads, and packs that into pieces. ``docs/compatibility.md`` has their format.

An *interval* is all that the script does between two updates, or with divided epochs between two epochs. Its reads are
listed by their kind, so that an unexpected one does not displace all others.
"""

from __future__ import annotations

import base64
import json
import zlib
from collections import Counter, defaultdict
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor

from ..messages.leader import MAX_RECORD_BYTES, RecordPiece
from ..shared.dtypes import from_bytes, to_bytes

Interval: TypeAlias = dict[str, list[Any]]

# The kinds that are no reads
BATCH_SIZES: Final = "batch"
BEGUN_AT: Final = "time"
LOSSES: Final = "backward"
SAVES: Final = "save"
BATCH_SHAPES: Final = "batch shapes"
OUTPUT_SHAPES: Final = "output shapes"
VARIABLES: Final = "variables"
BACKWARD_VARIABLES: Final = "variables of backward"
IS_INCOMPLETE: Final = "incomplete"
HAS_EVALUATED: Final = "evaluation"

_MAX_READS: Final = 200_000
"""Of an interval. After its last step, a script may run inference for hours."""
_MAX_WAITING_BYTES: Final = 4 << 20


class Recorder:
    """The intervals since the last sync point. Their tensors stay on the device until then, so that no step waits.

    Attributes:
        has_gaps: whether it has left out a value for lack of room.
    """

    def __init__(self) -> None:
        self._intervals: dict[int, Interval] = {}
        self._current: Interval = {}
        self._reads = 0
        self._waiting_bytes = Counter[bool]()  # Of the training, and of evaluations.
        self._packed_bytes = 0
        self._has_evaluated = False
        self.has_gaps = False

    @property
    def keeps_numbers(self) -> bool:
        """Whether there is room for all that the loop reads. The second half is only for evaluations."""
        return 2 * self._packed_bytes <= MAX_RECORD_BYTES and not self.is_interval_full

    @property
    def is_full(self) -> bool:
        return self._packed_bytes >= MAX_RECORD_BYTES

    @property
    def is_interval_full(self) -> bool:
        return self._reads > _MAX_READS

    def add(self, kind: str, value: object, *, is_copy: bool = False) -> None:
        """Add a number, a text or a tensor. None stands for a value that is not known.

        A tensor that ``is_copy`` counts with the value that it has at the next sync point.
        """
        self._reads += 1
        if self.is_interval_full:
            self._current[IS_INCOMPLETE] = []
        else:
            kept = self._copy(value) if isinstance(value, Tensor) and not is_copy else value
            self._current.setdefault(kind, []).append(kept)

    def _copy(self, x: Tensor) -> Tensor | float | None:
        if x.is_cpu and not (x.ndim or x.is_complex()):
            return Tensor.item(x)
        if x.numel() > 1 and self._waiting_bytes[self._has_evaluated] + x.nbytes > _MAX_WAITING_BYTES:
            self.has_gaps = True
            return None
        self._waiting_bytes[self._has_evaluated] += x.nbytes
        return x.detach().clone()

    def on_evaluation(self) -> None:
        self._has_evaluated = True
        self._current[HAS_EVALUATED] = []

    def describe_unfinished(self) -> Interval:
        """Return the present interval as JSON would have it."""
        encoded = _encode_tensors([x for values in self._current.values() for x in values])
        return {
            kind: [encoded[id(x)] if isinstance(x, Tensor) else x for x in values]
            for kind, values in self._current.items()
        }

    def continue_interval(self, begun: Interval) -> None:
        self._current = {kind: list(values) for kind, values in begun.items()}
        self._has_evaluated = HAS_EVALUATED in begun

    def end_interval(self, position: int) -> None:
        """Most scripts decide by their evaluations, so those are kept longest."""
        self.has_gaps |= not self.keeps_numbers
        if 2 * self._packed_bytes > MAX_RECORD_BYTES and not self._has_evaluated:
            for kind in self._current.keys() - {BATCH_SIZES, BEGUN_AT, SAVES}:
                self._current[kind] = [None] * len(self._current[kind])
        self._intervals[position] = self._current
        self._current = {}
        self._reads = 0
        self._has_evaluated = False

    def count_earlier(self, piece: RecordPiece) -> None:
        self._packed_bytes += piece.nbytes

    def pack(self, global_step: int) -> RecordPiece | None:
        """Return the intervals that have ended since the last call."""
        intervals = self._intervals
        if not intervals:
            return None
        self._intervals = {}
        self._waiting_bytes.clear()
        encoded = _encode_tensors([x for one in intervals.values() for values in one.values() for x in values])
        text = json.dumps(intervals, separators=(",", ":"), default=lambda x: encoded.get(id(x)))
        piece = RecordPiece(max(intervals), global_step, (base64.b64encode(zlib.compress(text.encode())).decode(),))
        self._packed_bytes += piece.nbytes
        return piece


def unpack(text: str) -> dict[int, Interval]:
    intervals = json.loads(zlib.decompress(base64.b64decode(text))) if text else {}
    return {int(position): interval for position, interval in intervals.items()}


def _encode_tensors(values: list[Any]) -> dict[int, Any]:
    """Return the JSON of each tensor, by its ``id``. All single numbers of one type leave their device together."""
    encoded: dict[int, Any] = {}
    numbers = defaultdict[object, list[Tensor]](list)
    for x in (value for value in values if isinstance(value, Tensor)):
        if x.ndim or x.is_complex():
            data = base64.b64encode(to_bytes(x)).decode()
            encoded[id(x)] = [str(x.dtype).removeprefix("torch."), list(x.shape), data]
        else:
            numbers[x.device, x.dtype].append(x)
    for alike in numbers.values():
        encoded.update(zip(map(id, alike), torch.stack(alike).tolist(), strict=True))
    return encoded


def to_tensor(value: Any, like: Tensor) -> Tensor:
    """Return a recorded value on the CPU. A single number gets the form of the tensor that the script reads."""
    if not isinstance(value, list):
        return torch.full([1] * like.ndim, value, dtype=like.dtype, device="cpu")
    name, shape, data = value
    return from_bytes(base64.b64decode(data), name, shape)
