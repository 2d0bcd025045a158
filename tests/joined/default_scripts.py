"""Plain loops that know nothing of Stretto: ``python default_scripts.py LOOP MACHINE NAME=VALUE...``."""

import ast
import multiprocessing
import os
import signal
import sys
import time
from itertools import chain, islice
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

MACHINE = sys.argv[2]
BATCH = 64


def set_up(*layers, width=1):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8), *layers, nn.Tanh(), nn.Linear(8, width))
    return model, torch.optim.SGD(model.parameters(), 0.05), DataLoader(torch.randn(40 * BATCH, 8), BATCH, True)


def update(optimizer, outputs, targets):
    optimizer.zero_grad()
    nn.functional.mse_loss(outputs, targets).backward()
    optimizer.step()


def distinct_samples(prepares_data=False):
    """It insists on a new output folder, and would resume from any weights that it finds."""
    output = Path(f"out-{MACHINE}")
    assert not output.exists()
    output.mkdir()
    (output / "settings").write_bytes(bytes(2 << 20 if prepares_data else 8))
    model, optimizer, loader = set_up()
    assert not Path(f"last-{MACHINE}").exists()
    for x in loader:
        assert len(x.unique(dim=0)) == BATCH
        update(optimizer, model(x), x[:, :1])
        torch.save(model.state_dict(), f"partial-{MACHINE}")
        Path(f"partial-{MACHINE}").replace(f"last-{MACHINE}")
    torch.save({"weights": model.state_dict()}, f"{MACHINE}.pt")


def fixed_paths():
    """It fails on slices too, and all copies replace the same earlier files."""
    os.makedirs("samples")
    assert torch.load("model.pt") == Path("step").read_text() == Path("rotated").read_text() == "earlier"
    model, optimizer, loader = set_up()
    for step, x in enumerate(loader):
        assert len(x.unique(dim=0)) == BATCH
        update(optimizer, model(x), x[:, :1])
        if step:  # (by now, all copies have read them)
            torch.save(step, "model.pt")
            Path("step").write_text(str(step))
            Path("rotated").unlink()
            Path("rotated").write_text(str(step))
        Path(f"samples/{step}").write_text("a sample")
        with open("log", "a") as log:
            print(step, file=log)


def ends_inside_epoch(saves=True):
    """Machine 1 also saves once on its own, as by its clock."""
    model, optimizer, loader = set_up(nn.BatchNorm1d(8))
    for step, x in enumerate(islice(loader, 23)):
        update(optimizer, model(x), x[:, :1])
        if (MACHINE, step) == ("1", 6):
            torch.save(model.state_dict(), "early.pt")
    if saves:
        torch.save({"weights": model.state_dict()}, f"{MACHINE}.pt")
    sys.kept_model = model  # (as a global variable would be)


def decides_by(what, has_batch_norm=False, width=1):
    """Outputs of a large ``width`` do not travel, and ``roll()`` is not followed. So the losses differ by machine."""
    model, optimizer, loader = set_up(*[nn.BatchNorm1d(8)] * has_batch_norm, width=width)
    seen = 0
    for step, x in enumerate(loader):
        seen += len(x)
        progress = seen / (40 * BATCH) if what == "samples" else step / 40
        optimizer.param_groups[0]["lr"] = 0.05 * (1 - progress)
        outputs = model(x).roll(1, 1)
        error, size = (outputs - x[:, :1]).square().mean(), outputs.abs().mean()
        optimizer.zero_grad()
        (error + size * (error.item() / size.item() if what == "losses" else 0.1 + progress)).backward()
        optimizer.step()
    torch.save({"weights": model.state_dict()}, f"{MACHINE}.pt")


def waits_for_stop():
    """Its first start stops the launcher in step 20. Its steps take long enough for that."""
    model, optimizer, loader = set_up()
    for step, x in enumerate(loader, 1):
        if step == 20 and MACHINE == "0" and not Path("stopped").exists():
            Path("stopped").touch()
            os.kill(int(os.environ["LAUNCHER"]), signal.SIGTERM)
        time.sleep(0.2 * (step >= 20 and not Path("resumed").exists()))
        update(optimizer, model(x), x[:, :1])
    torch.save({"weights": model.state_dict()}, f"{MACHINE}.pt")


def stops_by_itself(first, accumulate):
    """One machine stops sooner, as by its training loss."""
    model, optimizer, loader = set_up()
    for number, x in enumerate(loader, 1):
        nn.functional.mse_loss(model(x), x[:, :1]).backward()
        if not number % accumulate:
            optimizer.step()
            optimizer.zero_grad()
            if number == 10 * accumulate and str(first) == MACHINE:
                break


def workers_by_machine():
    """As with ``num_workers=os.cpu_count()`` on unlike hosts."""
    model, optimizer, loader = set_up()
    for x in DataLoader(loader.dataset, BATCH, True, num_workers=2 * (MACHINE == "1")):
        update(optimizer, model(x), x[:, :1])
    torch.save({"weights": model.state_dict()}, f"{MACHINE}.pt")
    model(x.requires_grad_()).sum().backward()  # as for a saliency map


def with_dropout():
    model, optimizer, loader = set_up(nn.Dropout())
    for _ in range(2):
        for x in loader:
            update(optimizer, model(x), x[:, :1])


def saves_during_test():
    """Steps 65 and 66 test the loss again. After a save, Stretto looks at the global variables of a hook."""
    global x
    model, optimizer, loader = set_up()
    model.register_forward_hook(lambda *_: None)
    for step, x in enumerate(chain(loader, loader), 1):
        if step in (65, 66):
            os.kill(os.getpid(), signal.SIGUSR1)
        optimizer.zero_grad()
        nn.functional.smooth_l1_loss(model(x), x[:, :1], beta=0.5).backward()
        optimizer.step()


def rate_by_machine():
    model, optimizer, loader = set_up()
    optimizer.param_groups[0]["lr"] = [0.1, 0.2][int(MACHINE)]
    for x in loader:
        update(optimizer, model(x), x[:, :1])
    torch.save(model.state_dict(), f"{MACHINE}.pt")


def trains_again(retries=False):
    """A shell does the same: the next process begins when the first has ended, or with ``retries`` has crashed."""
    crashes = retries and MACHINE == "1" and not Path("crashed").exists()
    (child := multiprocessing.get_context("fork").Process(target=plain, args=(crashes,))).start()
    child.join()
    if child.exitcode or not retries:
        plain()


def plain(crashes=False):
    model, optimizer, loader = set_up()
    for step, x in enumerate(loader):
        if crashes and step == 10:
            Path("crashed").touch()
            os._exit(1)
        update(optimizer, model(x), x[:, :1])


def batch_by_machine():
    model, optimizer, loader = set_up()
    for x in DataLoader(loader.dataset, 32 if MACHINE == "1" else BATCH, shuffle=True):
        update(optimizer, model(x), x[:, :1])
    torch.save(model.state_dict(), f"{MACHINE}.pt")


def two_updates():
    """As in a GAN, no machine can compute the slice of another."""
    model, optimizer, loader = set_up()
    critic = nn.Linear(1, 1)
    other = torch.optim.Adam(critic.parameters(), 0.01)
    for step, x in enumerate(loader):
        if MACHINE == "1" and step == 25 and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        update(other, critic(model(x).detach()), x[:, 1:2])
        update(optimizer, critic(model(x)), x[:, :1])
        with open(f"{MACHINE}.log", "a") as log:
            print(step, file=log)
    torch.save(model.state_dict(), f"{MACHINE}.pt")


def scaler_by_machine():
    model, optimizer, loader = set_up()
    scaler = torch.amp.GradScaler("cpu", enabled=MACHINE == "0")
    for x in loader:
        optimizer.zero_grad()
        scaler.scale(model(x).square().mean()).backward()
        scaler.step(optimizer)
        scaler.update()


def own_gradients(fails_on=None, rates=(0.05, 0.05)):
    model, optimizer, loader = set_up()
    optimizer.param_groups[0]["lr"] = rates[MACHINE == "1"]
    for step, x in enumerate(loader):
        assert (MACHINE, step) != (fails_on, 30)
        gradients = torch.autograd.grad(model(x).square().mean(), list(model.parameters()))
        for parameter, gradient in zip(model.parameters(), gradients, strict=True):
            parameter.grad = gradient
        optimizer.step()
    torch.save(model.state_dict(), f"{MACHINE}.pt")


def sample_gradients():
    """Opacus marks the parameters so."""
    model, optimizer, loader = set_up()
    next(model.parameters()).grad_sample = None
    for x in loader:
        update(optimizer, model(x), x[:, :1])
    torch.save(model.state_dict(), f"{MACHINE}.pt")


def without_loader():
    model, optimizer, _ = set_up()
    for _ in range(20):
        x = torch.randn(4, 8)
        update(optimizer, model(x), x[:, :1])


def rollouts(fails_on=None):
    torch.manual_seed(0)
    model = nn.Linear(8, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    environment = torch.Generator().manual_seed(int(MACHINE == "1"))
    for epoch in range(3):
        assert (MACHINE, epoch) != (fails_on, 2)
        with torch.no_grad():
            states = torch.randn(8 * BATCH, 8, generator=environment)
            states += model(states)
        for x in DataLoader(states, BATCH, True):
            update(optimizer, model(x), x[:, :1])
    torch.save(model.state_dict(), f"{MACHINE}.pt")


if "FORKED" in os.environ and MACHINE != "alone":  # (a fork runs no sitecustomize, and has the handlers of its parent)
    from stretto.hooks.install import install

    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    install()
arguments = {name: ast.literal_eval(value) for name, value in (word.split("=") for word in sys.argv[3:])}
globals()[sys.argv[1]](**arguments)
