"""A small classifier, for ``test_whole_transcripts.py``. ``EVENT`` names what happens to it in step 40."""

import argparse
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

import psutil
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

if "FORKED" in os.environ:  # (a fork runs no sitecustomize)
    from stretto.hooks.install import install

    install()

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=6)
parser.add_argument("--contrastive", action="store_true")
parser.add_argument("--accumulate", type=int, default=1)
options = parser.parse_args()
event = os.environ.get("EVENT", "")
marks = Path(os.environ["MARKS"])


def lose_host():
    """Like a host without power, it falls silent."""
    (marks / "c is down").touch()
    found = psutil.process_iter(["environ"])
    own = [one for one in found if (one.info["environ"] or {}).get("XDG_STATE_HOME") == str(marks / "state-c")]
    for process in sorted(own, key=lambda one: one.pid == os.getpid()):
        with suppress(psutil.Error):
            process.suspend()


class Pause(nn.Module):
    def forward(self, x):
        time.sleep(0.07 / options.accumulate)
        return x


torch.manual_seed(0)
x = torch.randn(960, 16)
loader = DataLoader(TensorDataset(x, x[:, :4].argmax(1)), 48 // options.accumulate, shuffle=True)
model = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 4), Pause())
optimizer = torch.optim.Adam(model.parameters(), 0.01)
step = 0
for _ in range(options.epochs):
    for index, (inputs, labels) in enumerate(loader, 1):
        scores = model(inputs)
        pair = (scores @ scores.T, torch.arange(len(labels))) if options.contrastive else (scores, labels)
        F.cross_entropy(*pair).backward()
        if index % options.accumulate:
            continue
        optimizer.step()
        optimizer.zero_grad()
        step += 1
        if step == 40 and event.startswith("SIG"):
            os.kill(int((marks / "launcher").read_text()), signal.Signals[event])
        if step == 40 and event == "loss" and Path.cwd().name == "c":
            lose_host()
        time.sleep(0.3 * (step >= 40 and event.startswith("SIG")))
Path("out").mkdir(exist_ok=True)
torch.save(model.state_dict(), "out/model.pt")
