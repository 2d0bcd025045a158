"""The training that all scripts share. Its model has a weight for each sample, which counts its uses."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

SAMPLES: Final = 1440
BATCH: Final = 48
EPOCHS: Final = 4
RATE: Final = 0.1
STEP_SECONDS: Final = 0.3
"""Sleep stands in for a full GPU, so a third of a batch takes a third of this time."""

Batch = tuple[Tensor, Tensor, Tensor]


class Classifier(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10))
        self.marks = nn.Parameter(torch.zeros(SAMPLES))

    def forward(self, x: Tensor, indices: Tensor) -> tuple[Tensor, Tensor]:
        time.sleep(STEP_SECONDS * len(x) / BATCH)
        return self.layers(x), self.marks[indices]


def make_dataset() -> TensorDataset:
    x = torch.randn(SAMPLES, 64, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x, x[:, :10].argmax(1), torch.arange(SAMPLES))


def read(loader: DataLoader[Any], first_epoch: int = 0) -> Iterator[Batch]:
    """Yield the batches of all epochs, and print the number of each step once it is made."""
    for epoch in range(first_epoch, EPOCHS):
        if isinstance(loader.sampler, DistributedSampler):
            loader.sampler.set_epoch(epoch)
        for step, batch in enumerate(loader, epoch * len(loader) + 1):
            yield batch
            print(f"step {step}\n", end="", flush=True)  # (one write, since ranks share the pipe)


def compute_loss(model: nn.Module, batch: Batch) -> Tensor:
    x, y, indices = batch
    scores, marks = model(x, indices)
    loss: Tensor = F.cross_entropy(scores, y) + marks.mean()
    return loss


def report(model: Classifier) -> None:
    """A use counts more in a batch that lacks samples, so this may miss a loss, but invents none."""
    uses = (0.01 - model.marks.detach() * BATCH / RATE).floor()
    print(f"untrained {(EPOCHS - uses).clamp(min=0).sum():.0f}\n", end="", flush=True)
