"""Makes up for the estimates that a loop has got in place of the other machines' losses and metrics.

The numbers that each machine has computed before its backward passes travel with the gradients. The step's last
micro-batch then gets its true ones, plus the errors of the earlier estimates that the loop has used. So a loop that
adds up its losses has the true sum, and one that prints only the last loss has that.
"""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Collection
from typing import Any, Final

import torch
from torch import Tensor

from ..calls.tracked import Lineage, Slot
from ..calls.trees import list_tensors
from ..shared.torch_internals import without_modes
from .forward_state import NumberHistory
from .tape import Entry, Tape

_CHECKS: Final = frozenset(("isfinite", "isnan", "isinf"))
_LEAST_PART: Final = 0.5


class Numbers:
    """The single numbers of one forward pass. A key is equal for the same call in other micro-batches.

    Attributes:
        values: by their keys, in the order of their calls.
        losses: the keys of those that have a gradient.
        estimated: the slots of those that were estimated, by their keys.
        used: the keys of those from which the loop has computed anything but its loss.
    """

    def __init__(self) -> None:
        self.values: dict[int, Tensor] = {}
        self.losses: set[int] = set()
        self.estimated: dict[int, Slot] = {}
        self.used: set[int] = set()
        self.tape: Tape | None = None
        self.of_loss: Collection[Lineage] = ()

    def add(self, entry: Entry) -> None:
        for slot, example in zip(entry.outputs, entry.examples, strict=True):
            if not example.shape and not example.dtype.is_complex:
                self.values[slot.key] = example.values
                if example.requires_grad:
                    self.losses.add(slot.key)

    def estimate(self, means: dict[int, float]) -> dict[Slot, Tensor]:
        """Return the values of a deferred pass. The errors of a mean add up more slowly than those of one example."""
        assert self.tape is not None
        known = {key: torch.full_like(self.values[key], means[key]) for key in self.losses & means.keys()}
        self.values |= known
        values, self.estimated, self.used = self.tape.estimate(self.of_loss, known)
        return values

    def write(self, values: dict[int, float]) -> None:
        """Give the script's tensors these values, and what its arithmetic makes of them."""
        if self.tape is not None:
            known = {key: self.values[key].new_tensor(value) for key, value in values.items()}
            for slot, value in self.tape.estimate(self.of_loss, known).values.items():
                slot.write(value)


class StepNumbers:
    """Those of the micro-batches that one all-reduce sums."""

    def __init__(self, history: NumberHistory) -> None:
        self._history = history
        self._passes: list[Numbers | None] = []
        self._own: list[int] = []
        self._watched: dict[int, tuple[Slot, Numbers]] = {}  # By the id of the script's tensor.

    def add(self, numbers: Numbers | None, *, is_own: bool) -> None:
        if self._passes and (earlier := self._passes[-1]) is not None:
            earlier.tape = None  # (it has the inputs)
        if is_own:
            self._own.append(len(self._passes))
        if numbers is not None:
            self._watched |= {id(slot.original): (slot, numbers) for slot in numbers.estimated.values()}
        self._passes.append(numbers)

    def on_use(self, name: str, arguments: Any) -> None:
        """The loop has called a function with these."""
        for x in list_tensors(arguments) if self._watched and name not in _CHECKS else ():
            if id(x) in self._watched and (found := self._watched[id(x)])[0].original is x:
                found[1].used.add(found[0].key)

    def pack(self) -> bytes:
        own = {place: numbers for place in self._own if (numbers := self._passes[place]) is not None}
        with without_modes():
            values = {place: [x.item() for x in numbers.values.values()] for place, numbers in own.items()}
        return json.dumps(values).encode()

    def correct(self, texts: list[bytes]) -> None:
        """Take what :meth:`pack` has returned on all machines. A lost machine's estimates stay as they are."""
        sent = {int(place): values for text in texts if text for place, values in json.loads(text).items()}
        seen = defaultdict[int, list[float]](list)
        with without_modes(), torch.no_grad():
            for place, numbers in enumerate(self._passes):
                if numbers is None or len(values := sent.get(place, ())) != len(numbers.values):
                    if numbers is not None and numbers.used:
                        self._history.on_estimates("the losses of a machine have not arrived in one step")
                    continue
                true = dict(zip(numbers.values, values, strict=True))
                for key, value in true.items():
                    seen[key].append(value)
                if place < len(self._passes) - 1:
                    self._note_errors(numbers, true)
                elif self._history.errors or numbers.estimated:
                    numbers.write({key: self._add_error(key, x, min(seen[key])) for key, x in true.items()})
        means = {key: sum(values) / len(values) for key, values in seen.items()}
        self._history.means = {key: mean for key, mean in means.items() if math.isfinite(mean)}

    def _note_errors(self, numbers: Numbers, true: dict[int, float]) -> None:
        errors = self._history.errors
        for key, slot in numbers.estimated.items():
            if key in numbers.used and numbers.values[key].dtype != torch.bool:
                errors[key] = errors.get(key, 0.0) + true[key] - numbers.values[key].item()
            elif slot.key == key:  # (the loop may have kept it)
                slot.write(numbers.values[key].new_tensor(true[key]))

    def _add_error(self, key: int, true: float, least: float) -> float:
        """Return a number that is not far below the ``least`` one of the step, since the loop may take its root.

        The rest of the error waits for the next step.
        """
        value = true + self._history.errors.pop(key, 0.0)
        floor = min(least, 1) if isinstance(least, int) else _LEAST_PART * least
        if least >= 0 and -math.inf < value < floor:
            self._history.errors[key] = value - floor
            self._history.on_estimates("they vary too much among the micro-batches of a step")
            return floor
        return value
