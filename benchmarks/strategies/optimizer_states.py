"""Compares ways to merge the optimizer states when agents switch from local training to all-reduce.

    python -m benchmarks.strategies.optimizer_states [--quick]

Four agents, simulated in one process, train the CNN of ``digits`` with ``local_sgd(16)`` and then continue with
``allreduce``. The optimizer state becomes the ``mean`` of all four states, that of the ``first`` agent, or is
``fresh``. The program prints how high the loss rises after the switch, relative to the loss before it, as a mean over
seeds.
"""

from __future__ import annotations

import argparse
import copy
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks import pages
from stretto.workloads import digits, models

AGENTS, EVERY, BEFORE, AFTER, BATCH, SEEDS = 4, 16, 160, 96, 16, 5
RULES = {
    "SGD, momentum 0.9": lambda p: torch.optim.SGD(p, lr=0.05, momentum=0.9),
    "Adam": lambda p: torch.optim.Adam(p, lr=3e-3),
}
Batch = tuple[Tensor, Tensor]


def step(net: nn.Module, optimizer: torch.optim.Optimizer, batch: Batch) -> None:
    optimizer.zero_grad()
    functional.cross_entropy(net(batch[0]), batch[1]).backward()
    optimizer.step()


@torch.no_grad()
def average(nets: Sequence[nn.Module]) -> None:
    for ps in zip(*(net.parameters() for net in nets), strict=True):
        mean = torch.stack([p.data for p in ps]).mean(0)
        for p in ps:
            p.copy_(mean)


def merge_states(states: Sequence[Any], how: str) -> Any:
    """Returns the merged optimizer state."""
    found = copy.deepcopy(states[0])
    for key, tensors in found["state"].items() if how == "mean" else ():
        for name in tensors:
            tensors[name] = torch.stack([state["state"][key][name] for state in states]).mean(0)
    return found


def rise(rule: Any, how: str, seed: int, train: Batch, part: float = 1.0) -> float:
    """Returns the highest loss after the switch, relative to the loss before it. ``part``: of the steps."""
    x, y = train
    torch.manual_seed(seed)
    first = models.cnn(digits.SIDE)
    nets = [copy.deepcopy(first) for _ in range(AGENTS)]
    optimizers = [rule(net.parameters()) for net in nets]
    draws = [torch.Generator().manual_seed(1000 * seed + agent) for agent in range(AGENTS)]

    def batches() -> list[Batch]:
        chosen = [torch.randint(len(x), (BATCH,), generator=draw) for draw in draws]
        return [(x[one], y[one]) for one in chosen]

    for number in range(1, int(part * BEFORE) + 1):
        for net, optimizer, batch in zip(nets, optimizers, batches(), strict=True):
            step(net, optimizer, batch)
        if number % EVERY == 0:
            average(nets)
    net, optimizer = nets[0], rule(nets[0].parameters())
    if how != "fresh":
        optimizer.load_state_dict(merge_states([o.state_dict() for o in optimizers], how))
    losses = []
    for _ in range(int(part * AFTER)):
        with torch.no_grad():
            losses.append(functional.cross_entropy(net(x[:400]), y[:400]).item())
        found = batches()
        step(net, optimizer, (torch.cat([b[0] for b in found]), torch.cat([b[1] for b in found])))
    return max(losses) / losses[0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="only one seed and a tenth of the steps")
    seeds, part = (1, 0.1) if parser.parse_args().quick else (SEEDS, 1.0)
    train = digits.load().train
    for name, rule in RULES.items():
        for how in ("mean", "first", "fresh"):
            rises = [rise(rule, how, seed, train, part) for seed in range(seeds)]
            print(f"{name:20} {how:6} {sum(rises) / len(rises):.2f}", flush=True)


if __name__ == "__main__":
    pages.run(main)
