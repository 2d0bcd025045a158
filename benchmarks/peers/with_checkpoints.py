"""The script for one machine, with a checkpoint after each epoch."""

from pathlib import Path

import torch
from torch.utils.data import DataLoader

from benchmarks.peers import task

model = task.Classifier()
optimizer = torch.optim.SGD(model.parameters(), lr=task.RATE)
dataset = task.make_dataset()
loader = DataLoader(dataset, task.BATCH, shuffle=True)
epoch = 0
if Path("last.pt").exists():
    epoch, weights, state = torch.load("last.pt")
    model.load_state_dict(weights)
    optimizer.load_state_dict(state)
for step, batch in enumerate(task.read(loader, epoch), 1):
    optimizer.zero_grad()
    task.compute_loss(model, batch).backward()
    optimizer.step()
    if step % len(loader) == 0:
        torch.save((epoch + step // len(loader), model.state_dict(), optimizer.state_dict()), "next.pt")
        Path("next.pt").replace("last.pt")
task.report(model)
