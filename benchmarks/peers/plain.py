"""The script for one machine, which ``stretto join`` runs as it is."""

import torch
from torch.utils.data import DataLoader

from benchmarks.peers import task

model = task.Classifier()
optimizer = torch.optim.SGD(model.parameters(), lr=task.RATE)
dataset = task.make_dataset()
loader = DataLoader(dataset, task.BATCH, shuffle=True)
for batch in task.read(loader):
    optimizer.zero_grad()
    task.compute_loss(model, batch).backward()
    optimizer.step()
task.report(model)
