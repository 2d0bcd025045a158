"""Gives a batch to a script that only peeks at one, by ``next(iter(loader))``. The batch counts for nothing."""

from __future__ import annotations

from itertools import islice
from typing import Any

from stretto.agent.implicit.frames import peeks_at_one_batch
from stretto.core.tensor_info import derive_seed
from stretto.data import LoaderOptions, Shard
from stretto.data.shard_tracker import AnyShard
from stretto.training.position import Position
from stretto.training.state import TrainingState


class Peeks:
    """The peeks of one script. Each method returns the batch in a list, or an empty list if the script trains."""

    def __init__(self, position: Position, state: TrainingState) -> None:
        self._position, self._state = position, state
        self._count = 0
        self._first: tuple[int | None, int] = (None, 0)
        """The batches that were drawn, and the optimizer steps at the first peek since."""

    def draw(self, shard: AnyShard, options: LoaderOptions) -> list[Any]:
        """Return a random batch if the script peeks. Two peeks in a row get different batches."""
        if not peeks_at_one_batch():
            return []
        self._count += 1
        seed = derive_seed(options.seed, self._position.rank, self._count) % (1 << 31)
        return list(islice(shard.around_reading(iter(Shard(options, seed=seed))), 1))

    def during_pass(self, shard: AnyShard, options: LoaderOptions) -> list[Any]:
        """Like :meth:`draw`, if a pass over the shard has begun. A peek leaves that pass alone.

        If the script makes step after step while only such batches are drawn, it trains them: then each begins a pass.
        """
        drawn, steps = self._position.batches_drawn, self._position.optimizer_steps
        if self._first[0] != drawn:
            self._first = drawn, steps
        return [] if steps - self._first[1] > len(self._state.optimizers) else self.draw(shard, options)
