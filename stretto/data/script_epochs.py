"""Relates the epochs of a script's loop to those of the run.

A script that is restarted or resumed begins at its top. Without other knowledge, its first loop over a loader is that
loader's first pass, and passes are empty until the script has reached the run. A script can say more:

* With ``for epoch in agent.epochs(n)`` the run gives the script the epoch to continue with, and each loader
  its place in that epoch.
* With ``loader.set_epoch(epoch)`` the script names the epoch of a pass. So it may begin its loop anywhere.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from stretto.data.base import NextPass
from stretto.data.shard_tracker import AnyShard


class ScriptEpochs:
    """The epoch of this script and that of the run.

    A *place* is the number of a loop over ``agent.epochs()``, and an epoch of that loop.

    Args:
        shards: The shards of the script, in the order of their creation. The list grows.
    """

    def __init__(self, shards: Sequence[AnyShard]) -> None:
        self._shards = shards
        self._place = (-1, 0)
        self._run_place = (-1, 0)
        self._starts: list[NextPass] = []
        """Where each shard began its first pass at the place of the run."""
        self._first_numbers: dict[int, int | None] = {}
        """By shard, the script's number for the run's first pass; None if its numbers do not count the passes."""
        self._loaded_numbers: dict[int, int] = {}
        """The same from a loaded state, for shards over which this script has not looped yet."""

    # agent.epochs()

    @property
    def is_behind(self) -> bool:
        """Whether the run is in a later epoch of ``agent.epochs()`` than this script."""
        return self._place < self._run_place

    @property
    def has_loop(self) -> bool:
        """Whether the run has begun a loop over ``agent.epochs()``. Then the script's own numbers do not matter."""
        return self._run_place[0] >= 0

    def begin_loop(self) -> None:
        """The script calls ``agent.epochs()``."""
        self._place = (self._place[0] + 1, -1)

    def advance(self, epochs: int) -> int:
        """Returns the next epoch of a loop over ``epochs`` epochs; ``epochs`` or more if the loop ends.

        Epochs that the run has finished are left out, unless the script creates loaders in them: loaders are matched
        by the order of their creation.
        """
        loop, epoch = self._place[0], self._place[1] + 1
        if self.is_behind and len(self._starts) <= max(1, len(self._shards)):
            epoch = self._run_place[1] if loop == self._run_place[0] else epochs
        self._place = loop, epoch
        if self._place == self._run_place:
            for shard, start in zip(self._shards, self._starts, strict=False):
                shard.move_to(start)
        elif self._place > self._run_place:
            self._run_place, self._starts = self._place, [shard.next_pass for shard in self._shards]
        return epoch

    def on_shard_created(self) -> None:
        """The script has created a shard. The run may have used it in earlier epochs."""
        index = len(self._shards) - 1
        if self._place == self._run_place and index < len(self._starts):
            self._shards[index].move_to(self._starts[index])

    # loader.set_epoch()

    def on_pass_begun(self, shard: AnyShard, number: int) -> None:
        """A pass over the shard has begun, and the script calls its epoch by this number."""
        if self.has_loop:
            return
        index, first = self._shards.index(shard), number - shard.passes_before
        self._first_numbers[index] = first if self._first_numbers.get(index, first) == first else None
        if index in self._loaded_numbers:
            self._align(index, self._loaded_numbers.pop(index))

    def _align(self, index: int, first_of_run: int) -> None:
        """If this script has begun its loop later than the run did, let the shard count from there."""
        first = self._first_numbers[index]
        if first is not None and first > first_of_run:
            self._shards[index].skip_passes(first - first_of_run)
            self._first_numbers[index] = first_of_run

    # Checkpoints, and agents that join

    def state_dict(self) -> dict[str, Any]:
        """Returns the place of the run, as plain values."""
        numbers = self._loaded_numbers | self._first_numbers
        return {
            "place": list(self._run_place),
            "starts": [list(start) for start in self._starts],
            "numbers": [[index, first] for index, first in sorted(numbers.items()) if first is not None],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continues at the place that :meth:`state_dict` returned. The shards have loaded their states."""
        loop, epoch = state["place"]
        self._run_place, self._starts = (loop, epoch), [NextPass(*start) for start in state["starts"]]
        for index, first in state["numbers"]:
            if index in self._first_numbers:
                self._align(index, first)
            else:
                self._loaded_numbers[index] = first
