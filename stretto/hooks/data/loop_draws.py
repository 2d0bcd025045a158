"""Lets a replay repeat what a loop has drawn from PyTorch's generators, such as the order of ``torch.randperm()``.

A skipped model draws nothing for its dropout, so the generators of a replay are wrong. A script that trains alone
therefore saves their states from the beginning of some *gaps*, which reach from a backward pass or an update to the
next forward pass. All would take too much room. But the shuffle of an epoch draws another amount of numbers than the
noise of a step does, so it keeps the latest gap of each amount.
"""

from __future__ import annotations

import ctypes
from typing import Final, NamedTuple

from torch import Tensor

from ..shared.devices import is_capturing
from ..shared.generator_states import list_generator_owners
from ..shared.reasons import Cause, because
from .passes import DataProgress
from .shards import Seat

_KEPT_GAPS: Final = 8
_RECENT_STEPS: Final = 4 * _KEPT_GAPS
"""A gap that is dropped so soon shows that the amount varies from step to step."""
_TWISTER_WORDS: Final = 624


class Gap(NamedTuple):
    """The ``states`` of the generators, after ``step`` and ``number`` earlier gaps since then."""

    step: int
    number: int
    states: list[Tensor]


class LoopDraws:
    """The kept gaps of a plain loop.

    Attributes:
        gaps: by their amount, the oldest first.
        is_incomplete: whether one may have been dropped that a replay needs.
    """

    def __init__(self, seat: Seat, progress: DataProgress) -> None:
        self._streams = seat.streams
        self._controller = seat.controller
        self._progress = progress
        self._place = (0, 0)
        self._open: Gap | None = None
        self._before_model: list[Tensor] = []
        self._model_draws = False
        self._saved: dict[tuple[int, int], list[Tensor]] = {}
        self.gaps: dict[str, Gap] = {}
        self.is_incomplete = False

    def begin_gap(self, *, replays: bool) -> None:
        step = self._controller.counter.global_step
        self._place = step, (self._place[1] + 1 if step == self._place[0] else 0)
        self._open = None
        if replays:
            self._restore()
        elif self._controller.training.is_alone and self._streams.keeps_all and not is_capturing():
            self._open = Gap(*self._place, _get_states())
            self._model_draws = self._model_draws or bool(_find_amount(self._before_model, self._open.states))

    def end_gap(self) -> None:
        gap = self._open
        self._open = None
        if gap is None or is_capturing():
            return
        self._before_model = _get_states()
        if amount := _find_amount(gap.states, self._before_model):
            self.gaps.pop(amount, None)
            self.gaps[amount] = gap
        if len(self.gaps) > _KEPT_GAPS:
            dropped = self.gaps.pop(next(iter(self.gaps)))
            self.is_incomplete |= self._model_draws and gap.step - dropped.step < _RECENT_STEPS

    def foresee(self, gaps: dict[str, Gap], *, is_incomplete: bool) -> None:
        """Take those of the saved run. A script that has loaded a checkpoint may have passed one already."""
        step = self._controller.counter.global_step
        loaded = step - self._progress.steps
        has_passed = not (self.gaps or self._streams.restored) and any(
            0 < loaded <= x.step < step for x in gaps.values()
        )
        if (is_incomplete or has_passed) and self._progress.leading is None:
            self._controller.training.note_deviation(because(Cause.LACKS_STATE, "the random order of its samples"))
        self._saved = {(gap.step, gap.number): gap.states for gap in gaps.values()}
        self.gaps = gaps

    def _restore(self) -> None:
        if (states := self._saved.pop(self._place, None)) is not None and self._streams.keeps_all:
            self._streams.adopt(states[0], keeps_orders=self._streams.keeps_orders)
            for owner, state in zip(list_generator_owners()[1:], states[1:], strict=False):
                owner.set_rng_state(state)


def _get_states() -> list[Tensor]:
    return [owner.get_rng_state() for owner in list_generator_owners()]


def _find_amount(before: list[Tensor], after: list[Tensor]) -> str:
    """Name how far the generators have advanced; empty if none has."""
    pairs = zip(map(_after_seed, before), map(_after_seed, after), strict=False)
    amounts = [None if old == new else (_position(new) - _position(old)) % _TWISTER_WORDS for old, new in pairs]
    return str(amounts) if any(amount is not None for amount in amounts) else ""


def _after_seed(state: Tensor) -> bytes:
    return ctypes.string_at(state.data_ptr(), state.nbytes)[8:]


def _position(state: bytes) -> int:
    """Return the words that are left of the CPU's Mersenne Twister, or the offset of a device's Philox."""
    return int.from_bytes(state[:4], "little")
