"""The training data of Hugging Face's ``Trainer``: each agent's part, by optimizer steps."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from torch.utils.data import DataLoader

from stretto.agent.agent import Agent
from stretto.data import Shard


@dataclass(frozen=True, slots=True)
class MicroBatches:
    """Makes the batches of one optimizer step from its samples."""

    collate_fn: Callable[[list[Any]], Any]
    batch_size: int
    wrap: Callable[[list[Any]], Any] = list

    def __call__(self, samples: list[Any]) -> Any:
        """Return one batch for each backward pass. They have the same size, or one sample more or less."""
        count = math.ceil(len(samples) / self.batch_size)
        ends = [len(samples) * number // count for number in range(count + 1)]
        return self.wrap([self.collate_fn(samples[start:end]) for start, end in pairwise(ends)])


class TrainingData:
    """This agent's part of the training data, one epoch in each loop. It yields the batches of a whole step at a time.

    An agent that joins or resumes a run continues in the epoch of the others, and skips those before.

    Args:
        loader: The loader that Trainer made.
        accumulate: The number of backward passes for each optimizer step.
        epochs: How many epochs there are.
        seed: Determines the order of the samples.

    Attributes:
        dataset: The dataset, for Trainer.
        epoch: The number of the present epoch, from 0.
        is_finished: Whether the last epoch has begun or is trained.
    """

    def __init__(self, agent: Agent, loader: DataLoader[Any], accumulate: int, epochs: int, seed: int) -> None:
        assert loader.batch_size is not None and loader.collate_fn is not None
        self._agent, self._epochs, self._accumulate = agent, epochs, accumulate
        self.dataset, self.epoch = loader.dataset, -1
        collate_fn = MicroBatches(loader.collate_fn, loader.batch_size)
        if agent.team is not None:  # (Trainer's batch size is that of each process, and Trainer divides the batches)
            from stretto.parallel.batches import Undivided  # noqa: PLC0415

            batch_size = loader.batch_size * agent.team.rank_and_size("sharded")[1]
            collate_fn = MicroBatches(loader.collate_fn, batch_size, Undivided)
        self._loader = agent.shard(loader, collate_fn.batch_size * accumulate, seed=seed, collate_fn=collate_fn)
        self._epochs_before = self._ask(lambda shard: shard.epochs_before_next_pass)  # (of an earlier training)
        self._planned_steps = self._ask(lambda shard: shard.steps_per_epoch(agent.launched_size))

    def __len__(self) -> int:
        """The number of batches in an epoch if all agents take part that were launched. It is equal on all agents."""
        steps = self._planned_steps
        if steps is None:
            raise TypeError(f"{type(self.dataset).__name__} has no length")
        return steps * self._accumulate

    def __iter__(self) -> Iterator[list[Any]]:
        while not self.is_finished:
            self.epoch += 1
            yield from self._loader
            if not self._ask(lambda shard: shard.finished_by_others):
                return

    @property
    def is_finished(self) -> bool:
        return self.epoch + 1 >= self._epochs or self._ask(lambda shard: shard.closed)  # (all others have finished)

    @property
    def steps_per_epoch(self) -> int | None:
        """The number of steps in an epoch for the present number of agents. None if the dataset has no length."""
        return self._ask(lambda shard: shard.steps_per_epoch(self._agent.size))

    def steps_until(self, epochs: float) -> int:
        """Return how many steps the training has left if it ends after ``epochs``, which may be a fraction."""
        steps = self._ask(lambda shard: shard.steps_until(self._epochs_before + math.ceil(epochs)))
        return steps - math.floor((math.ceil(epochs) - epochs) * (self.steps_per_epoch or 0))

    @property
    def progress(self) -> float | None:
        """The number of epochs trained so far, as a fraction."""
        if self.steps_per_epoch is None:
            return None
        completed = self._ask(lambda shard: shard.completed_epochs) - self._epochs_before
        return completed + 1 - self.steps_until(completed + 1) / self.steps_per_epoch

    def _ask[T](self, question: Callable[[Shard], T]) -> T:
        """Return something about the shard. In an agent of several processes only the first one has it."""

        def answer() -> T:
            assert isinstance(self._loader.shard, Shard)  # (there are no parameter servers)
            return question(self._loader.shard)

        return answer() if self._agent.team is None else self._agent.team.from_first(answer)
