"""What the adapters of all frameworks have in common."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from ...data import Division
from ...settings import Options
from ...shared.recipes import Recipe
from ..rank import Rank
from ..shared_step import SharedStep
from .patching import has


class Loop:
    """``has_trainer``: whether a framework runs the whole loop now."""

    def __init__(self, rank: Rank, division: Division, options: Options, say: Callable[[str], None]) -> None:
        self.rank, self.step, self.division, self.parts = rank, rank.step, division, division.parts
        self.options, self._say = options, say
        self._said: set[str] = set()
        self._offset: int | None = None
        self.has_trainer = False

    def say_once(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            self._say(text)

    def knows(self, framework: str, *needs: tuple[object, str]) -> bool:
        """Return whether each object has what an adapter needs, in the notation of :func:`has`. If not, say so."""
        missing = next((need for owner, need in needs if not has(owner, need)), None)
        if missing is not None:
            self.say_once(f"this version of {framework} has no {missing}, so its training counts as a plain loop")
        return missing is None

    @contextmanager
    def run_by_trainer(self) -> Iterator[None]:
        self.has_trainer, self._offset = True, None
        try:
            yield
            self.rank.end_pass()
        finally:
            self.has_trainer = False
            self.step.accumulates = False
            self.step.cancel()
            self.division.on_recipe(Recipe())

    def announce(self, number: int, *, is_last: bool) -> None:
        """A step begins. A later training of the same script continues the count of the earlier one.

        Where epochs are divided, ``--steps`` counts the optimizer's steps, which differ after some resumes.
        """
        if self._offset is None:
            self._offset = self.parts.position + 1 - number if self.parts.position else 0
        if self.parts.are_shared or self.options.last_step is None:
            self.rank.announce(number + self._offset, is_last=is_last)

    def warn_of_best_model(self) -> None:
        self.say_once(
            "this script skips the evaluations that the run has made. If it supplies the result, its best checkpoint "
            "and its early stopping consider only its own evaluations"
        )


class Hand:
    """This machine's batches of a step whose batches come one by one.

    A framework averages over its ranks and steps with the last batch, so this machine's last batch waits until then.
    """

    def __init__(self, step: SharedStep, count: int, *, scales_loss: bool) -> None:
        self._scales_loss = scales_loss
        self._step, self._own, self._seen = step, step.deal(count), 0
        self._held: tuple[Any, float] | None = None

    def take(self, batch: Any, *, ends_step: bool) -> list[Any]:
        """Return the batch to compute in place of this one, or nothing."""
        number, self._seen = self._seen, self._seen + 1
        [sliced] = self._step.find_slices(1)
        if ends_step:
            batch, sliced = self._held or (batch, sliced)
        elif number not in self._own[:-1]:
            if number in self._own:
                self._held = batch, sliced
            return []
        self._step.begin_batch(sliced, scales_loss=self._scales_loss)
        return [batch]


def counts_batches_itself(accelerator: Any) -> bool:
    """Whether an engine beneath Accelerate steps after a fixed number of batches, whatever Accelerate says."""
    if accelerator.distributed_type != "DEEPSPEED":
        return bool(accelerator.distributed_type == "MEGATRON_LM")
    wrapper = sys.modules["accelerate.utils.deepspeed"].DeepSpeedEngineWrapper
    return "sync_gradients" not in inspect.signature(wrapper.backward).parameters
