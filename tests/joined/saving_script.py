"""A training that keeps no checkpoint: ``saving_script.py NAME MACHINE [KEY=VALUE]``, as ``joined_scripts.py``."""

import ast
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn

from stretto.hooks.install import install
from stretto.joined.saved.header import read_header
from stretto.launch.hosts.run_folder import RunFolder


def train(fails_at=None, width=8, unfreezes=False, loses=None):
    """``loses``: the machine whose process is killed once. The others go slowly until it is back."""
    torch.manual_seed(0)
    model, out = nn.Sequential(nn.Linear(4, width), nn.Linear(width, 1)), Path(f"out-{MACHINE}")
    found, seen = sorted(path.name for path in out.glob("*")), []
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    out.mkdir(exist_ok=True)
    (out / f"by-{MACHINE}").touch()
    if found and loses == MACHINE:
        torch.save(found, "back.pt")
    for step in range(200 if loses is not None else 64):
        model[0].requires_grad_(step > 8 or not unfreezes)
        if step == fails_at:
            sys.exit(1)
        if (step, loses, found) == (20, MACHINE, []):
            os.kill(os.getppid(), signal.SIGKILL)
            time.sleep(60)
        if loses is not None and step > 20 and not Path("back.pt").exists():
            time.sleep(0.2)
        x = torch.randn(16, 4, generator=torch.Generator().manual_seed(1000 * MACHINE + step))
        (model(x) - x[:, :1]).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        seen.append({name: p.detach().clone() for name, p in model.named_parameters()})
        if step == 1:
            torch.save(seen[-1], f"{MACHINE}.pt")
    torch.save(seen[-1], out / "model.pt")


def slowing():
    """Its steps become long after a quick start. It fails once a later step is saved, or else in step 15."""
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    for step, x in enumerate(torch.utils.data.DataLoader(torch.randn(800, 4), 8)):
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step >= 6:
            time.sleep(1)
            if step == 14 or read_header(RunFolder("run", 0).saved_state).total_steps > 6:
                os.kill(os.getpid(), signal.SIGKILL)


def wait_for_return():
    """The toy must not end before the restarted script of machine 1 is back."""
    if MACHINE == 1:
        Path("back").touch()
    elif not Path("back").exists():
        time.sleep(0.5)


def logging(folder, fails_at=None, dies_at=None, has_events=False):
    """Appends a line in each step, to a log that stays open and to one that does not."""
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    (folder := Path(folder.format(MACHINE))).mkdir(exist_ok=True)
    if has_events:
        from torch.utils.tensorboard import SummaryWriter

        events = SummaryWriter(folder)
    with open(folder / "open.log", "a") as kept_open:
        print("setup", file=kept_open)
        for step, x in enumerate(torch.utils.data.DataLoader(torch.randn(400, 4), 8)):
            if step == fails_at:
                sys.exit(3)
            if step == dies_at and MACHINE == 1 and not Path("died").exists():
                Path("died").touch()
                time.sleep(0.2)  # (TensorBoard's thread finishes)
                os.kill(os.getpid(), signal.SIGKILL)
            if dies_at is not None and step > dies_at:
                wait_for_return()
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            print(step, file=kept_open)
            with open(folder / "appended.log", "a") as log:
                print(step, file=log)
            if has_events:
                events.add_scalar("step", step, step)
    if has_events:
        events.close()


def epoch(fails_at=None, loses=None):
    """Notes the samples of each step, and the model after the second one."""
    torch.manual_seed(0)
    x, model, seen = torch.randn(512, 4) + 9, nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 1)), []
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    for step, numbers in enumerate(torch.utils.data.DataLoader(range(len(x)), 4, shuffle=True)):
        if step == fails_at:
            sys.exit(1)
        if loses is not None and step >= 30 and not Path("back").exists():
            if loses == MACHINE:
                os.kill(os.getppid(), signal.SIGKILL)
            time.sleep(60 if loses == MACHINE else 0.5)
        (model(x[numbers]) - x[numbers, :1]).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        seen += numbers.tolist()
        torch.save(seen, f"seen-{MACHINE}.pt")
        if step == 1:
            if is_restarted := Path(f"{MACHINE}.pt").exists():
                Path("back").touch()
            torch.save(model.state_dict(), f"{'restarted-' * is_restarted}{MACHINE}.pt")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    install()
    MACHINE = int(sys.argv[2])
    options = (option.split("=") for option in sys.argv[3:])
    globals()[sys.argv[1]](**{name: ast.literal_eval(value) for name, value in options})
