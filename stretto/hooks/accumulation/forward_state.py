"""What the forward passes of a loop share: their examples, their random streams, and what forbids deferring them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Final

from ..calls.parking import Parking
from ..intercept.patch import assigned
from ..shared.shortcut_use import Shortcuts
from ..shared.shortcuts import DEFERRING, TRACKING
from .examples import Examples
from .randomness import DrawCounts

_PATIENCE: Final = 16
"""A cache may grow, or a script may look at its outputs, in a few micro-batches."""


@dataclass
class NumberHistory:
    """By their keys, the ``means`` of the last step's numbers, and the ``errors`` that the loop has yet to get."""

    on_estimates: Callable[[str], None]
    means: dict[int, float] = field(default_factory=dict)
    errors: dict[int, float] = field(default_factory=dict)


class ForwardState:
    """The state that all micro-batches of a loop share.

    Attributes:
        seeded: returns a context in which the CPU's generators follow a seed.
        is_busy: whether a module or a backward pass runs. What happens in there is not tracked.
        can_defer: false for good once something has forbidden it.
        may_estimate_metrics: whether a skipped micro-batch gets estimates for what the loop reduces after backward().
        updates: the calls of ``optimizer.step()``.
    """

    def __init__(
        self,
        seeded: Callable[[int], AbstractContextManager[None]],
        shortcuts: Shortcuts,
        say: Callable[[str], None],
        on_estimates: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._shortcuts = shortcuts
        self._say = say
        self._delays = Counter[str]()
        self._has_explained = False
        self.seeded = seeded
        self.examples = Examples()
        self.numbers = NumberHistory(on_estimates)
        self.draws = DrawCounts()
        self.parking = Parking()
        self.is_busy = False
        self.can_defer = True
        self.may_estimate_metrics = True
        self.updates = 0

    def busy(self) -> AbstractContextManager[None]:
        return assigned(self, "is_busy", True)

    def may_track(self) -> bool:
        return self._shortcuts.begin(TRACKING)

    def may_defer(self) -> bool:
        return self.can_defer and self.may_track() and self._shortcuts.begin(DEFERRING)

    def forbid(self, reason: str) -> None:
        self.can_defer = False
        self._explain(reason)

    def note_side_effect(self, name: str) -> None:
        self._delays[name] += 1
        if self._delays[name] == _PATIENCE:
            self.forbid(f"each of them changes {name}")

    def note_need(self, need: str) -> None:
        """Count why the script has needed the values of a micro-batch; nothing if it has not."""
        self._delays[""] = self._delays[""] + 1 if need else 0
        if self._delays[""] == _PATIENCE:
            self._explain(need)

    def note_late_read(self) -> None:
        self._say(
            "The script has read an output of another machine's micro-batch after optimizer.step(), so it got that of "
            "the updated model. From now on, this machine computes that forward pass in time."
        )

    def _explain(self, reason: str) -> None:
        if not self._has_explained:
            self._has_explained = True
            self._say(f"Each machine computes all forward passes, because {reason}.")
