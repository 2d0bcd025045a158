"""The traffic that a training would have with uncompressed all-reduce, to compare its strategy with."""

from __future__ import annotations

import math

from torch import nn


def gradient_bytes(model: nn.Module) -> int:
    return sum(p.nbytes for p in model.parameters() if p.requires_grad)


def ring_bytes(size: int, agents: int) -> int:
    """Returns what each agent sends to all-reduce ``size`` bytes in a ring. No other topology sends less."""
    return 2 * size * (agents - 1) // agents


def steps_for(trained: int, samples: int, batch: int) -> int:
    """Returns the number of steps in which ``trained`` samples are trained, with ``samples`` in an epoch."""
    epochs, rest = divmod(trained, samples)
    return epochs * math.ceil(samples / batch) + math.ceil(rest / batch)


class AllReduceTraffic:
    """The steps that all-reduce would need for the samples of this session, and the bytes that an agent would send.

    The run's own steps do not tell: with asynchronous servers, the batch of each agent is a step.

    Args:
        samples: those of an epoch.
        batch_size: samples of one agent in a step.
    """

    def __init__(self, model: nn.Module, samples: int, batch_size: int) -> None:
        self._size = gradient_bytes(model)
        self._samples = samples
        self._batch_size = batch_size
        self._counted: int | None = None
        self.steps = 0
        self.sent = 0

    def count(self, progress: tuple[int, int], agents: int) -> None:
        """Adds the samples since the last call. ``progress``: the ``sample_progress`` of the shard."""
        before = progress[0] if self._counted is None else self._counted
        self._counted = progress[1]
        first, last = (steps_for(x, self._samples, agents * self._batch_size) for x in (before, self._counted))
        self.steps += last - first
        self.sent += (last - first) * ring_bytes(self._size, agents)
