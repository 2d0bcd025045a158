"""Gives a script that catches up the leader's order of samples, and the generators from which later orders follow.

The script's own checkpoint does not suffice. It may lack the generators, or be from before an evaluation, whose loader
draws from them too.
"""

from __future__ import annotations

import base64
import json
import random
from collections.abc import Callable
from typing import Any, Final

import torch

from ..intercept.patch import skip
from ..shared.devices import accelerator_in_use
from ..shared.generator_states import USED_DEVICES
from ..shared.optional_numpy import HAS_NUMPY, np
from ..shared.reasons import Cause, because
from ..shared.torch_internals import find_rank
from .draws import Draws, Place
from .generators import GENERATORS, encode, to_bytes
from .loop_draws import LoopDraws
from .orders import Order
from .passes import DataProgress, Pass
from .shards import Seat

_LOST_ORDER: Final = "it cannot repeat the random order of its samples. Shuffle them with a generator of their own"


class ShuffleState:
    """Describes the shuffle of shared steps as JSON, or replaces it with the leader's of the same step.

    Attributes:
        on_lack: gets the reason if a script that trains alone cannot get the order that it has had.
    """

    def __init__(self, seat: Seat, progress: DataProgress) -> None:
        self._streams = seat.streams
        self._training = seat.controller.training
        self._progress = progress
        self.kept = Draws()
        self.draws = LoopDraws(seat, self.kept)
        self.on_lack: Callable[[str], None] = skip

    def describe(self) -> str:
        if not self._streams.may_keep_orders:
            return ""
        state: dict[str, Any] = {"keeps_orders": self._streams.keeps_orders, "rank": find_rank()}
        if self._streams.keeps_orders or self._streams.keeps_all:
            state["torch"] = _to_text(torch.get_rng_state())
        if self._streams.keeps_all:
            state["python"] = random.getstate()
            state["numpy"] = np.random.get_state(legacy=False) if HAS_NUMPY else None
            if kind := accelerator_in_use():
                state[kind] = " ".join(_to_text(device.get_rng_state()) for device in USED_DEVICES.list_generators())
        if (current := self._progress.leading) is not None and current.order.seed is not None:
            state |= _describe_order(current.order)
        if self._training.is_undivided:
            state["passes"] = [(loader, step, _to_text(x)) for loader, (step, x) in self._streams.passes.items()]
        return json.dumps(state, default=lambda array: array.tolist())

    def foresee(self, leading: str) -> None:
        """Call it when the state has come, which the script adopts only after its replay."""
        state = _read(leading)
        for step, number, texts in state.get("gaps", {}).values():  # (of a save of version 0.4)
            names = ["cpu", *(f"device {device}" for device in range(len(texts) - 1))]
            self.kept.add(Place(0, step, number, 0), "", dict(zip(names, map(_to_state, texts), strict=True)))
        if (self.draws.is_incomplete or state.get("lacks_gaps")) and self._progress.leading is None:
            self.on_lack(_LOST_ORDER)
        passes = state.get("passes", ())
        later = [one for one in passes if one[1] > self._streams.passes.get(one[0], (-1, None))[0]]
        self._streams.saved_passes = {loader: (step, _from_text(text)) for loader, step, text in later}

    def adopt(self, leading: str) -> None:
        if not (state := _read(leading)):
            return
        state = {key: x for key, x in state.items() if not GENERATORS.is_of_thread("cpu" if key == "torch" else key)}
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
            if "draws" in state and not (self._streams.are_untouched and self._training.is_alone):
                self._repeat(current, state)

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
        if order.digest != before:
            self._check_read_ahead(current)

    def _repeat(self, current: Pass, state: dict[str, Any]) -> None:
        """The leader may have begun this pass with untouched generators."""
        order = current.order
        leading = Order(draws={int(position): states for position, states in state["draws"].items()})
        has_same_start = state["first_batch"] == order.first_batch
        if leading.draws == order.draws or (has_same_start and not (leading.is_interleaved or order.is_interleaved)):
            return
        order.repeat(leading.draws)
        if not (state["has_all_draws"] and state["first_batch"] == order.first_batch):
            self._lack("the random order of its samples")
        else:
            self._check_read_ahead(current)

    def _check_read_ahead(self, current: Pass) -> None:
        if current.order.cursor.read > current.discarded + current.drawn:
            self._lack("the batches that its loader had read ahead")

    def _lack(self, name: str) -> None:
        """Divided steps go on with other batches, as they do without those of a lost machine."""
        if self._training.is_alone and self._training.is_undivided:
            self.on_lack(_LOST_ORDER)
        self._training.note_deviation(because(Cause.LACKS_STATE, name))


def _describe_order(order: Order) -> dict[str, Any]:
    state: dict[str, Any] = {"seed": order.seed}
    if order.drawn_from is not None:
        state["drawn_from"] = _to_text(order.drawn_from)
    if order.first_batch:
        state |= {"first_batch": order.first_batch, "draws": order.draws, "has_all_draws": order.has_all_draws}
    return state


def _read(leading: str) -> dict[str, Any]:
    """The other ranks of a replica have no use for the generators of the first one."""
    state: dict[str, Any] = json.loads(leading or "{}")
    return state if state.get("rank", find_rank()) == find_rank() else {}


def _to_state(text: str) -> str:
    return encode(base64.b64decode(text))


def _to_text(state: torch.Tensor) -> str:
    return base64.b64encode(to_bytes(state)).decode()


def _from_text(text: str) -> torch.Tensor:
    return torch.frombuffer(bytearray(base64.b64decode(text)), dtype=torch.uint8)
