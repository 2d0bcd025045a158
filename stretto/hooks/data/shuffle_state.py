"""Gives a script that catches up the leader's order of samples, and the generators from which later orders follow.

The script's own checkpoint does not suffice. It may lack the generators, or be from before an evaluation, whose loader
draws from them too.
"""

from __future__ import annotations

import base64
import json
import random
from typing import Any

import torch

from ..shared.devices import accelerator_in_use
from ..shared.generator_states import USED_DEVICES
from ..shared.optional_numpy import HAS_NUMPY, np
from ..shared.reasons import Cause, because
from .loop_draws import Gap, LoopDraws
from .passes import DataProgress, Pass
from .shards import Seat


class ShuffleState:
    """Describes the shuffle of shared steps as JSON, or replaces it with the leader's of the same step."""

    def __init__(self, seat: Seat, progress: DataProgress) -> None:
        self._streams = seat.streams
        self._training = seat.controller.training
        self._progress = progress
        self.draws = LoopDraws(seat, progress)

    def describe(self) -> str:
        if not self._streams.may_keep_orders:
            return ""
        state: dict[str, Any] = {"keeps_orders": self._streams.keeps_orders}
        if self._streams.keeps_orders or self._streams.keeps_all:
            state["torch"] = _to_text(torch.get_rng_state())
        if self._streams.keeps_all:
            state["python"] = random.getstate()
            state["numpy"] = np.random.get_state(legacy=False) if HAS_NUMPY else None
            if kind := accelerator_in_use():
                state[kind] = " ".join(_to_text(device.get_rng_state()) for device in USED_DEVICES.list_generators())
        if (current := self._progress.leading) is not None and current.order.seed is not None:
            state["seed"] = current.order.seed
            if current.order.drawn_from is not None:
                state["drawn_from"] = _to_text(current.order.drawn_from)
        if self._training.is_undivided:
            state["passes"] = [(loader, step, _to_text(x)) for loader, (step, x) in self._streams.passes.items()]
            gaps = self.draws.gaps.items()
            state["gaps"] = {key: (gap.step, gap.number, [*map(_to_text, gap.states)]) for key, gap in gaps}
            state["lacks_gaps"] = self.draws.is_incomplete
        return json.dumps(state, default=lambda array: array.tolist())

    def foresee(self, leading: str) -> None:
        """Call it when the state has come, which the script adopts only after its replay."""
        state = json.loads(leading or "{}")
        saved = state.get("gaps", {}).items()
        gaps = {key: Gap(step, number, [*map(_from_text, texts)]) for key, (step, number, texts) in saved}
        self.draws.foresee(gaps, is_incomplete=state.get("lacks_gaps", False))
        passes = state.get("passes", ())
        later = [one for one in passes if one[1] > self._streams.passes.get(one[0], (-1, None))[0]]
        self._streams.saved_passes = {loader: (step, _from_text(text)) for loader, step, text in later}

    def adopt(self, leading: str) -> None:
        if not leading:
            return
        state = json.loads(leading)
        of_cpu = _from_text(state["torch"]) if "torch" in state else None
        self._streams.adopt(of_cpu, keeps_orders=state["keeps_orders"])
        if "python" in state:
            version, words, gauss = state["python"]
            random.setstate((version, tuple(words), gauss))
        if HAS_NUMPY and state.get("numpy"):
            np.random.set_state(state["numpy"])
        if (kind := accelerator_in_use()) in state:
            for device, own in zip(USED_DEVICES.list_generators(), map(_from_text, state[kind].split()), strict=False):
                device.set_rng_state(own)
        if (current := self._progress.leading) is not None and "seed" in state:
            self.adopt_seed(state["seed"])
            self._reorder(current, _from_text(state["drawn_from"]) if "drawn_from" in state else None)

    def adopt_seed(self, seed: int | None) -> bool:
        """Give a resumed script the run's orders from the next epoch on. Return whether it had other orders."""
        current = self._progress.leading
        if current is None or current.order.seed in (None, seed):
            return False
        current.order.seed = seed
        current.order.is_epoch = False
        current.order.count_as_epoch(has_ended=current.drew_last)
        self._streams.on_epoch(seed)
        return True

    def _reorder(self, current: Pass, drawn_from: torch.Tensor | None) -> None:
        order = current.order
        before = order.digest
        order.redraw(drawn_from)
        if order.digest != before and order.cursor.read > current.discarded + current.drawn:
            self._training.note_deviation(because(Cause.LACKS_STATE, "the batches that its loader had read ahead"))


def _to_text(state: torch.Tensor) -> str:
    return base64.b64encode(bytes(state.tolist())).decode()


def _from_text(text: str) -> torch.Tensor:
    return torch.frombuffer(bytearray(base64.b64decode(text)), dtype=torch.uint8)
