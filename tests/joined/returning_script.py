"""A loop with two optimizers, whose machine 1 fails and returns: ``SCRIPT KIND MACHINE``."""

import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

MEETS_IN = 13
FAILS_IN = 9
KINDS = {
    "successor": (MEETS_IN, ()),
    "in each third step": (MEETS_IN, range(1, 100, 3)),
    "in each fifth step": (MEETS_IN, range(1, 100, 5)),
    "between its optimizers": (30, range(1, 100, 3)),
    "after a pause, within an epoch": (30, (1, *range(3, 100))),
    "after a pause, at a skipped batch": (MEETS_IN, (1, *range(3, 100))),
    "in turns": (MEETS_IN, range(2, 100, 2)),
}
"""The length of an epoch, and the steps in which the script calls its second optimizer."""


def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.02)


def meet(step, is_between):
    """Let the first sync point of the restarted script fall into the step ``MEETS_IN``."""
    if MACHINE == "1" and not IS_BACK and step == FAILS_IN:
        Path("died").touch()
        os._exit(1)
    if IS_BACK and step == 2:
        wait_for("awaited")
        Path("back").touch()
    if MACHINE == "0" and step == MEETS_IN and is_between == (KIND == "between its optimizers"):
        Path("awaited").touch()
        wait_for("back")
        time.sleep(2)


def update(model, optimizer, batch):
    model.zero_grad()
    for micro_batch in batch.chunk(2):
        nn.functional.mse_loss(model(micro_batch), micro_batch).backward()
    optimizer.step()


def main(steps_per_epoch, steps_of_second):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    loader = DataLoader(torch.randn(4 * steps_per_epoch, 4), 4)
    first, second = (torch.optim.SGD(layer.parameters(), 0.05, momentum=0.8) for layer in model)
    for epoch in range(3):
        for step, batch in enumerate(loader, 1 + epoch * steps_per_epoch):
            meet(step, is_between=False)
            if "skipped batch" in KIND and step % steps_per_epoch == 0:
                continue
            if KIND != "in turns" or step not in steps_of_second:
                update(model, first if steps_of_second or not epoch else second, batch)
            if step in steps_of_second:
                meet(step, is_between=True)
                update(model, second, batch)
    torch.save({"weights": model.state_dict()}, f"{MACHINE}.pt")


if __name__ == "__main__":
    KIND, MACHINE = sys.argv[1:3]
    IS_BACK = MACHINE == "1" and Path("died").exists()
    if "FORKED" in os.environ and MACHINE != "alone":  # (a fork runs no sitecustomize)
        from stretto.hooks.install import install

        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        install()
    main(*KINDS[KIND])
