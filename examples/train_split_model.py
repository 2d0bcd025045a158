"""Splits a classifier of digits among the processes of an agent.

    python examples/train_split_model.py                         tensor parallelism in two processes
    python examples/train_split_model.py --replica sharded=2     FSDP
    stretto run --agents 2 examples/train_split_model.py         two copies of the model, in four processes

finetune_language_model.py does the same with a pretrained model.
"""

from __future__ import annotations

import argparse

import torch
from torch import nn
from torch.nn import functional as F

import stretto
from stretto.workloads import digits


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--replica", default="tensor=2", help="how each copy of the model is split")
    agent = stretto.join(replica=options.parse_args().replica)

    data = digits.load()
    torch.manual_seed(0)
    model = agent.parallelize(nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10)))
    model, optimizer = agent.prepare(model, torch.optim.Adam(model.parameters(), lr=0.01))

    for x, y in agent.shard(data.train, batch_size=32, epochs=5):
        F.cross_entropy(model(x.flatten(1)), y).backward()
        optimizer.step()
        optimizer.zero_grad()

    x, y = data.test
    with torch.no_grad():
        accuracy = (model(x.flatten(1)).argmax(1) == y).float().mean()
    if agent.rank == 0 and (agent.team is None or agent.team.leads):
        print(f"accuracy {accuracy:.3f}")
        print("gain: each process needs memory for only its part of the model")
        print("cost: each step waits for exchanges between these processes")


if __name__ == "__main__":
    main()
