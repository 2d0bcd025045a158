"""Simulates federated averaging: 20 clients, each with its own mix of digits, train one classifier.

    python examples/train_federated.py

A real client runs the same loop after ``stretto.federated.join(ADDRESS)``, and ``stretto federate`` is its server.
"""

from __future__ import annotations

import torch
from torch import nn
from torch.nn import functional as F

from stretto.federated import Client, simulate, splits
from stretto.workloads import digits

CLIENTS = 20


def classifier() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


def main() -> None:
    data = digits.load()
    images, labels = data.train
    shards = splits.dirichlet(labels, clients=CLIENTS, alpha=0.5)

    def train(client: Client, number: int) -> None:
        model = classifier()
        model, optimizer = client.prepare(model, torch.optim.SGD(model.parameters(), lr=0.2))
        for x, y in client.local((images[shards[number]], labels[shards[number]]), batch_size=8):
            F.cross_entropy(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()

    model = classifier()
    result = simulate(train, clients=CLIENTS, strategy="fedavg(clients=10)", rounds=30)
    model.load_state_dict(result.weights)
    x, y = data.test
    print(f"accuracy {(model(x).argmax(1) == y).float().mean():.3f}")
    up = sum(one.bytes_up for one in result.history)
    down = sum(one.bytes_down for one in result.history)
    print(f"gain: all {len(images):,} images stayed with their {CLIENTS} clients")
    print(f"cost: in {len(result.history)} rounds, they sent {up / 1e6:.1f} MB of updates and got {down / 1e6:.1f} MB")


if __name__ == "__main__":
    main()
