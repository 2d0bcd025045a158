"""Applies the rule of :mod:`stretto.hooks.shared.manual_edits` to the tensors of a rank, which come and go."""

from __future__ import annotations

from contextlib import suppress
from weakref import proxy

from ...shared.checksum import inner_tensors
from ...shared.manual_edits import ManualEdits
from ...shared.torch_internals import local_tensor
from ..timing import Stopwatch
from .tensors import TrainedTensors


class Edits:
    """Finds the tensors that the script has written once, as in a rollback, and has trained on from.

    It keeps no tensor alive: a script may drop its model to make room for the next one.
    """

    def __init__(self, tensors: TrainedTensors) -> None:
        self._tensors = tensors
        self._detector = ManualEdits([])
        self._names: list[str] = []
        self._count = 0
        self._written: set[str] = set()
        self.stopwatch = Stopwatch()

    def count_step(self) -> None:
        self._detector.count_step()
        self.stopwatch.end_lap()

    def record(self) -> None:
        """Whatever changes the weights from now until :meth:`compare` is an edit."""
        if self._count == len(self._tensors):
            with suppress(ReferenceError), self.stopwatch:
                self._detector.record()
                return
        self._read()
        living = {name: local_tensor(p) for name, p in self._tensors.living.items()}
        self._names = [name for name, x in living.items() if not inner_tensors(x)]
        self._count = len(self._tensors)
        watched = [proxy(living[name]) for name in self._names]
        self._detector = ManualEdits(watched, rotates=False, ignores_rounding=True, needs_rhythm=True)
        self._detector.record()

    def compare(self) -> None:
        try:
            with self.stopwatch:
                self._detector.compare()
        except ReferenceError:  # (a script that replaces a layer may also have loaded the others)
            self._detector.clear()
            self._written.update(self._tensors.living.keys() & self._names)

    def pop_written(self) -> list[str]:
        self._read()
        written = self._written
        self._written = set()
        return sorted(written)

    def _read(self) -> None:
        self._written.update(self._names[index] for index, _ in self._detector.pop_unusual())
