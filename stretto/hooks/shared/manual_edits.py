"""Finds out whether a script has changed parameters between two optimizer steps: loaded, clamped or restored weights.

A write through ``.data`` leaves no trace but the values. So a sample of the weights is copied after each step, and
compared before the next one (:mod:`stretto.hooks.shared.weight_samples`). The results are only read at exchanges
and saves, and :mod:`stretto.hooks.shared.edit_history` then says which edits are a part of the training.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor

from .devices import wait_for
from .edit_history import EditHistory, Habit
from .weight_samples import Edit, WeightSample

_MAX_UNREAD: Final = 1 << 10
_MARKED: Final = Edit(1.0, math.inf, None)
_Measured: TypeAlias = list[tuple[WeightSample, list[Tensor]]]


class ManualEdits:
    """Compares parameters with their values after the last step, as :meth:`record` has recorded them.

    Args:
        trained: the parameters that are exchanged.
        frozen: other parameters. Their edits only show in :meth:`find_untrained`.
        rotates: whether other elements of large parameters are compared after each step. That shows after some steps
            that a few elements are clamped. Without it, all agents compare the same elements, also after a resume.
        ignores_rounding: whether weights that the script computes back after an evaluation count as unchanged.
        needs_rhythm: whether loads are routine only at equal distances. Set it if routine edits get an outer step.

    Attributes:
        parameters: ``trained``, then ``frozen``. Other methods name parameters by their index in this list.
        has_told: whether the user was told that edits have prevented an average.
    """

    def __init__(
        self,
        trained: Sequence[Tensor],
        frozen: Sequence[Tensor] = (),
        *,
        rotates: bool = True,
        ignores_rounding: bool = False,
        needs_rhythm: bool = False,
    ) -> None:
        self.parameters = [*trained, *frozen]
        self._num_trained = len(trained)
        self._rotates = rotates
        self._ignores_rounding = ignores_rounding
        self._needs_rhythm = needs_rhythm
        self._samples: list[WeightSample] = []
        self._history = EditHistory([p.numel() for p in self.parameters])
        self._steps = 0
        self._phase = 0
        self._is_recording = False
        self._has_changed = False
        self.has_told = False
        self._known: dict[int, Edit] = {}
        """Edits since the last step that the record does not show: marked ones, and those from before a resume."""
        self._unread: list[tuple[int, dict[int, Edit], _Measured]] = []
        """For each comparison: its step, the known edits, and results that a GPU may still be computing."""
        self._unusual: list[tuple[int, int | None]] = []

    @torch.no_grad()
    def record(self) -> None:
        """Record the present values, which are the result of training."""
        self._is_recording = True
        self._phase = self._phase + self._rotates
        if not (self._samples and all(sample.record(self._phase) for sample in self._samples)):
            self._samples = self._choose_samples()
            for sample in self._samples:
                sample.record(self._phase)

    def count_step(self) -> None:
        """An optimizer of the script has made a step."""
        self._steps += 1

    def clear(self) -> None:
        """Drop the record: the library itself is about to change parameters."""
        self._is_recording = False

    def mark(self, indices: Iterable[int]) -> None:
        """Count these parameters as written once by all agents, even if their values have stayed the same here."""
        self._known |= dict.fromkeys(indices, _MARKED)

    def compare(self) -> bool:
        """Compare with the record and drop it: the training continues with the edits. Return whether there was one."""
        was_recording = self._is_recording
        measured = self._measure()
        if measured or self._known:
            self._unread.append((self._steps, self._known, measured))
        self._is_recording = False
        self._known = {}
        if len(self._unread) > _MAX_UNREAD:
            self._read()
        return was_recording

    def find_untrained(self) -> dict[int, Habit]:
        """Return the parameters that were edited since the last step. The script may still undo that."""
        self._read()
        return {index: self._history.classify(index, edit, self._steps) for index, edit in self._find_pending().items()}

    def pop_changed(self) -> bool:
        """Return whether any comparison since the last call has found an edit of a trained parameter."""
        self._read()
        has_changed = self._has_changed
        self._has_changed = False
        return has_changed

    def pop_unusual(self) -> list[tuple[int, int | None]]:
        """Return the edits of trained parameters since the last call that are no routine: index and signature."""
        self._read()
        found = self._unusual
        self._unusual = []
        return found

    def state(self) -> dict[str, Any] | None:
        """Return what is known of the latest edits, in plain values; None if there were none."""
        self._read()
        state = {
            "pending": [[index, *edit] for index, edit in self._find_pending().items()],
            "history": self._history.state(self._steps),
            "changed": self._has_changed,
            "unusual": list(map(list, self._unusual)),
        }
        return state if any(state.values()) else None

    def load(self, state: dict[str, Any] | None) -> None:
        """Load what :meth:`state` returned, and forget all other edits."""
        state = state or {"pending": [], "history": [], "changed": False, "unusual": []}
        self._is_recording = False
        self._unread = []
        self._has_changed = state["changed"]
        self._known = {index: Edit(*edit) for index, *edit in state["pending"]}
        self._unusual = list(map(tuple, state["unusual"]))
        self._history.load(state["history"], self._steps)

    def _choose_samples(self) -> list[WeightSample]:
        """Frozen parameters have samples of their own, because a script may move them to another device."""
        groups: dict[tuple[torch.device, torch.dtype, bool], dict[int, Tensor]] = {}
        for index, p in enumerate(self.parameters):
            if p.numel() and not p.is_meta:
                groups.setdefault((p.device, p.dtype, index < self._num_trained), {})[index] = p
        return [WeightSample(group, ignores_rounding=self._ignores_rounding) for group in groups.values()]

    @torch.no_grad()
    def _measure(self) -> _Measured:
        return [(one, totals) for one in self._samples if self._is_recording and (totals := one.measure_changes())]

    def _find_pending(self) -> dict[int, Edit]:
        return _to_edits([self._measure()])[0] | self._known

    def _read(self) -> None:
        """Classify the edits that comparisons have found."""
        unread = self._unread
        self._unread = []
        for (step, known, _), sampled in zip(unread, _to_edits([measured for *_, measured in unread]), strict=True):
            edits = sampled | known
            is_load = self._needs_rhythm and self._history.is_irregular_load(edits, step)
            for index, edit in edits.items():
                self._has_changed |= index < self._num_trained
                is_unusual = is_load or self._history.classify(index, edit, step) is not Habit.ROUTINE
                if index < self._num_trained and is_unusual:
                    self._unusual.append((index, edit.signature))
            self._history.add({index: edit for index, edit in edits.items() if edit != _MARKED}, step)


def _to_edits(comparisons: Sequence[_Measured]) -> list[dict[int, Edit]]:
    """Return the edits that each comparison has found. It waits once for the GPU."""
    on_cpu = iter(_to_cpu([x for measured in comparisons for _, totals in measured for x in totals]))
    return [
        {i: edit for one, totals in measured for i, edit in one.to_edits([next(on_cpu) for _ in totals]).items()}
        for measured in comparisons
    ]


def _to_cpu(vectors: Sequence[Tensor]) -> list[Tensor]:
    found = list(vectors)
    for device in {x.device for x in vectors if not x.is_cpu}:
        own = {index: x for index, x in enumerate(vectors) if x.device == device}
        joined = torch.cat([x.view(torch.uint8) for x in own.values()]).to("cpu", non_blocking=True)  # (pinned)
        wait_for(device)
        for (index, x), piece in zip(own.items(), joined.split([x.nbytes for x in own.values()]), strict=True):
            found[index] = piece.clone().view(x.dtype)
    return found
