"""Loops over ``agent.shard()`` without gradients, and the calls that a script makes in and after them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from stretto.core.logging import logger
from stretto.core.round import IN_EXTRA_BATCH
from stretto.data import LoaderOptions
from stretto.data.evaluation import EvaluationBatch, count_evaluation_batches, evaluation_batches
from stretto.data.shard_tracker import AnyShard
from stretto.training.position import Position
from stretto.training.state import TrainingState

_BATCHES_FOR_TRAINING: Final = 2
"""An evaluation seems to be a training if an optimizer step follows each of this many batches in a row."""


class Evaluations:
    """Hands out this agent's part of the data, and notices what would make the combined result wrong."""

    def __init__(self, position: Position, state: TrainingState) -> None:
        self._position, self._state = position, state
        self._batches: dict[object, EvaluationBatch] = {}
        """The present batch of each loop that is in progress."""
        self._whole_loops: set[object] = set()
        self._members: set[int] = set()
        self._began_at = -1
        self._has_told_of_order = False
        self._has_told_of_gradients = False
        self._has_told_of_training = False
        self._latest_pass: tuple[AnyShard, int] | None = None
        """The shard of the latest loop with gradients, and the optimizer steps before it."""

    def iterate(self, options: LoaderOptions, epochs: int, *, whole: bool) -> Iterator[Any]:
        """Yield this agent's batches, or those of the ``whole`` dataset."""
        position, loop, trained = self._position, object(), 0
        rank, size = (0, 1) if whole else (position.rank, position.size)
        self._members, self._began_at = set() if whole else set(position.members), position.optimizer_steps
        if whole:
            self._whole_loops.add(loop)
        try:
            for self._batches[loop], batch in evaluation_batches(options, epochs, rank, size, for_training=whole):
                steps_before = position.optimizer_steps
                yield batch
                was_trained = 0 < position.optimizer_steps - steps_before <= len(self._state.optimizers)
                trained = trained + 1 if was_trained else 0
                if trained == _BATCHES_FOR_TRAINING:
                    self._tell_of_training()
        finally:
            self._batches.pop(loop, None)
            self._whole_loops.discard(loop)

    def count_batches(self, options: LoaderOptions, epochs: int) -> int | None:
        """Return the number of this agent's batches; None if the data has no length."""
        return count_evaluation_batches(options, epochs, self._position.rank, self._position.size)

    def _tell_of_training(self) -> None:
        if not self._has_told_of_training and self._position.rank == 0:
            self._has_told_of_training = True
            logger.warning(
                "a loop over agent.shard() began under torch.no_grad(), so it is an evaluation, but an optimizer step "
                "follows each of its batches. If they are trained, draw them outside of torch.no_grad(): otherwise "
                "they are not shuffled, weighted, or resumed"
            )

    @property
    def has_whole_dataset(self) -> bool:
        """Whether a loop is in progress in which every agent gets all samples."""
        return bool(self._whole_loops)

    @property
    def in_progress(self) -> bool:
        return bool(self._batches)

    @property
    def is_recent(self) -> bool:
        """Whether an evaluation has begun since the last optimizer step, and since the last training batch."""
        return self._position.optimizer_steps == self._began_at

    def name_call(self, call: str) -> str:
        """Return a name that differs if other agents lack this batch: their next call must not be taken for this."""
        return call + IN_EXTRA_BATCH if any(batch.is_extra for batch in self._batches.values()) else call

    def on_training_batch(self, shard: AnyShard) -> None:
        """A loop with gradients has drawn a batch."""
        self._began_at = -1
        if shard.batches_in_pass == 1:
            self._latest_pass = shard, self._position.optimizer_steps

    def _check_latest_pass(self) -> None:
        """Warn if the script has evaluated in a loop that it began with gradients, which is one for training."""
        position, state = self._position, self._state
        if self._latest_pass is None or self._has_told_of_gradients or position.rank or position.size == 1:
            return
        shard, steps_before = self._latest_pass
        if shard.in_progress or not shard.is_last_batch or steps_before != position.optimizer_steps:
            return
        self._latest_pass = None
        if state.has_optimizers or (
            state.prepared and all(p.grad is None for m in state.models for p in m.parameters())
        ):
            self._has_told_of_gradients = True
            logger.warning(
                "the last loop over agent.shard() trained nothing. If it was an evaluation, put the whole loop under "
                "torch.no_grad(): otherwise its samples are not in the order of the dataset, and some may be repeated"
            )

    def on_gather(self) -> None:
        """The script calls ``agent.gather()``."""
        loses_order = any(batch.needs_one_gather for batch in self._batches.values())
        if loses_order and not self._has_told_of_order and self._position.rank == 0:
            self._has_told_of_order = True
            logger.warning(
                "agent.gather() is called for each batch of an evaluation, so the results are not in the order of the "
                "dataset. If the order matters, collect them in a list, and gather it after the loop"
            )

    def after_exchange(self) -> None:
        """Values of all agents were combined. They may be the results of the last evaluation."""
        position = self._position
        self._check_latest_pass()
        if self.is_recent and not self._members <= set(position.members):
            self._members = set()
            if position.rank == 0:
                logger.warning("an agent was lost during an evaluation, and the results for its samples may be missing")
