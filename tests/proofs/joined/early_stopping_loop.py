"""A regression with ReduceLROnPlateau and early stopping, which loads its best model at the end.

Its arguments are a file with the seconds that a forward pass takes, and the output folder.
"""

import json
import sys
import time
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

PAUSE, OUT = map(Path, sys.argv[1:])


class Model(nn.Sequential):
    def forward(self, x):
        """The pause leaves time to replace hosts. A replay calls no module, and so has none."""
        time.sleep(float(PAUSE.read_text() or 0))
        return super().forward(x)


def make_loaders():
    x = torch.randn(5800, 6)
    y = torch.sin(x @ torch.randn(6, 4)).sum(1, keepdim=True) + 0.3 * torch.randn(len(x), 1)
    train, validation, test = random_split(TensorDataset(x, y), [0.6, 0.2, 0.2])
    return DataLoader(train, 64, shuffle=True), DataLoader(validation, 512), DataLoader(test, 512)


@torch.no_grad()
def evaluate(model, loader):
    model.eval()
    return sum(F.mse_loss(model(x), y, reduction="sum").item() for x, y in loader) / len(loader.dataset)


def main():
    OUT.mkdir(exist_ok=True)
    torch.manual_seed(0)
    train, validation, test = make_loaders()
    model = Model(nn.Linear(6, 96), nn.SiLU(), nn.Linear(96, 96), nn.SiLU(), nn.Linear(96, 1))
    optimizer = torch.optim.Adam(model.parameters(), 1e-2)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=2)
    best_loss = float("inf")
    best_epoch = 0
    for epoch in range(200):
        model.train()
        for x, y in train:
            optimizer.zero_grad()
            F.mse_loss(model(x), y).backward()
            optimizer.step()
        scheduler.step(loss := evaluate(model, validation))
        if loss < best_loss:
            best_loss = loss
            best_epoch = epoch
            torch.save(model.state_dict(), OUT / "best.pt")
        elif epoch - best_epoch >= 6:
            break
    model.load_state_dict(torch.load(OUT / "best.pt"))
    (OUT / "result.json").write_text(json.dumps({"epochs": epoch + 1, "loss": evaluate(model, test)}))


if __name__ == "__main__":
    main()
