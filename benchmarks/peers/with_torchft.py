"""The script for torchft. Its arguments are the number of its replica group, and the number of groups."""

import sys
from typing import Any

import torch
import torchft
from torch.utils.data import DataLoader, DistributedSampler

from benchmarks.peers import task


def load(state: dict[str, Any]) -> None:
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])


def save() -> dict[str, Any]:
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}


group, groups = map(int, sys.argv[1:])
model = task.Classifier()
manager = torchft.Manager(torchft.ProcessGroupGloo(), load, save, min_replica_size=2, replica_id=str(group))
optimizer = torchft.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=task.RATE))
dataset = task.make_dataset()
loader = DataLoader(dataset, task.BATCH // groups, sampler=DistributedSampler(dataset, groups, group))
replica = torchft.DistributedDataParallel(manager, model)
for step, batch in enumerate(task.read(loader)):
    if step < manager.current_step():
        continue
    optimizer.zero_grad()
    task.compute_loss(replica, batch).backward()
    optimizer.step()
task.report(model)
