"""Trains one recipe at a tuned learning rate, and prints its held-out loss. ``joined.py`` runs this script.

    python tuned.py DATA RECIPE RATE EPOCHS SEED WAY

RATE and EPOCHS are factors on those of the recipe. WAY is a key of :data:`WAYS`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.learning.recipes import RECIPES, Training
from stretto.hooks.script.gradients.parameters import TrainedParameters
from stretto.hooks.script.gradients.summand import GradientSummand
from stretto.hooks.script.optimizers.larger_batches import scale_settings, warm_up
from stretto.hooks.script.optimizers.momentum import orthogonalizes
from stretto.hooks.shared.tiles import Precision
from stretto.joined.protocol.policy.candidates import least_bits

_MACHINES: Final = 4


class _WithDdp(Training):
    """Four ranks in one process have a batch each. Adam gets twice its rate, as is usual for such a batch."""

    def run(self) -> None:
        self.batch_size *= _MACHINES
        for group in (group for optimizer in self.optimizers for group in optimizer.param_groups):
            group["lr"] *= _MACHINES**0.5 if "betas" in group else 1
        super().run()

    def backward(self, x: Tensor, y: Tensor) -> None:
        for inputs, targets in zip(x.chunk(_MACHINES), y.chunk(_MACHINES), strict=True):
            (self.loss(self.model, inputs, targets) * len(inputs) / len(x)).backward()


class _Rounded(Training):
    """Four machines in one process have a slice each, and sum their gradients with the fewest bits of the default."""

    def backward(self, x: Tensor, y: Tensor) -> None:
        precision = Precision(least_bits(1, orthogonalizes=any(map(orthogonalizes, self.optimizers))))
        payloads = []
        for inputs, targets in zip(x.chunk(_MACHINES), y.chunk(_MACHINES), strict=True):
            self.model.zero_grad()
            super().backward(inputs, targets)
            summand = GradientSummand(TrainedParameters(self.optimizers), (), precision)
            summand.weight = len(inputs) / len(x)
            summand.has_samples = True
            sizes = map(precision.size_sections, summand.tiles)
            payloads.append([torch.empty(sum(own), dtype=torch.uint8).split_with_sizes(own) for own in sizes])
            for bucket, sections in enumerate(payloads[-1]):
                summand.write(bucket, sections)
        for bucket, parts in enumerate(zip(*payloads, strict=True) if len(payloads) > 1 else ()):
            summand.add(bucket, summand.tiles[bucket], parts, parts[0])
        summand.read([[sections] for sections in payloads[0]], 1.0)


class _WithOwnGradients(Training):
    """Sets ``.grad`` itself. So shared steps cannot all-reduce, and are local steps, as on a link that is too slow."""

    def backward(self, x: Tensor, y: Tensor) -> None:
        trained = [p for p in self.model.parameters() if p.requires_grad]
        for p, gradient in zip(trained, torch.autograd.grad(self.loss(self.model, x, y), trained), strict=True):
            p.grad = gradient


@dataclass
class _WithTurns(Training):
    """Machines in one process have a whole batch each, and make one update with the mean of their exact gradients.

    The steps before ``start`` are ordinary ones, as are the first two and the last one of each epoch.
    """

    machines: int = _MACHINES
    start: int = 2000
    scale: Callable[[Optimizer, dict[str, Any], float], dict[str, Any]] = scale_settings

    def run(self) -> None:
        x, y = self.data[0]
        loader = DataLoader(TensorDataset(torch.arange(len(x))), self.batch_size, shuffle=True)
        groups = [(one, group, dict(group)) for one in self.optimizers for group in one.param_groups]
        steps, step = self.epochs * len(loader), 0
        self.model.train()
        for _ in range(self.epochs):
            batches, at = [rows for (rows,) in loader], 0
            while at < len(batches):
                count = 1 if at < 2 or step < self.start else max(1, min(self.machines, len(batches) - 1 - at))
                for optimizer, group, own in groups:
                    group.update(own, lr=own["lr"] * self.schedule(step + count // 2, steps))
                    group.update(self.scale(optimizer, group, warm_up(count, step - self.start)))
                rows = torch.cat(batches[at : at + count])
                self.step(x[rows], y[rows])
                at, step = at + count, step + count

    def backward(self, x: Tensor, y: Tensor) -> None:
        has_batch_norm = any(isinstance(module, nn.BatchNorm2d) for module in self.model.modules())
        size = self.batch_size if has_batch_norm else len(x)
        for inputs, targets in zip(x.split(size), y.split(size), strict=True):
            (self.loss(self.model, inputs, targets) * len(inputs) / len(x)).backward()


WAYS: Final[dict[str, Callable[..., Training]]] = {
    "plain": Training,
    "ddp": _WithDdp,
    "rounded": _Rounded,
    "own_gradients": _WithOwnGradients,
    "turns": _WithTurns,
    "eight_turns": partial(_WithTurns, machines=8),
    "early_turns": partial(_WithTurns, start=2),
    "linear_turns": partial(_WithTurns, scale=lambda _, group, batches: {"lr": group["lr"] * batches}),
}


def main(folder: str, recipe: str, rate: str, epochs: str, seed: str, way: str) -> None:
    torch.manual_seed(int(seed))
    training = WAYS[way](**vars(RECIPES[recipe](Path(folder))))
    training.epochs *= int(epochs)
    for group in (group for optimizer in training.optimizers for group in optimizer.param_groups):
        group["lr"] *= float(rate)
    if training.schedule(99, 100) == 1:  # Without a falling rate, the final loss would be mostly noise.
        training.schedule = lambda step, steps: min(1, 2 * (1 - step / steps))
    training.run()
    print(f"held-out loss {training.held_out_loss():.6g}")


if __name__ == "__main__":
    main(*sys.argv[1:])
