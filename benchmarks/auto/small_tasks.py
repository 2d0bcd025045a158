"""Six small trainings whose strategy can change. The replicas are stacked, which makes a step of all quick."""

from __future__ import annotations

import csv
import re
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import SGD, AdamW, Optimizer

from benchmarks.auto.ladder import AGENTS
from benchmarks.local_steps.replicas import _assign, _CodedMean, _Fragment
from stretto import workloads
from stretto.core import Strategy
from stretto.core.registry import parse
from stretto.core.strategy import steps_between
from stretto.training.local.pseudo_gradients import _divide
from stretto.workloads import shakespeare
from stretto.workloads.base import Split

BATCH: Final = 16
"""Samples of one agent in a step."""
_TESTED: Final = 2000
_WIDTH: Final = 32


@cache
def _images(data: Path) -> Split:
    workload = workloads.get("fashion-mnist")
    x, y = workload.load(workload.find(data)).train
    return functional.avg_pool2d(x, 2).flatten(1), y


@cache
def _characters(data: Path) -> Split:
    windows = shakespeare.load(data).train[0].flatten().unfold(0, 4, 10)
    return torch.eye(int(windows.max()) + 1)[windows[:, :-1]].flatten(1), windows[:, -1]


def _rows(path: Path) -> list[dict[str, str]]:
    with path.open(encoding="utf-8", newline="") as file:
        return list(csv.DictReader(file))


@cache
def _intents(data: Path) -> Split:
    rows = _rows(data / "banking77" / "train.csv")
    classes = sorted({row["category"] for row in rows})
    x = torch.zeros(len(rows), 256)
    for words, row in zip(x, rows, strict=True):
        words[[zlib.crc32(word.encode()) % len(words) for word in re.findall(r"\w+", row["text"].lower())]] = 1
    return x, torch.tensor([classes.index(row["category"]) for row in rows])


@cache
def _rentals(data: Path) -> Split:
    rows = _rows(data / "bike-sharing" / "hour.csv")

    def column(name: str) -> Tensor:
        return torch.tensor([float(row[name]) for row in rows])

    kinds = [functional.one_hot(column(name).long()) for name in ("yr", "mnth", "hr", "workingday", "weathersit")]
    counts = column("cnt")
    x = torch.column_stack([*kinds, *map(column, ("temp", "hum", "windspeed"))])
    return x, (counts - counts.mean()) / counts.std()


class _Muon(AdamW):
    """``torch.optim.Muon`` with ``match_rms_adamw`` for stacked matrices, in float32. The biases get AdamW."""

    def __init__(self, parameters: list[nn.Parameter], lr: float) -> None:
        super().__init__(parameters[1::2], lr, fused=True)
        self._matrices = parameters[::2]

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        super().step()
        for p in self._matrices:
            assert p.grad is not None
            momentum = self.state[p].setdefault("momentum", torch.zeros_like(p)).lerp_(p.grad, 0.05)
            lr = self.defaults["lr"]
            update = p.grad.lerp(momentum, 0.95)
            distinct = update[:1] if update[1:].equal(update[:-1]) else update
            p.mul_(1 - 0.1 * lr).sub_(_orthogonal(distinct), alpha=0.2 * lr * max(p.shape) ** 0.5)
            p.grad = None


def _orthogonal(x: Tensor) -> Tensor:
    """Makes Muon's five Newton-Schulz steps."""
    if x.shape[1] > x.shape[2]:
        return _orthogonal(x.mT).mT
    x = x / x.norm(dim=(1, 2), keepdim=True).clamp(min=1e-7)
    x = functional.hardshrink(x, 1e-12).contiguous()  # (subnormal products are slow)
    for _ in range(5):
        gram = x @ x.mT
        x = torch.baddbmm(x, torch.baddbmm(gram, gram, gram, beta=-4.775, alpha=2.0315), x, beta=3.4445)
    return x


@dataclass(frozen=True)
class Task:
    """An MLP with two hidden layers, at a constant learning rate. Targets that are floats make it a regression."""

    title: str
    load: Callable[[Path], Split]
    lr: float
    optimizer: Callable[..., Optimizer] = partial(AdamW, fused=True)  # noqa: RUF009
    is_long: bool = False


TASKS: Final = {
    "images": Task("Fashion-MNIST with AdamW", _images, 0.004),
    "characters": Task("The next character of Shakespeare with AdamW", _characters, 0.008),
    "intents": Task("Banking77 with AdamW (held out)", _intents, 0.004),
    "rentals": Task("Bike rentals with SGD (held out)", _rentals, 0.025, partial(SGD, momentum=0.9)),
    "muon-images": Task("Fashion-MNIST with Muon", _images, 0.004, _Muon, is_long=True),
    "muon-characters": Task("The next character of Shakespeare with Muon", _characters, 0.004, _Muon, is_long=True),
}


def _losses(parameters: list[Any], x: Tensor, y: Tensor) -> Tensor:
    """Returns the loss of each replica. The first dimension of all tensors is that of the replicas."""
    for layer, (weight, bias) in enumerate(zip(parameters[::2], parameters[1::2], strict=True)):
        x = torch.baddbmm(bias[:, None], x.relu() if layer else x, weight)
    if y.is_floating_point():
        return (x[..., 0] - y).square().mean(1)
    return functional.cross_entropy(x.flatten(0, 1), y.flatten(), reduction="none").view_as(y).mean(1)


class Replicas:
    """The models of all agents. The seed determines the first weights and the batches, whatever the strategies are."""

    def __init__(self, task: Task, data: Path, seed: int, strategy: str) -> None:
        self._x, self._y = task.load(data)
        order = torch.randperm(len(self._x), generator=torch.Generator().manual_seed(0))
        self._test = self._x[None, order[:_TESTED]], self._y[None, order[:_TESTED]]
        self._trained = order[_TESTED:]
        self._draw = torch.Generator().manual_seed(seed)
        torch.manual_seed(seed)
        outputs = 1 if self._y.is_floating_point() else int(self._y.max()) + 1
        layers = [nn.Linear(*sizes) for sizes in pairwise((self._x.shape[1], _WIDTH, _WIDTH, outputs))]
        self._stacked = [nn.Parameter(torch.stack([p.t()] * AGENTS)) for layer in layers for p in layer.parameters()]
        self._optimizer = task.optimizer(self._stacked, lr=task.lr)
        self.steps = 0
        self._start(strategy)

    def _start(self, strategy: str) -> None:
        self._strategy: Strategy = parse(strategy, "strategy")
        own: Any = [[p.data[rank] for p in self._stacked] for rank in range(AGENTS)]
        divided = [_divide(parameters, self._strategy.schedule.fragments, strategy) for parameters in own]
        is_local = self._strategy.signal == "pseudo_gradient"
        self._fragments = [_Fragment(self._strategy, part) for part in zip(*divided, strict=True) if is_local]
        self._average = _CodedMean(self._strategy.codec, nn.utils.parameters_to_vector(own[0]), AGENTS)

    def step(self, *, synchronizes: bool = False) -> list[float]:
        """Trains a batch, and returns the loss of each agent. ``synchronizes``: all end with equal weights."""
        batch = self._trained[torch.randint(len(self._trained), (AGENTS, BATCH), generator=self._draw)]
        losses = _losses(self._stacked, self._x[batch], self._y[batch])
        losses.sum().backward()
        if not self._fragments:
            self._average_gradients()
        self._optimizer.step()
        self._optimizer.zero_grad()
        schedule = self._strategy.schedule
        for index, fragment in enumerate(self._fragments):
            is_due = schedule.due(self.steps) and schedule.fragment_at(self.steps) == index
            fragment.after_step(self.steps + 1, is_due=is_due, is_last=synchronizes)
        self.steps += 1
        return losses.tolist()

    def _average_gradients(self) -> None:
        gradients = [p.grad for p in self._stacked if p.grad is not None]
        mean = self._average(torch.cat([x.flatten(1) for x in gradients], 1).unbind())
        _assign(list(zip(*gradients, strict=True)), mean)

    def switch(self, strategy: str) -> None:
        """Hands over the outer momentum or averages the optimizers, as agents do. Residuals of codecs are dropped."""
        before = self._strategy
        velocities = [velocity for fragment in self._fragments if (velocity := fragment.momentum) is not None]
        has_momentum = 0 < len(velocities) == len(self._fragments)
        self._start(strategy)
        if not self._fragments:
            for x in (x for state in self._optimizer.state.values() for x in state.values() if x.dim()):
                x.copy_(x.mean(0))
        elif has_momentum:
            scaled = torch.cat(velocities) * steps_between(self._strategy.schedule) / steps_between(before.schedule)
            for fragment, part in zip(self._fragments, scaled.split([x.numel for x in self._fragments]), strict=True):
                fragment.load_momentum(part)

    @torch.no_grad()
    def test_loss(self) -> float:
        """Returns that of the mean of the weights, which all agents would have if training ended now."""
        return float(_losses([p.mean(0, keepdim=True) for p in self._stacked], *self._test))
