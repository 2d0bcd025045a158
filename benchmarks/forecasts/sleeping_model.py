"""A training whose model computes nothing: each layer sleeps in the forward and the backward pass.

So agents that share a machine do not slow each other down. Everything else is real.
"""

from __future__ import annotations

import time
from typing import Any

import msgspec
import torch
from torch import Tensor, nn

from stretto.experiments.benchmarks.processes import BenchmarkGroup

_MANY_EPOCHS = 1_000_000
_SAMPLES = 1 << 16


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The options of a training.

    Attributes:
        layers: number of parameters of each layer.
        compute: seconds of a step.
        warm_up: number of steps that are not measured.
        steps: number of all steps.
    """

    strategy: str
    layers: tuple[int, ...]
    compute: float
    warm_up: int
    steps: int


class SleepFunction(torch.autograd.Function):
    """A layer that sleeps for a third of its time in the forward pass, and for the rest in the backward pass."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, seconds: float) -> Tensor:
        ctx.seconds, ctx.shape = seconds, weight.shape
        time.sleep(seconds / 3)
        return x.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Any:
        time.sleep(2 * ctx.seconds / 3)
        return gradients[0], torch.zeros(()).expand(ctx.shape), None


class SleepingModel(nn.Module):
    """A model whose layers sleep, for ``compute`` seconds together."""

    def __init__(self, layers: tuple[int, ...], compute: float) -> None:
        super().__init__()
        self.layers = nn.ParameterList(torch.zeros(numel) for numel in layers)
        self.seconds = compute / len(layers)

    def forward(self, x: Tensor) -> Tensor:
        for layer in self.layers:
            x = SleepFunction.apply(x, layer, self.seconds)
        return x


def run_process(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    """Trains on each host. Reports the seconds and the sent bytes of a step, as means over the agents."""
    given = msgspec.convert(options, Options)
    agent = group.agent("training", "tcp")
    model = SleepingModel(given.layers, given.compute)
    model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), strategy=given.strategy)
    data = torch.utils.data.TensorDataset(torch.zeros(_SAMPLES))
    marks = []
    for step, (x,) in enumerate(agent.shard(data, 1, _MANY_EPOCHS), 1):
        model(x.requires_grad_()).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step in (given.warm_up, given.steps):
            marks.append((time.monotonic(), agent.report().bytes_sent))
        if step == given.steps:
            break
    agent.synchronize()  # an agent that is done waits for the others, which may need its part of the parameters
    (begin, before), (end, after) = marks
    count = given.steps - given.warm_up
    everyone = group.gather(((end - begin) / count, (after - before) / count))
    group.report([sum(column) / group.size for column in zip(*everyone, strict=True)])
    agent.leave()
