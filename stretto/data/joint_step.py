"""The weight of a step that trains batches of several loaders, as with ``zip(labelled, unlabelled)``.

An agent's gradient has one weight, and each loader would choose its own, by the size of this agent's batch. The step
takes that of the first loader. That is exact for another loader if its batches have the same proportions, or if all
agents have the same batch of it, because only one was left. Otherwise the script must multiply that loader's loss by
``loader.loss_weight``. If it does not, the loader's ledger records that its samples did not count equally.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from stretto.data.shard import Shard

UNEQUAL_BATCHES: Final = (
    "a step trains batches of several loaders, and those of loader {number} are divided among the agents in other "
    "proportions, so its samples do not count equally: multiply its loss by loader.loss_weight, and let the first "
    "loader have a batch for each agent in every step"
)
ENDED_EARLY: Final = (
    "loader {number} has ended, and the loader that it shared its steps with goes on. If the script repeats its "
    "batches, as itertools.cycle() does, they are neither weighted nor counted in the proof: draw them again instead, "
    "from a generator with `while True: yield from loader`"
)


class _Batch(NamedTuple):
    shard: Shard
    share: float
    shares: tuple[float, ...] | None
    """Those of all agents; None if all have the same samples, so that any weight is right."""


class JointStep:
    """The batches of the present step. All agents come to the same conclusions, without an exchange."""

    def __init__(self) -> None:
        self._batches: list[_Batch] = []
        self._weighted_by_script: set[int] = set()
        self._last_together: list[Shard] = []
        self._ended_early: set[int] = set()

    def begin(self) -> None:
        """The next batch is the first one of a step."""
        if len(self._batches) > 1:
            self._last_together = self.shards
        self._batches.clear()

    def add(self, shard: Shard, share: float, *, leads: bool) -> float:
        """Adds the batch that ``shard`` has just handed out, and returns the weight of the step.

        Args:
            leads: The shard counts as the first loader, even if the script has drawn from another one before.
        """
        self._batches.insert(0 if leads else len(self._batches), _Batch(shard, share, None))
        if len(self._batches) > 1:
            self._batches = [batch._replace(shares=batch.shard.latest_shares) for batch in self._batches]
        return self._leader.share

    @property
    def shards(self) -> list[Shard]:
        return [batch.shard for batch in self._batches]

    @property
    def _leader(self) -> _Batch:
        return next((batch for batch in self._batches if batch.shares is not None), self._batches[0])

    def loss_weight(self, shard: object) -> float:
        """Returns the factor for the loss of this shard's batch. The script is taken to use it from now on."""
        self._weighted_by_script.add(id(shard))
        batch = next((batch for batch in self._batches if batch.shard is shard), None)
        if batch is None or batch.shares is None or not self._leader.share:
            return 1.0
        return batch.share / self._leader.share

    def find_unequal(self) -> list[Shard]:
        """Returns the shards whose samples do not count equally in this step."""
        weights = self._leader.shares if len(self._batches) > 1 else None
        return [batch.shard for batch in self._batches if weights is not None and self._is_unequal(batch, weights)]

    def find_ended_early(self) -> list[Shard]:
        """Returns the shards whose pass has ended while this step continues that of their partner; each only once."""
        if len(self._batches) != 1 or (shard := self._batches[0].shard) not in self._last_together:
            return []
        together, self._last_together = self._last_together, []
        if shard.batches_in_pass <= 1:
            return []
        ended = [other for other in together if other is not shard and not other.in_progress]
        new = [other for other in ended if id(other) not in self._ended_early]
        self._ended_early.update(map(id, new))
        return new

    def _is_unequal(self, batch: _Batch, weights: tuple[float, ...]) -> bool:
        if batch.shares in (None, weights):
            return False
        is_lost = any(share and not weight for share, weight in zip(batch.shares or (), weights, strict=False))
        return is_lost or id(batch.shard) not in self._weighted_by_script
