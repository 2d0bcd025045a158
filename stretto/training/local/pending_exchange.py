"""An exchange that runs while the agent trains on, and how it is stored in a checkpoint."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from typing import Any

from stretto.core.round import RoundResult
from stretto.training.buckets.bucket import Bucket


@dataclass(slots=True)
class PendingExchange:
    """An exchange in progress, or whose result has not been applied yet.

    Attributes:
        started_at: the step after which it was started.
        trained_until: all batches up to this one are in it.
        buckets: the indices of the buckets that it covers.
        exchange: await this to get the result; None if the result was loaded from a checkpoint.
        weights_edited: whether the script of any agent has changed these weights by hand.
    """

    started_at: int
    trained_until: int
    buckets: Sequence[int]
    exchange: Awaitable[RoundResult] | None
    result: RoundResult | None = None
    weights_edited: bool = False

    def state(self, buckets: Sequence[Bucket]) -> list[Any]:
        """Return the result with the means of its buckets, in plain values."""
        assert self.result is not None
        return [
            self.started_at,
            self.trained_until,
            list(self.buckets),
            [buckets[index].mean for index in self.buckets],
            self.result.complete,
            self.result.not_in_world,
            self.weights_edited,
            list(self.result.contributors),
        ]

    @staticmethod
    def load(state: list[Any] | None, buckets: Sequence[Bucket], *, buffer_changes: bool) -> PendingExchange | None:
        """Load what :meth:`state` returned, and write the means into the buckets.

        Args:
            buffer_changes: whether the means contain changes of model buffers. Older checkpoints have their values.
        """
        if state is None:
            return None
        started_at, trained_until, indices, means, complete, not_in_world, *optional = state
        edited, contributors = any(optional[:1]), optional[1] if len(optional) > 1 else ()  # (not in older checkpoints)
        for index, mean in zip(indices, means, strict=True):
            buckets[index].load_mean(mean, buffer_changes=buffer_changes)
        result = RoundResult(0, tuple(contributors), complete, not_in_world=not_in_world)
        return PendingExchange(started_at, trained_until, indices, None, result, edited)
