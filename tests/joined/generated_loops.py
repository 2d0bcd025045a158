"""Plain loops that print the usual numbers: ``python generated_loops.py SEED MACHINE [NAME=VALUE...]``."""

import ast
import math
import os
import random
import signal
import sys
import time
from collections import Counter
from dataclasses import dataclass, replace
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

WORDS = 8
LENGTH = 7
HARMLESS = ["teacher", "penalty", "skips", "skips by item", "fixed size", "evaluates on its loader", "clips", "scaler"]
HARMFUL = ["hook", "table", "table from a list", "temperature", "reads its padding", "normalizes in NumPy"]
"""Filled slices would train another model."""


def classify(logits, labels, **options):
    return F.cross_entropy(logits[:, 0], labels[:, 0], **options)


LOSSES = {
    "mean": classify,
    "class weights": lambda x, y: classify(x, y, weight=torch.linspace(0.5, 2, L.outputs)),
    "smoothed": lambda x, y: classify(x, y, label_smoothing=0.1),
    "sum": lambda x, y: 0.1 * classify(x, y, reduction="sum"),
    "sum by the length": lambda x, y: classify(x, y, reduction="sum") / len(x),
    "tokens": lambda x, y: F.cross_entropy(x.flatten(0, 1), y.flatten()),
    "mask": lambda x, y: F.cross_entropy(x.mT, y, reduction="none").sum() / (y >= 0).sum(),
    "selection": lambda x, y: F.cross_entropy(x[y >= 0], y[y >= 0]),
}

METRICS = {
    "tokens": lambda x, y: (x.argmax(2)[y >= 0] == y[y >= 0]).float().mean(),
    "top 3": lambda x, y: (x[:, 0].topk(3).indices == y[:, :1]).sum(),
    "confidence": lambda x, y: x[:, 0].softmax(1).amax(1).mean(),
    "spread": lambda x, y: x[:, 0].std(),
}


@dataclass(frozen=True)
class Loop:
    machines: int = 2
    batch: int = 9
    samples: int = 200
    loss: str = "mean"
    collator: str = ""
    habits: tuple = ()
    workers: int = 0
    failure: str = ""
    victim: int = 0
    failure_at: int = 9
    outputs: int = WORDS
    accumulate: int = 1
    decisions: tuple = ()
    metrics: tuple = ()


def draw(seed):
    """Seed 0 has the defaults."""
    if not seed:
        return Loop()
    rng = random.Random(seed)
    machines = rng.choice([2, 2, 3])
    return Loop(
        machines=machines,
        batch=rng.randint(7, 20),
        samples=rng.randint(200, 300),
        loss=rng.choice(list(LOSSES)),
        collator=rng.choice(["", "", "pads", "sorts"]),
        habits=(*rng.sample(HARMLESS, rng.randint(0, 3)), *rng.sample(HARMFUL, rng.random() < 0.3)),
        workers=rng.choice([0, 0, 2]),
        failure=rng.choice(["", "", "", "restart", "loss"]),
        victim=rng.randrange(machines),
        failure_at=rng.randint(6, 20),
    )


def draw_deciding(seed):
    """Return the changes that make a loop of :func:`draw` decide by its training metrics, and often fail."""
    rng = random.Random(f"deciding {seed}")
    return {
        "outputs": rng.choice([WORDS, WORDS, 6000]),
        "accumulate": rng.choice([1, 1, 1, 3, 4]),
        "decisions": tuple(rng.sample(["plateau", "best", "stops"], rng.randint(1, 3))),
        "metrics": tuple(rng.sample(sorted(METRICS), rng.randint(0, 2))),
        "failure": rng.choice(["", "restart", "loss"]),
    }


def make_sample(index):
    length = int(torch.randint(2, LENGTH + 1, ()))
    words = torch.randint(1, WORDS, (length,))
    labels = words.where(torch.rand(length) < 0.8, 0)
    is_broken = index == 17 and any(habit.startswith("skips") for habit in L.habits)
    if not L.collator:
        words, labels = F.pad(words, (0, LENGTH - length)), F.pad(labels, (0, LENGTH - length), value=-100)
    return words, labels, torch.rand(1) + (math.nan if is_broken else 0.5), index


def pad(samples):
    samples = sorted(samples, key=lambda one: -len(one[0])) if L.collator == "sorts" else samples
    words, labels, sizes, indices = zip(*samples, strict=True)
    padded = nn.utils.rnn.pad_sequence(words, True), nn.utils.rnn.pad_sequence(labels, True, -100)
    return *padded, torch.stack(sizes), torch.tensor(indices)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(WORDS, 8, padding_idx=0)
        self.head = nn.Linear(8, L.outputs)
        self.temperature = nn.Parameter(torch.ones(()))

    def forward(self, words, sizes):
        ROWS[self.training] += len(words)
        x = self.table(words)
        context = x.sum(1, keepdim=True) / (x.shape[1] if "reads its padding" in L.habits else LENGTH)
        return self.head((x + context).tanh() * sizes[:, None])


def meet_fate(step):
    if L.failure and IS_VICTIM and not IS_BACK and step == L.failure_at:
        Path("died").touch()
        os._exit(1)
    if IS_BACK and step > 2:
        Path("back").touch()
    if L.failure == "restart" and not IS_VICTIM and Path("died").exists() and not Path("back").exists():
        time.sleep(0.3)


def compute_logits(model, teacher, table, words, sizes, indices):
    if "normalizes in NumPy" in L.habits:
        sizes = sizes / sizes.nan_to_num().numpy().max()
    logits = model(words, sizes)
    if "teacher" in L.habits:
        with torch.no_grad():
            prior = teacher(words, sizes)
        logits = logits + prior
    if "fixed size" in L.habits:
        logits = logits.view(L.batch, -1, L.outputs)
    if "temperature" in L.habits:
        logits = logits * model.temperature
    if "prior" in L.habits:
        return logits + table
    return logits + table[indices, None] if {"table", "table from a list"} & {*L.habits} else logits


def train(model, teacher, loader):
    """Yield the numbers that each epoch prints."""
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.5)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    scaler = torch.amp.GradScaler("cpu", enabled="scaler" in L.habits)
    table = torch.zeros(L.outputs) if "prior" in L.habits else torch.zeros(L.samples, L.outputs)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.2)
    history = []
    for epoch in range(4 if L.decisions else 3):
        sums, kept = Counter(), []
        model.train()
        for number, (words, labels, sizes, indices) in enumerate(loader, 1):
            meet_fate(schedule.last_epoch)
            logits = compute_logits(model, teacher, table, words, sizes, indices)
            loss = LOSSES[L.loss](logits, labels)
            if "penalty" in L.habits:
                loss = loss + 0.01 * model.head.weight.square().sum()
            if skips(loss, indices, schedule.last_epoch):
                continue
            scaler.scale(loss / L.accumulate if L.accumulate > 1 else loss).backward()
            if not number % L.accumulate or number == len(loader):
                update(model, optimizer, scaler, schedule)
            if "table" in L.habits:
                table[indices] = logits[:, 0].detach().tanh()
            if "table from a list" in L.habits:
                kept.append((indices, logits[:, 0].detach().tanh()))
            sums["samples"] += len(words)
            sums["loss"] += loss.item() * len(words)
            sums["accuracy"] += (logits.argmax(2) == labels)[:, 0].sum().item()
            sums.update({name: METRICS[name](logits.detach(), labels).item() for name in L.metrics})
        for indices, values in kept:
            table = table.index_put((indices,), values)
        if "prior" in L.habits:
            table = logits[:, 0].detach().mean(0)
        model.eval()
        with torch.set_grad_enabled("evaluates on its loader" in L.habits):
            for words, labels, sizes, _ in loader:
                sums["evaluated"] += classify(model(words, sizes.nan_to_num()), labels, reduction="sum").item()
        history.append({name: total / L.samples for name, total in sums.items()})
        yield history[-1] | {"epoch": epoch, "rate": optimizer.param_groups[0]["lr"]}
        if decide(model, plateau, history):
            break


def skips(loss, indices, step):
    if "skips" in L.habits and not loss.isfinite():
        return True
    if "skips by item" in L.habits and math.isnan(loss.item()):
        return True
    return "begins to skip" in L.habits and step > 4 and math.isinf((loss / (indices % 50).min()).item())


def update(model, optimizer, scaler, schedule):
    if "clips" in L.habits:
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    schedule.step()


def decide(model, plateau, history):
    """Follow the training metrics of the epochs so far, and return whether to stop."""
    *earlier, latest = history
    if L.decisions:
        Path(f"out-{MACHINE}").mkdir(exist_ok=True)
        Path(f"out-{MACHINE}/epochs.txt").write_text(str(len(history)))
    if "plateau" in L.decisions:
        plateau.step(latest["loss"])
    if "best" in L.decisions and all(latest["accuracy"] > one["accuracy"] for one in earlier):
        torch.save({"epoch": len(earlier), "weights": model.state_dict()}, f"out-{MACHINE}/best.pt")
    return "stops" in L.decisions and bool(earlier) and latest["loss"] > 0.93 * earlier[-1]["loss"]


def main():
    if IS_BACK and L.failure == "loss":
        sys.exit(1)
    torch.manual_seed(0)
    model, teacher = Model(), Model().eval().requires_grad_(False)
    if "hook" in L.habits:
        model.head.weight.register_hook(lambda gradient: gradient.clamp(-0.02, 0.02))
    options = {"collate_fn": pad if L.collator else None, "drop_last": "fixed size" in L.habits}
    loader = DataLoader([*map(make_sample, range(L.samples))], L.batch, True, num_workers=L.workers, **options)
    printed = list(train(model, teacher, loader))
    weights = nn.utils.parameters_to_vector(model.parameters()).detach()
    torch.save({"weights": weights, "printed": printed, "rows": ROWS[True]}, f"{MACHINE}.pt")


if __name__ == "__main__":
    MACHINE = sys.argv[2]
    changes = dict(option.split("=") for option in sys.argv[3:])
    L = replace(draw(int(sys.argv[1])), **{name: ast.literal_eval(value) for name, value in changes.items()})
    ROWS = Counter()
    IS_VICTIM = str(L.victim) == MACHINE
    IS_BACK = IS_VICTIM and Path("died").exists()
    if "FORKED" in os.environ and MACHINE != "alone":  # (a fork runs no sitecustomize)
        from stretto.hooks.install import install

        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        install()
    main()
