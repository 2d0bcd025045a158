"""A plain loop with the size and the pace of a real training on a GPU. Sleep stands in for the GPU.

    python train_paced.py RECIPE STEPS

It imports nothing of Stretto, and uses DDP under torchrun. It prints the pace of the second half of its steps.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

_WIDTH: Final = 64


class Recipe(NamedTuple):
    """A training. ``milliseconds``: what a GPU takes for a quarter, a half and the whole of a batch."""

    title: str
    weights: int
    tensors: int
    batch: int
    milliseconds: tuple[float, float, float]
    accumulation: int = 1


RECIPES: Final = {
    "small": Recipe("0.1 M weights", 100_000, 8, 128, (5, 10, 20)),
    "resnet18": Recipe("ResNet-18 on a T4", 11_200_000, 62, 128, (43, 60, 103)),
    "resnet50": Recipe("ResNet-50 on an RTX 3090", 25_600_000, 161, 128, (48, 90, 167)),
    "resnet50x8": Recipe("The same, accumulating eight batches", 25_600_000, 161, 128, (48, 90, 167), accumulation=8),
    "bert": Recipe("BERT-base on an A40", 109_000_000, 199, 32, (85, 167, 329)),
}


class Model(nn.Module):
    """A model that uses one column of each tensor. A third of its time goes to the forward pass."""

    def __init__(self, recipe: Recipe) -> None:
        super().__init__()
        self.recipe = recipe
        columns = recipe.weights // recipe.tensors // _WIDTH
        self.tensors = nn.ParameterList(torch.randn(_WIDTH, columns) / 8 for _ in range(recipe.tensors))

    def forward(self, x: Tensor) -> Tensor:
        begun = time.perf_counter()
        seconds = float(numpy.interp(len(x) / self.recipe.batch, [0.25, 0.5, 1], self.recipe.milliseconds)) / 1000
        reached: list[float] = []

        def pace_backward(_: Tensor) -> None:
            reached.append(time.perf_counter())
            _sleep_until(reached[0] + 2 / 3 * seconds * len(reached) / len(self.tensors))

        for weight in self.tensors:
            x = x + weight[:, 0]
            if x.requires_grad:
                x.register_hook(pace_backward)
        _sleep_until(begun + seconds / 3)
        return x


class LightOptimizer(torch.optim.Optimizer):
    """SGD on a few weights, since a GPU would keep the update off the cores."""

    def step(self, closure: Any = None) -> Any:
        [group] = self.param_groups
        with torch.no_grad():
            for weight in group["params"][::16]:
                if weight.grad is not None:
                    weight[:, 0] -= group["lr"] * weight.grad[:, 0]


def _sleep_until(moment: float) -> None:
    time.sleep(max(moment - time.perf_counter(), 0))


def _read_clocks() -> numpy.ndarray:
    """Return the time, and how long the mean core has been idle, in seconds."""
    idle = float(Path("/proc/uptime").read_text().split()[1])
    return numpy.array([time.perf_counter(), idle / (os.cpu_count() or 1)])


def train(recipe: Recipe, steps: int) -> None:
    torch.manual_seed(0)
    model: Any = Model(recipe)
    if (ranks := int(os.environ.get("WORLD_SIZE", "1"))) > 1:
        torch.distributed.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    size = recipe.batch if recipe.accumulation > 1 else recipe.batch // ranks
    batches = max(1, recipe.accumulation // ranks)
    samples = steps * batches * size
    data = TensorDataset(torch.randn(samples, _WIDTH), torch.randint(_WIDTH, (samples,)))
    optimizer = LightOptimizer(model.parameters(), {"lr": 1e-3})
    timed = steps // 2
    total = 0.0
    clocks = []
    for number, (x, y) in enumerate(DataLoader(data, size, shuffle=True), 1):
        if ranks > 1:
            model.require_backward_grad_sync = number % batches == 0
        loss = nn.functional.cross_entropy(model(x), y) / batches
        loss.backward()
        total += loss.item()
        if number % batches == 0:
            optimizer.step()
            optimizer.zero_grad()
            if number // batches in (steps - timed, steps):
                clocks.append(_read_clocks())
    seconds, idle = clocks[1] - clocks[0]
    print(f"{1000 * seconds / timed:.1f} ms per step, {idle / seconds:.3f} idle, loss {total / steps:.3f}")
    if ranks > 1:
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    train(RECIPES[sys.argv[1]], int(sys.argv[2]))
