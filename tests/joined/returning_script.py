"""A loop with two optimizers, whose machine 1 fails and returns at the end of an epoch: ``SCRIPT KIND MACHINE``."""

import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

STEPS_PER_EPOCH = 13
FAILS_IN = 9
KINDS = {"successor": 0, "in each third step": 3, "in each fifth step": 5}
"""How often the second optimizer steps. Only each third step includes the last one of the epoch."""


def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.02)


def meet(step):
    """Let the first sync point of the restarted script fall into the last step of the first epoch."""
    if MACHINE == "1" and not IS_BACK and step == FAILS_IN:
        Path("died").touch()
        os._exit(1)
    if IS_BACK and step == 2:
        wait_for("awaited")
        Path("back").touch()
    if MACHINE == "0" and step == STEPS_PER_EPOCH:
        Path("awaited").touch()
        wait_for("back")
        time.sleep(2)


def update(model, optimizer, batch):
    model.zero_grad()
    for micro_batch in batch.chunk(2):
        nn.functional.mse_loss(model(micro_batch), micro_batch).backward()
    optimizer.step()


def main(period):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    loader = DataLoader(torch.randn(4 * STEPS_PER_EPOCH, 4), 4)
    first, second = (torch.optim.SGD(layer.parameters(), 0.05, momentum=0.8) for layer in model)
    for epoch in range(3):
        for step, batch in enumerate(loader, 1 + epoch * STEPS_PER_EPOCH):
            meet(step)
            update(model, first if period or not epoch else second, batch)
            if period and step % period == 1:
                update(model, second, batch)
    torch.save({"weights": model.state_dict()}, f"{MACHINE}.pt")


if __name__ == "__main__":
    MACHINE = sys.argv[2]
    IS_BACK = MACHINE == "1" and Path("died").exists()
    if "FORKED" in os.environ and MACHINE != "alone":  # (a fork runs no sitecustomize)
        from stretto.hooks.install import install

        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        install()
    main(KINDS[sys.argv[1]])
