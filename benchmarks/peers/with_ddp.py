"""The script for ``torchrun``, with a checkpoint after each epoch on a shared disk."""

from pathlib import Path

import torch
from torch.utils.data import DataLoader, DistributedSampler

from benchmarks.peers import task

torch.distributed.init_process_group("gloo")
model = task.Classifier()
optimizer = torch.optim.SGD(model.parameters(), lr=task.RATE)
dataset = task.make_dataset()
loader = DataLoader(dataset, task.BATCH // torch.distributed.get_world_size(), sampler=DistributedSampler(dataset))
epoch = 0
if Path("last.pt").exists():
    epoch, weights, state = torch.load("last.pt")
    model.load_state_dict(weights)
    optimizer.load_state_dict(state)
replica = torch.nn.parallel.DistributedDataParallel(model)
for step, batch in enumerate(task.read(loader, epoch), 1):
    optimizer.zero_grad()
    task.compute_loss(replica, batch).backward()
    optimizer.step()
    if step % len(loader) == 0 and torch.distributed.get_rank() == 0:
        torch.save((epoch + step // len(loader), model.state_dict(), optimizer.state_dict()), "next.pt")
        Path("next.pt").replace("last.pt")
task.report(model)
torch.distributed.destroy_process_group()
