"""The file in which a machine keeps its run. ``docs/compatibility.md`` has the format."""

from __future__ import annotations

import hashlib
import re
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import torch
from msgspec.structs import replace
from torch import Tensor

from stretto.checkpoint.safetensors_file import DTYPE_CODES
from stretto.checkpoint.state_tree import checksum, flatten, unflatten
from stretto.checkpoint.tensor_file import read_tensors, write_tensors
from stretto.errors import DataError, UsageError
from stretto.hooks.messages.rounds import StateTensor
from stretto.hooks.script.model.buffers import to_tensor
from stretto.joined.protocol.layout import Slot
from stretto.joined.saved.header import Header, decode_header, encode_header

FORMAT: Final = 2
"""Fields with defaults may be added within a format."""
_CHECKSUMS: Final[dict[int, Callable[[bytes, Sequence[Tensor]], str]]] = {
    1: checksum,
    2: partial(checksum, new_hash=hashlib.sha256),
}
"""By format. Most processors compute SHA-256 several times as fast as Python computes BLAKE2b."""
_SHARD: Final = re.compile(r"S\((\d+)\):(\d+)/\d+")


class OptimizerState(NamedTuple):
    """The state after this step. ``tensors`` have the bytes of the ``entries``."""

    global_step: int
    entries: list[StateTensor]
    tensors: list[Tensor]


@dataclass(frozen=True, slots=True)
class SavedRun:
    """The shared weights and the momentum between two rounds, with the state of the run."""

    header: Header
    tensors: list[Tensor]

    def outer_state(self) -> Any:
        return unflatten(self.header.outer.encode(), self.tensors[len(self.header.blocks) : self._optimizer_start])

    @property
    def _optimizer_start(self) -> int:
        return len(self.tensors) - len(self.header.optimizer or ())

    def optimizer_state(self) -> OptimizerState | None:
        if self.header.optimizer is None:
            return None
        return OptimizerState(
            self.header.state.global_step, self.header.optimizer, self.tensors[self._optimizer_start :]
        )

    def with_optimizer_state(self, state: OptimizerState | None) -> SavedRun:
        if state is None:
            return self
        return SavedRun(replace(self.header, optimizer=state.entries), [*self.tensors, *state.tensors])

    def without_momentum(self) -> SavedRun:
        header = replace(
            self.header, buckets=[], optimizer=None, history=None, reads=[], outer=flatten({}).metadata.decode()
        )
        return SavedRun(header, self.tensors[: len(header.blocks)])

    def blocks(self) -> dict[Slot, list[Tensor]]:
        """Return the weights of each slot, as ranges of its rows."""
        slots = [slot for stage in self.header.config.stages for slot in stage]
        blocks: dict[Slot, list[Tensor]] = {slot: [] for slot in slots}
        for index, x in zip(self.header.blocks, self.tensors, strict=False):
            blocks[slots[index]].append(x)
        return blocks

    def weights(self) -> dict[Slot, Tensor]:
        return {slot: torch.cat(rows) if len(rows) > 1 else rows[0] for slot, rows in self.blocks().items()}

    def named_weights(self) -> dict[str, Tensor]:
        """Return the weights by the names of their parameters, and the buffers whose types any reader knows.

        A name that is unknown or occurs twice gets the place in the optimizers after ``@``. Shards are put together if
        they are ranges of one dimension, and else get their part after ``@``.
        """
        parts: dict[str, dict[str, Tensor]] = {}
        for slot, x in self.weights().items():
            parts.setdefault(slot.tensor, {})[slot.part] = x
        names = {place: self.header.names.get(place, "") for place in parts}
        counts = Counter(names.values())
        unique = {place: name if name and counts[name] == 1 else f"{name}@{place}" for place, name in names.items()}
        named = {unique[place] + end: x for place in parts for end, x in _put_together(parts[place]).items()}
        buffers = self.header.buffers.items()
        return {name: to_tensor(x) for name, x in buffers if x.dtype.removeprefix("torch.") in DTYPE_CODES} | named


def _put_together(parts: dict[str, Tensor]) -> dict[str, Tensor]:
    shards = sorted(filter(None, map(_SHARD.fullmatch, parts)), key=lambda found: int(found[2]))
    if len(shards) == len(parts):
        return {"": torch.cat([parts[found[0]] for found in shards], int(shards[0][1]))}
    return {part and f"@{part}": x for part, x in parts.items()}


def write_run(path: Path, saved: SavedRun, on_read: Callable[[Path], None] = lambda _: None) -> None:
    """Replace the file, so that a power cut leaves the old or the new one. After ``on_read``, the tensors may change.

    Raises:
        OSError: it cannot be written.
    """
    header = encode_header(saved.header)
    compute = _CHECKSUMS[FORMAT]
    metadata = {"joined_run": str(FORMAT), "header": header.decode(), "checksum": compute(b"", ())}
    found: dict[str, str] = {}
    hashing = threading.Thread(target=lambda: found.update(checksum=compute(header, saved.tensors)), daemon=True)
    hashing.start()

    def wait_for_checksum() -> dict[str, str]:
        hashing.join()
        return {"checksum": found["checksum"]}

    tensors = {str(index): x for index, x in enumerate(saved.tensors)}
    try:
        write_tensors(path, tensors, metadata, before_sync=on_read, amend=wait_for_checksum)
    finally:
        hashing.join()


def read_run(path: Path) -> SavedRun:
    """Return the run in a file, whose tensors are mapped into memory.

    Raises:
        DataError: it is damaged.
        UsageError: a later release has written it.
    """
    named, metadata = read_tensors(path)
    try:
        if (number := int(metadata["joined_run"])) > FORMAT:
            raise UsageError(f"a later release of Stretto has saved {path}; install that one")
        header = metadata["header"].encode()
        tensors = [named[str(index)] for index in range(len(named))]
        if _CHECKSUMS[number](header, tensors) != metadata["checksum"]:
            raise DataError(f"{path} is damaged: its checksum is wrong")
        return SavedRun(decode_header(header), tensors)
    except UsageError, DataError:
        raise
    except (KeyError, ValueError, msgspec.MsgspecError) as e:
        raise DataError(f"{path} is damaged or no saved run: {e}") from e
