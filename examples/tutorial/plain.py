"""Trains a classifier of handwritten digits on one machine, in a plain loop. The script of the README's quick start."""

import argparse
import gzip
import os
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

parser = argparse.ArgumentParser()
parser.add_argument("--output", type=Path, default=Path("out"))
parser.add_argument("--epochs", type=int, default=10)
parser.add_argument("--batch-norm", action="store_true")
parser.add_argument("--sleep", type=float, default=0, help="seconds per step, to imitate a large model")
args = parser.parse_args()
args.output.mkdir(exist_ok=True)
(args.output / "pid").write_text(str(os.getpid()))  # so that you can kill this process later

with gzip.open(Path(__file__).with_name("digits.csv.gz"), "rt") as file:
    rows = torch.tensor([[int(value) for value in line.split(",")] for line in file])
images, labels = rows[:, :64].reshape(-1, 1, 8, 8) / 16, rows[:, 64]
train_loader = DataLoader(TensorDataset(images[:1437], labels[:1437]), batch_size=32, shuffle=True)
test_images, test_labels = images[1437:], labels[1437:]


class Pause(nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        time.sleep(args.sleep * len(x) / 32 if x.requires_grad else 0)
        return x


torch.manual_seed(0)
features = nn.Sequential(nn.Conv2d(1, 32, 3, padding=1), nn.ReLU(), nn.Conv2d(32, 64, 3, padding=1), nn.ReLU())
if args.batch_norm:
    features.insert(3, nn.BatchNorm2d(64))
model = nn.Sequential(features, nn.Flatten(), nn.Linear(64 * 8 * 8, 10), Pause())
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

for epoch in range(args.epochs):
    model.train()
    for x, y in train_loader:
        F.cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()

    model.eval()
    with torch.no_grad():
        scores = model(test_images)
    loss, accuracy = F.cross_entropy(scores, test_labels), (scores.argmax(1) == test_labels).float().mean()
    print(f"epoch {epoch + 1}: {len(train_loader)} steps, test loss {loss:.3f}, accuracy {accuracy:.1%}")

torch.save(model.state_dict(), args.output / "model.pt")
