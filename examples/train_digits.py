"""Trains a CNN on images of digits with several agents.

    python examples/train_digits.py                            one process
    stretto run --agents 4 examples/train_digits.py            four agents on this machine
    stretto run --agents 4 examples/train_digits.py --strategy "allreduce(topology=tree)"
    torchrun --nproc-per-node 4 examples/train_digits.py       four agents, started by torchrun

The two lines that Stretto needs are marked with (1) and (2). Everything else is plain PyTorch.
"""

from __future__ import annotations

import argparse

import torch
from torch import nn
from torch.nn import functional as F

import stretto
from stretto.workloads import digits

SAMPLES = 128
"""Batch size of all agents together. Each trains its part, so the result does not depend on the number of agents."""


def cnn() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(1, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2),
        nn.Conv2d(32, 64, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2),
        nn.Flatten(), nn.Linear(256, 128), nn.ReLU(), nn.Linear(128, 10),
    )  # fmt: skip


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--strategy", default="allreduce")
    options.add_argument("--epochs", type=int, default=20)
    options.add_argument("--seed", type=int, default=0)
    args = options.parse_args()

    data = digits.load()  # images are float32 [n, 1, 8, 8] from 0 to 1, labels int64 [n]
    test_x, test_y = data.test
    torch.manual_seed(args.seed)
    model = cnn()
    optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)

    agent = stretto.join()  # (1) connects to the other agents
    model, optimizer = agent.prepare(model, optimizer, strategy=args.strategy)  # (2) gradients are averaged

    for x, y in agent.shard(data.train, batch_size=max(1, SAMPLES // agent.size), epochs=args.epochs, seed=args.seed):
        loss = F.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()

    with torch.no_grad():
        accuracy = (model(test_x).argmax(1) == test_y).float().mean().item()
    print(f"agent {agent.rank} of {agent.size}: accuracy {accuracy:.3f}, weights {agent.digest()}")


if __name__ == "__main__":
    main()
