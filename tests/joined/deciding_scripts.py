"""Plain loops that decide by what they read, and restart: ``python deciding_scripts.py SEED MACHINE [NAME=VALUE...]``.

They have no resume code. Their validation loss is best in the middle of the training, and they stop by their patience.
"""

import ast
import copy
import math
import os
import pickle
import random
import signal
import sys
import time
from array import array
from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path

import kept_states
import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils import data

BATCH = 8
PATIENCE = 17


@dataclass(frozen=True)
class Training:
    """The ``victims`` fail one after another, from the step ``failure_at`` on."""

    loop: str = "plain"
    machines: int = 2
    accumulate: int = 2
    steps_per_epoch: int = 8
    order: str = "shuffled"
    workers: int = 0
    classes: int = 4
    is_scaled: bool = False
    clips: bool = False
    total: str = "item"
    metric: str = "item"
    decay: str = "plateau"
    keeps: str = "file"
    states: tuple = ()
    best_epoch: int = 5
    victims: tuple = (1, 0)
    failure_at: int = 35
    twist: str = ""


def draw(seed):
    """Seed 0 has the defaults."""
    if not seed:
        return Training()
    rng = random.Random(f"deciding {seed}")
    loop = rng.choice(["plain", "plain", "plain", "accelerate"])
    accumulate = rng.choice([1, 2, 4])
    steps = rng.randint(7, 19)
    return Training(
        loop=loop,
        accumulate=accumulate,
        steps_per_epoch=steps,
        order=rng.choice(["shuffled", "generator", *["no loader"] * (loop == "plain" and accumulate > 1)]),
        workers=rng.choice([0, 0, 0, 1]),
        classes=rng.choice([4, 4, 4200]),
        is_scaled=loop == "plain" and rng.random() < 0.3,
        clips=rng.random() < 0.5,
        total=rng.choice(["item", "tensor", "accuracy"]),
        metric=rng.choice(["item", "tensor", "numpy"]),
        decay=rng.choice(["plateau", "by hand"]),
        keeps=rng.choice(["file", "renamed file"]),
        best_epoch=rng.randint(3, 9),
        victims=rng.choice([(0,), (0, 1), (1, 0), (1, 1)]),
        failure_at=rng.randint(3 * steps + 1, 5 * steps),
        states=tuple(rng.sample([kind.__name__ for kind in kept_states.OF_CALLBACKS], rng.randint(0, 2))),
    )


class Rows(data.TensorDataset):
    def __getitem__(self, index):
        WORK["loaded"].append(FATE.step)
        return super().__getitem__(index)


class Model(nn.Sequential):
    def __init__(self):
        middle = {"batch norm": nn.BatchNorm1d(8), "dropout": nn.Dropout(0.1)}.get(T.twist, nn.Identity())
        super().__init__(nn.Linear(6, 8), middle, nn.Tanh(), nn.Linear(8, T.classes))

    def forward(self, x):
        if not torch.compiler.is_compiling():
            WORK["computed"].append(FATE.step)
        return super().forward(x)


class OwnBatches:
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return (self.rows[indices] for indices in torch.randperm(len(self.rows)).split(BATCH))


class Fate:
    """Ends the victims, and slows the other script down while one is behind."""

    def __init__(self):
        self.step = 0
        self.restarted_at = self._read(MACHINE)
        self._together = 0
        self._ahead = 0
        self._deaths = 0
        self._other_step = 0
        self._file = os.open(f"step-{MACHINE}", os.O_WRONLY | os.O_CREAT)

    def _read(self, machine):
        path = Path(f"step-{machine}")
        return int(path.read_text() or 0) if path.exists() else 0

    def on_step(self, step):
        self.step = step
        os.pwrite(self._file, b"%8d" % step, 0)
        if MACHINE == "alone":
            return
        other_step = self._read(1 - int(MACHINE))
        if T.twist == "epochs" and other_step != self._other_step:  # (it is back, but its count never catches up)
            self._ahead = 0
        self._other_step = other_step
        lead = step - other_step
        deaths = len(list(Path().glob("died-*")))
        is_together = deaths == self._deaths and (abs(lead) < 2 or T.twist == "epochs")
        self._together = self._together + 1 if is_together else 0
        self._deaths = deaths
        is_due = step >= T.failure_at and self._together > 8
        if is_due and T.victims[deaths : deaths + 1] == (int(MACHINE),):
            Path(f"died-{deaths}").touch()
            os._exit(1)
        self._ahead = self._ahead + 1 if lead > 2 and deaths else 0
        if self._ahead:  # (the pauses grow, so that the other script comes back in time on a busy machine too)
            time.sleep(min(2.0, 0.05 * 1.04**self._ahead))


def make_rows(count):
    x = torch.randn(count, 6)
    return Rows(x, (x[:, 0] > 0) + 2 * (x[:, 1] > 0))


def make_loader():
    rows = make_rows(BATCH * T.accumulate * T.steps_per_epoch)
    if T.order == "no loader":
        return OwnBatches(rows)
    generator = torch.Generator().manual_seed(1) if T.order == "generator" else None
    workers = {"num_workers": T.workers, "persistent_workers": T.workers > 0}
    return data.DataLoader(rows, BATCH, shuffle=True, generator=generator, **workers)


@torch.no_grad()
def evaluate(model, loader):
    model.eval()
    if T.metric == "numpy":
        pairs = [(model(x).log_softmax(1)[:, :4].numpy(), y.numpy()) for x, y in loader]
        scores, labels = map(np.concatenate, zip(*pairs, strict=True))
        return -scores[np.arange(len(labels)), labels].mean()
    losses = [F.cross_entropy(model(x), y) for x, y in loader]
    if T.twist == "other reads" and not FATE.restarted_at:
        losses[0].item()
    if T.twist == "large read":
        losses[0].expand(2_000_000).numpy()
    return torch.stack(losses).mean() if T.metric == "tensor" else sum(x.item() for x in losses) / len(losses)


class Loop:
    def __init__(self):
        self.model = Model()
        self.forward = torch.compile(self.model, backend="eager") if T.twist == "compiled" else self.model
        if T.twist == "compiled loss":
            self.find_loss = torch.compile(self.find_loss, backend="eager", fullgraph=True)
        self.loader = make_loader()
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.01, eps=1e-3)
        self.plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(self.optimizer, factor=0.7, patience=2)
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=50, enabled=T.is_scaled)
        self.accelerator = None
        self.kept = []
        self.averaged = torch.optim.swa_utils.AveragedModel(self.model) if T.twist == "averaged module" else None
        self.states = kept_states.Habits(T.states, self.model)
        if T.loop == "accelerate":
            from accelerate import Accelerator

            self.accelerator = Accelerator(gradient_accumulation_steps=T.accumulate, cpu=True)
            self.loader, self.optimizer = self.accelerator.prepare(self.loader, self.optimizer)

    def find_loss(self, x, y):
        logits = self.forward(x)
        if T.twist == "other gradients" and FATE.step > 9:
            logits.register_hook(lambda gradient: gradient * torch.arange(T.classes))
        loss = F.cross_entropy(logits, y)
        loss += 0.01 * logits.square().mean()
        return logits, loss

    def train_epoch(self):
        """Return the mean of its losses or accuracies."""
        self.model.train()
        total = count = 0
        for number, (x, y) in enumerate(self.loader, 1):
            with self.accelerator.accumulate(self.model) if self.accelerator else nullcontext():
                logits, loss = self.find_loss(x, y)
                has_stepped = self._update_with_accelerate(loss) if self.accelerator else self._update(loss, number)
            if T.total == "accuracy":
                total += (logits.argmax(1) == y).sum().item()
            else:
                total += len(x) * (loss.item() if T.total == "item" else loss.detach())
            count += len(x)
            if T.twist == "kept tensors":
                self.kept.append(logits.detach().max())
            if has_stepped and self.averaged:
                self.averaged.update_parameters(self.model)
            if has_stepped:
                self.states.after_step()
                FATE.on_step(FATE.step + 1)
        return float(total / count)

    def _update(self, loss, number):
        self.scaler.scale(loss / T.accumulate).backward()
        if number % T.accumulate:
            return False
        if T.clips:
            self.scaler.unscale_(self.optimizer)
            assert nn.utils.clip_grad_norm_(self.model.parameters(), 0.7) > 0
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.optimizer.zero_grad()
        return True

    def _update_with_accelerate(self, loss):
        self.accelerator.backward(loss)
        if T.clips and self.accelerator.sync_gradients:
            self.accelerator.clip_grad_norm_(self.model.parameters(), 0.7)
        self.optimizer.step()
        self.optimizer.zero_grad()
        return self.accelerator.sync_gradients


def keep_best(model, path):
    if T.keeps == "copy":
        return copy.deepcopy(model.state_dict())
    if T.twist == "pickles":
        path.with_suffix(".pickle").write_bytes(pickle.dumps(model.state_dict()))
    if T.keeps == "renamed file":
        torch.save(model.state_dict(), f"{path}.part")
        os.replace(f"{path}.part", path)
    else:
        torch.save(model.state_dict(), path)
    return None


def main():
    torch.manual_seed(0)
    loop = Loop()
    held_out = data.DataLoader(make_rows(44), BATCH)
    folder = Path(f"out-{MACHINE}")
    folder.mkdir(exist_ok=True)
    best = math.inf
    waited = 0
    history = []
    copied = None
    parts = (loop.model, loop.optimizer, loop.plateau)
    if (folder / "checkpoint.pt").exists():
        best, waited, history, FATE.step, states = torch.load(folder / "checkpoint.pt")
        for part, state in zip(parts, states, strict=True):
            part.load_state_dict(state)
    for epoch in range(len(history), 100):
        trained = loop.train_epoch()
        loss = evaluate(loop.averaged or loop.forward, held_out) + 10 * abs(epoch - T.best_epoch)
        loop.states.after_evaluation(is_best := bool(loss < best))
        if is_best:
            best = loss
            waited = 0
            Path(f"best-epoch-{MACHINE}").write_text(str(epoch))
            copied = keep_best(loop.model, folder / "best.pt")
        else:
            waited += 1
        if T.decay == "plateau":
            loop.plateau.step(loss)
        elif waited % 4 == 3:
            loop.optimizer.param_groups[0]["lr"] *= 0.7
        history.append((trained, float(loss) - 10 * abs(epoch - T.best_epoch), loop.optimizer.param_groups[0]["lr"]))
        print(f"epoch {epoch} ends; the best loss is {best}", file=sys.stderr)
        with open(f"log-{MACHINE}", "a") as log:
            print(epoch, *history[-1], file=log)
        if T.twist == "resumes":
            torch.save((best, waited, history, FATE.step, [x.state_dict() for x in parts]), folder / "checkpoint.pt")
        if waited == PATIENCE:
            break
        if T.twist == "fails again" and FATE.restarted_at and epoch == 2:
            sys.exit("the disk is full")
    last = copy.deepcopy(loop.model.state_dict())
    loop.model.load_state_dict(copied or torch.load(folder / "best.pt"))
    results = {"history": history, "best": float(best), "kept": [*map(float, loop.kept)], "last": last}
    results |= {"states": loop.states.report(), **{name: list(steps) for name, steps in WORK.items()}}
    torch.save({"weights": loop.model.state_dict(), "restarted_at": FATE.restarted_at, **results}, f"{MACHINE}.pt")
    torch.save(last, folder / "last.pt")


if __name__ == "__main__":
    MACHINE = sys.argv[2]
    changes = dict(option.split("=") for option in sys.argv[3:])
    T = replace(draw(int(sys.argv[1])), **{name: ast.literal_eval(value) for name, value in changes.items()})
    FATE = Fate()
    WORK = {"computed": array("q"), "loaded": array("q")}  # (no restart brings these back)
    if "FORKED" in os.environ and MACHINE != "alone":  # (a fork runs no sitecustomize)
        from stretto.hooks.install import install

        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        install()
    main()
