"""Running means and variances that all agents share, for the normalization of observations and rewards."""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor, nn

from stretto.errors import UsageError

_PRIOR: Final = 1e-4
"""The number of samples that the initial mean 0 and variance 1 stand for, as in Stable-Baselines3."""


class RunningStatistics(nn.Module):
    """The mean and variance of everything that the agents have seen so far.

    Give it to ``agent.prepare()`` together with the model. Each agent adds what it sees. Whenever gradients or weights
    are exchanged, the statistics of all agents are combined, without a further message.

    Example:
        ```python
        statistics = stretto.rl.RunningStatistics(env.observation_space.shape)
        model, statistics, optimizer = agent.prepare(model, statistics, optimizer)
        ...
        statistics.add(observations)
        actions = model(statistics(observations))
        ```

    Args:
        shape: The shape of one sample.
        clip: The largest absolute value that is returned.

    Attributes:
        count, total, squares: The number of samples, their sum and the sum of their squares, each divided by the same
            factor. Agents average them, so the quotients are those of all samples.
    """

    count: Tensor
    total: Tensor
    squares: Tensor

    def __init__(self, shape: tuple[int, ...] = (), clip: float = 10.0) -> None:
        super().__init__()
        self._clip = clip
        self.register_buffer("count", torch.tensor(_PRIOR, dtype=torch.float64))
        self.register_buffer("total", torch.zeros(shape, dtype=torch.float64))
        self.register_buffer("squares", torch.full(shape, _PRIOR, dtype=torch.float64))

    @torch.no_grad()
    def add(self, samples: Tensor) -> None:
        """Add one sample, or several: of shape [..., *shape].

        Raises:
            UsageError: They have another shape.
        """
        shape = self.total.shape
        if samples.shape[max(0, samples.dim() - len(shape)) :] != shape:
            raise UsageError(
                f"RunningStatistics.add(): the shape {list(samples.shape)} does not end with {list(shape)}: give "
                "RunningStatistics() the shape of one sample"
            )
        samples = samples.double().reshape(-1, *shape)
        self.count += len(samples)
        self.total += samples.sum(0)
        self.squares += samples.square().sum(0)

    @property
    def mean(self) -> Tensor:
        """The mean, in float64."""
        return self.total / self.count

    @property
    def variance(self) -> Tensor:
        """The variance, in float64."""
        return (self.squares / self.count - self.mean.square()).clamp(min=0)

    def set(self, mean: Tensor, variance: Tensor, count: float) -> None:
        """Replace the statistics."""
        self.count.fill_(count)
        self.total.copy_(mean * count)
        self.squares.copy_((variance + mean.square()) * count)

    def forward(self, samples: Tensor) -> Tensor:
        """Return normalized samples, with mean 0 and variance 1."""
        normalised = (samples - self.mean) / (self.variance + 1e-8).sqrt()
        return normalised.clamp(-self._clip, self._clip).to(samples.dtype)
