"""Small models and inputs, and comparisons, for tests of the agent."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor, nn

every_link = pytest.mark.parametrize("link", ["tcp", "shm", pytest.param("c10d", marks=pytest.mark.proof)])


def random_tensor(*shape: int, seed: int) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def mlp() -> nn.Sequential:
    torch.manual_seed(2)
    return nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 3))


def flat_parameters(net: nn.Module) -> list[float]:
    return torch.cat([p.detach().double().flatten() for p in net.parameters()]).tolist()


def batches(steps: int, size: int) -> list[list[Tensor]]:
    """Return the batches as ``[step][rank]``, with 4 samples each."""
    return [[random_tensor(4, 6, seed=100 * step + rank) for rank in range(size)] for step in range(steps)]


def nearly_equal(a: list[float], b: list[float], tolerance: float = 1e-6) -> bool:
    x, y = torch.tensor(a), torch.tensor(b)
    return bool((x - y).abs().max() <= tolerance * y.abs().max())
