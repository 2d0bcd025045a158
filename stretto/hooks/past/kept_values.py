"""Chooses which of a loop's kept tensors are saved, and gives those of a restarted loop their values.

Whatever a replay has computed wrongly, and gets no values for, becomes a stand-in. So it costs nothing unless the
script goes on to use it.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from torch import Tensor

from ..calls.outputs import is_plain
from ..script.history.loop_tensors import KEPT
from ..shared.torch_internals import without_subclasses
from ..step.training import ScriptTraining
from .kept import COMPARED, LARGE, OUTPUTS, SAMPLES, WEIGHTS, Entry, KeptTensors, identify_storages
from .stand_ins import is_stand_in, mark, settle

_OPTIONAL_BYTES: Final = 64 << 20
"""The room for what a replay probably makes again, or the loop probably never uses."""
_OUTPUT_BYTES: Final = 1 << 30
_RECENT_POSITIONS: Final = 32
"""Two steps. A variable has such an output only until the loop assigns the next one."""
_NUMBER_BYTES: Final = 8
_OF_TRAINING: Final = WEIGHTS | OUTPUTS | SAMPLES


class _Saved(NamedTuple):
    """One tensor or storage in a description. ``piece`` is the index of its bytes, or their name."""

    labels: list[str]
    is_storage: bool
    origin: int
    dtype: str
    shape: list[int]
    piece: int | str


class KeptValues:
    """The values of the tensors that ``kept`` has labeled. Call its methods without subclasses.

    Args:
        list_covered: returns the ``id`` of each storage that is saved with its module, or must not be read.

    Attributes:
        lacks_room: whether the last description has left out outputs that the loop is likely to use.
    """

    def __init__(
        self, kept: KeptTensors, list_covered: Callable[[], Collection[int]], training: ScriptTraining
    ) -> None:
        self._kept = kept
        self._list_covered = list_covered
        self._training = training
        self.lacks_room = False

    def _list_own(self, of_variables: Collection[int] = ()) -> list[tuple[Entry, Tensor]]:
        """A framework keeps the numbers that a callback logs, and restores them itself."""
        entries = [pair for pair in self._kept.list_entries() if _is_dense(pair[1])]
        covered = {*self._list_covered(), *of_variables} if entries else ()
        least = _NUMBER_BYTES if self._training.is_run_by_trainer else -1
        return [
            (entry, values)
            for entry, values in entries
            if values.nbytes > least and (entry.storage is None or entry.memory not in covered)
        ]

    def list_from_weights(self) -> dict[str, Tensor]:
        """Return the bytes of the loop's copies and averages of its weights, by name."""
        found = (pair for pair in self._list_own() if pair[0].storage is not None and pair[0].origin & WEIGHTS)
        return {KEPT + entry.spell_labels()[-1]: values for entry, values in found}

    # The save

    def describe(self, pieces: list[Tensor]) -> tuple[list[_Saved], dict[str, Tensor]]:
        """Return the description, and the tensors that it names. It adds all others to the variables' ``pieces``."""
        described = []
        common = {}
        for entry, values in list(self._choose(identify_storages(pieces))):
            labels = entry.spell_labels()
            piece: int | str = len(pieces)
            if values.nbytes > LARGE and entry.storage is not None and not entry.origin & (OUTPUTS | SAMPLES):
                piece = KEPT + labels[-1]
                common[piece] = values
            else:
                pieces.append(values.detach())
            dtype = str(values.dtype).removeprefix("torch.")
            described.append(_Saved(labels, entry.storage is not None, entry.origin, dtype, [*values.shape], piece))
        return described, common

    def _choose(self, of_variables: Collection[int]) -> Iterator[tuple[Entry, Tensor]]:
        """Yield all memory into which the loop has put results, and of the rest what fits, the smallest first."""
        found = [pair for pair in self._list_own(of_variables) if not is_stand_in(pair[0].tensor())]
        filled = [pair for pair in found if pair[0].storage is not None and pair[0].origin & _OF_TRAINING]
        yield from filled
        saved = {entry.memory for entry, _ in filled}
        rooms = {True: _OUTPUT_BYTES, False: _OPTIONAL_BYTES}
        self.lacks_room = False
        for entry, values in sorted(found, key=lambda pair: pair[1].nbytes):
            is_large = values.nbytes > LARGE
            if entry.memory in saved and (is_large or entry.storage is not None):
                continue
            is_needed = self._is_needed(entry)
            if values.nbytes <= rooms[is_needed] and (is_needed or entry.origin & OUTPUTS or not is_large):
                rooms[is_needed] -= values.nbytes
                yield entry, values
            elif is_needed and entry.origin & OUTPUTS:
                self.lacks_room = True

    def _is_needed(self, entry: Entry) -> bool:
        """Return whether the loop has kept an output or a batch, or has used such an output after an update."""
        if entry.storage is not None:
            return False
        if entry.position < self._kept.position - _RECENT_POSITIONS:
            return bool(entry.origin & (OUTPUTS | COMPARED))
        return bool(entry.origin & (OUTPUTS | COMPARED)) and entry.call in self._kept.reused

    # The restart

    def adopt(self, described: Sequence[Sequence[Any]], pieces: Sequence[Tensor], common: Mapping[str, Tensor]) -> bool:
        """Give the tensors their saved values. Return False if a callback has kept one that the script lacks."""
        saved = [_Saved(*one) for one in described]
        by_label = {(one.is_storage, label): one for one in saved for label in one.labels}
        lacking = {one.piece for one in saved if one.is_storage and one.origin & WEIGHTS}
        filled = set()
        for entry, values in filter(self._may_differ, self._list_own()):
            one = by_label.get((entry.storage is not None, entry.spell_labels()[-1]))
            if entry.storage is None and entry.memory in filled:
                _accept(entry)
            elif one is not None and _fill(entry, values, one, _find_bytes(one, pieces, common)):
                _accept(entry)
                lacking.discard(one.piece)
                filled |= {entry.memory} if one.is_storage else set()
        return not (lacking and self._training.is_run_by_trainer)

    def _may_differ(self, pair: tuple[Entry, Tensor]) -> bool:
        """A machine that shares its steps keeps its own random numbers, and the slices that it has loaded ahead."""
        entry, values = pair
        return self._training.is_alone or is_stand_in(values) or bool(entry.origin & (WEIGHTS | OUTPUTS | COMPARED))

    def trust(self, restored: Collection[Tensor]) -> None:
        """The storages of these tensors have got their values in another way."""
        storages = identify_storages(restored)
        for entry, _ in self._kept.list_entries():
            if entry.memory in storages:
                _accept(entry)

    def end_replay(self, wrong: int) -> bool:
        """Turn what the replay has made of the ``wrong`` origins, and has no saved values, into stand-ins.

        Returns:
            False if some of that cannot be reached, so that its use would go unnoticed.
        """
        with without_subclasses():
            if self._mark_lost(wrong):
                gc.collect()  # (the script may have dropped them)
            return not self._mark_lost(wrong)

    def _mark_lost(self, wrong: int) -> int:
        """Return how many cannot be marked."""
        lost = [entry for entry, _ in self._list_own() if entry.is_replayed and entry.origin & wrong]
        return sum(not is_stand_in(mark(entry.tensor())) for entry in lost)


def _is_dense(x: Tensor) -> bool:
    """A sparse tensor is not saved. Nor is a placeholder of another machine's micro-batch."""
    return (is_plain(x) or (is_stand_in(x) and is_plain(x.detach()))) and not x.is_meta


def _find_bytes(saved: _Saved, pieces: Sequence[Tensor], common: Mapping[str, Tensor]) -> Tensor | None:
    return common.get(saved.piece) if isinstance(saved.piece, str) else pieces[saved.piece]


def _accept(entry: Entry) -> None:
    entry.is_replayed = False
    if is_stand_in(x := entry.tensor()):
        x.__class__ = Tensor


def _fill(entry: Entry, values: Tensor, saved: _Saved, raw: Tensor | None) -> bool:
    """Return whether the values fit. Memory that has them already is not written, since it may be read-only."""
    if raw is None or str(values.dtype) != f"torch.{saved.dtype}":
        return False
    true = (raw if values.itemsize == 1 else raw.clone()).view(values.dtype).view(saved.shape)
    is_equal = not (is_stand_in(values) or entry.origin & WEIGHTS) and values.cpu().equal(true)
    if is_equal:
        return True
    if entry.storage is None:
        settle(values, true)
    elif values.shape == true.shape:
        values.copy_(true)
    return values.shape == true.shape
