"""Trainings for one machine, with the habits of real scripts: ``python stopped_scripts.py SEED [NAME=VALUE...]``.

Each writes its weights and its last numbers into ``result.pt`` in its folder. ``STOP_AT`` names the moment at which it
asks the test to stop it, and ``TALLY`` a file that gets a letter for each computed pass and each loaded sample,
and the number of each step.
"""

import ast
import copy
import itertools
import json
import logging
import multiprocessing
import os
import queue
import random
import signal
import sys
import threading
import time
from collections import defaultdict
from dataclasses import dataclass, replace
from pathlib import Path

import kept_states
import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset, get_worker_info

HARNESS = {}
"""The test's own variables. They differ by job, and must not explain a difference."""
WORDS = 12
CLASSES = 4
MODEL_HABITS = ["norm", "dropout", "hook", "statistics hook", "counter", "penalty", "memory", "hidden state"]
LOOP_HABITS = ["average", "accumulates", "clips", "predictions", "best copy", "mixes", "metric", "plateau"]
OUTPUT_HABITS = ["center", "bank", "confusion"]
LOADERS = ["endless", "sampler", "lazy sampler", "shuffles in place", "stream", "thread"]
OWN_GENERATORS = ["nested generator", "global generator"]
FILE_HABITS = ["dated log", "open log", "logging", "checkpoint", "rotates", "best file", "history", "events"]


@dataclass(frozen=True)
class Training:
    loop: str = "plain"
    trainings: str = "one"
    habits: tuple = ()
    keeps: tuple = ()
    folder: str = "fixed"
    lengths_vary: bool = False
    augments: str = ""
    workers: int = 0
    persists: bool = False
    own_generator: bool = False
    loader: str = ""
    shuffles_with: str = "random"
    has_fork_server: bool = False
    ranks: int = 1
    epochs: int = 4
    samples: int = 120
    part: int = -1


def draw(seed):
    """Seed 0 has the defaults."""
    if not seed:
        return Training()
    rng = random.Random(seed)
    loop = rng.choice(["plain"] * 7 + ["by hand", "trainer", "lightning"])
    is_plain = loop in ("plain", "by hand")
    habits = rng.sample(MODEL_HABITS, rng.randint(0, 3))
    if is_plain:
        habits += [*rng.sample(LOOP_HABITS, rng.randint(0, 3)), *rng.sample(FILE_HABITS, rng.randint(1, 4))]
    else:
        habits = [one for one in habits if one not in ("hidden state", "statistics hook")]
        habits += rng.sample(["checkpoint", "best file", "outer variable", "open log", "metric"], rng.randint(1, 3))
    workers = rng.choice([0, 0, 2]) * (loop != "by hand")
    training = Training(
        loop=loop,
        trainings=rng.choice(["one"] * 4 + ["teacher", "folds", "processes"]),
        habits=tuple(habits),
        folder=rng.choice(["fixed", "fixed", "numbered", "dated"]),
        lengths_vary=rng.random() < 0.4,
        augments=rng.choice(["", "", "torch", "random", "numpy", "default_rng"]),
        workers=workers,
        persists=bool(workers) and rng.random() < 0.5,
        own_generator=rng.random() < 0.3,
        ranks=2 if loop == "plain" and rng.random() < 0.15 else 1,
        epochs=rng.randint(3, 5),
        samples=rng.randint(100, 160),
    )
    kinds = [*kept_states.HABITS] if is_plain else [kind.__name__ for kind in kept_states.OF_CALLBACKS]
    keeps = rng.sample(kinds, rng.randint(0, 2))
    more = rng.sample(OUTPUT_HABITS, rng.randint(0, 1)) * is_plain
    training = replace(training, keeps=tuple(keeps), habits=(*training.habits, *more))
    return draw_data(training, rng)


def draw_data(training, rng):
    is_single = training.ranks == 1 and training.trainings != "processes"
    loader = rng.choice(LOADERS) if rng.random() < 0.5 and training.ranks == 1 else ""
    if training.loop in ("trainer", "by hand"):
        loader = loader if loader == ("stream" if training.loop == "trainer" else "shuffles in place") else ""
    augments = rng.choice(OWN_GENERATORS) if rng.random() < 0.25 else training.augments
    if loader == "thread" and not training.workers and augments:
        augments = "nested generator"  # (even alone, a thread and the loop would share a generator by chance)
    return replace(
        training,
        loader=loader,
        shuffles_with=rng.choice(["random", "numpy", "torch"]),
        augments=augments,
        has_fork_server=bool(training.workers) and is_single and rng.random() < 0.2,
    )


def count(letter):
    if "TALLY" in HARNESS:
        os.write(int(HARNESS["TALLY"]), letter)


def pass_moment():
    """The test stops the script soon after the moment that it has chosen. That may be in a replay."""
    if RANK or "STOP_AT" not in HARNESS:
        return
    marks = Path(HARNESS["MARKS"])
    os.write(int(HARNESS["MOMENTS"]), b".")
    if os.fstat(int(HARNESS["MOMENTS"])).st_size == int(HARNESS["STOP_AT"]):
        os.mkfifo(marks / "stop")  # (no hook follows that)
        if HARNESS["STOP_BY"] == "crash":
            os.kill(os.getpid(), signal.SIGKILL)
    is_stopping = (marks / "stop").exists() and HARNESS["STOP_BY"] != "crash"
    time.sleep(0.1 if is_stopping else float(HARNESS["PAUSE"]))


class Words(Dataset):
    def __init__(self, words, labels):
        self.words, self.labels = words, labels
        self.transforms = [Jitter()] if T.augments == "nested generator" else []

    def __len__(self):
        return len(self.words)

    def __getitem__(self, index):
        count(b"L")
        draws = {"torch": lambda: torch.rand(()), "random": random.random, "numpy": np.random.rand}
        draws |= {"default_rng": GENERATOR.random, "global generator": PYTHONS_GENERATOR.random}
        noise = draws.get(T.augments, float)() + sum(transform(index) for transform in self.transforms)
        return self.words[index], torch.tensor([1 + float(noise)]), self.labels[index]


class Jitter:
    """Like a transform of MONAI. How much it draws depends on the sample."""

    def __init__(self):
        self.generator = np.random.RandomState(1)

    def __call__(self, index):
        return self.generator.rand(1 + index % 3).mean()


def choose(count):
    draws = {"random": random.randrange, "numpy": np.random.randint, "torch": lambda n: int(torch.randint(n, ()))}
    return draws[T.shuffles_with](count)


def shuffle(rows):
    for end in range(len(rows) - 1, 0, -1):
        other = choose(end + 1)
        rows[end], rows[other] = rows[other], rows[end]
    return rows


class OwnSampler:
    def __init__(self, count):
        self.rows = list(range(count))

    def __len__(self):
        return len(self.rows)

    def __iter__(self):
        if T.loader == "lazy sampler":
            left = self.rows.copy()
            return (left.pop(choose(len(left))) for _ in self.rows)
        return iter(shuffle(self.rows if T.loader == "shuffles in place" else self.rows.copy()))


class Stream(IterableDataset):
    """Shuffles through a buffer."""

    def __init__(self, data):
        self.data = data

    def __len__(self):
        return len(self.data) // 16 * 16

    def __iter__(self):
        worker = get_worker_info()
        buffer = []
        for row in range(len(self))[slice(worker.id, None, worker.num_workers) if worker else slice(None)]:
            buffer.append(self.data[row])
            if len(buffer) == 30:
                yield buffer.pop(choose(30))
        yield from shuffle(buffer)


class Forever:
    def __init__(self, batches):
        self.batches = batches

    def __iter__(self):
        while True:
            yield from self.batches


class EndlessLoader(DataLoader):
    """Like those of timm and YOLO."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        vars(self)["batch_sampler"] = Forever(self.batch_sampler)
        self.running = None

    def __len__(self):
        return len(self.batch_sampler.batches)

    def __iter__(self):
        if self.running is None:
            self.running = super().__iter__()
        for _ in range(len(self)):
            yield next(self.running)


class ThreadLoader(DataLoader):
    """Like that of MONAI."""

    def __iter__(self):
        def fill():
            for batch in DataLoader.__iter__(self):
                ready.put(batch)
            ready.put(None)

        ready = queue.Queue(2)
        threading.Thread(target=fill, daemon=True).start()
        yield from iter(ready.get, None)


def pad(samples):
    words, sizes, labels = zip(*samples, strict=True)
    return {"words": nn.utils.rnn.pad_sequence(words, True), "sizes": torch.stack(sizes), "labels": torch.stack(labels)}


class Model(nn.Module):
    def __init__(self, width=16):
        super().__init__()
        self.table = nn.Embedding(WORDS, width, padding_idx=0)
        self.norm = nn.BatchNorm1d(width) if "norm" in T.habits else nn.Identity()
        self.body = nn.Linear(width, width)
        self.head = nn.Linear(width, CLASSES)
        self.calls = 0
        self.memory = torch.zeros(width)

    def forward(self, words, sizes, hidden=None):
        count(b"C")
        time.sleep(float(HARNESS.get("PASS_SECONDS", "0")))
        x = self.body(self.norm(self.table(words).sum(1) * sizes)).tanh()
        if "counter" in T.habits and self.training:
            self.calls += 1
            x = x * min(1, 0.5 + self.calls / 100)
        if "memory" in T.habits:
            x = x - self.memory
            if self.training:
                self.memory = 0.9 * self.memory + 0.1 * x.detach().mean(0)
        if "penalty" in T.habits:
            self.penalty = x.square().mean()
        if hidden is not None:
            x = x + hidden
        return self.head(F.dropout(x, 0.2 * ("dropout" in T.habits), self.training)), x.mean(0)


def make_model(width=16):
    model = Model(width)
    if "hook" in T.habits:
        model.body.register_forward_hook(keep_activations)
    if "statistics hook" in T.habits:
        model.head.register_forward_hook(note_statistics)
    return model


def keep_activations(layer, inputs, output):
    ACTIVATIONS["body"] = output


def note_statistics(layer, inputs, output):
    if layer.training:
        STATISTICS["head"].append(output.std().item())


def find_loss(model, logits, labels):
    loss = F.cross_entropy(logits, labels)
    if "penalty" in T.habits:
        loss = loss + 0.1 * model.penalty
    return loss + 0.01 * ACTIVATIONS["body"].abs().mean() if "hook" in T.habits else loss


class Accuracy(nn.Module):
    """Like those of torchmetrics."""

    def __init__(self):
        super().__init__()
        self.reset()

    def reset(self):
        self.right, self.seen = torch.tensor(0), torch.tensor(0)

    def update(self, logits, labels):
        self.right += (logits.argmax(1) == hard(labels)).sum()
        self.seen += len(labels)

    def compute(self):
        return self.right / self.seen


class KeptOutputs:
    """What a loop keeps of its outputs through all epochs."""

    def __init__(self):
        self.center, self.bank = torch.zeros(CLASSES), []
        self.confusion = torch.zeros(CLASSES, CLASSES)

    def shift(self, logits):
        return logits - self.center - (0.1 * self.bank[len(self.bank) // 3].mean(0) if self.bank else 0)

    def add(self, logits, labels):
        if "center" in T.habits:
            self.center = 0.9 * self.center + 0.1 * logits.mean(0)
        if "bank" in T.habits:
            self.bank.append(logits)
        if "confusion" in T.habits:
            self.confusion.data.index_put_((labels, logits.argmax(1)), torch.ones(()), accumulate=True)


def hard(labels):
    return labels if labels.ndim == 1 else labels.argmax(1)


def make_loader(data, *, trains):
    options = {"num_workers": T.workers, "persistent_workers": T.persists, "collate_fn": pad, "drop_last": trains}
    if trains and T.ranks > 1:
        return DataLoader(data, 4, sampler=DistributedSampler(data), **options)
    options["generator"] = torch.Generator().manual_seed(1) if T.own_generator else None
    if trains and T.loader == "stream":
        return DataLoader(Stream(data), 8, **options)
    if trains and T.loader in ("sampler", "lazy sampler", "shuffles in place"):
        return DataLoader(data, 8, sampler=OwnSampler(len(data)), **options)
    kind = {"endless": EndlessLoader, "thread": ThreadLoader}.get(T.loader if trains else "", DataLoader)
    return kind(data, 8, trains, **options)


def list_batches(data, loader, epoch):
    if T.loop == "by hand":
        order = torch.tensor(list(loader.sampler)) if T.loader else torch.randperm(len(data))
        return (pad([data[i] for i in rows]) for rows in order[: len(data) // 8 * 8].view(-1, 8).tolist())
    if T.ranks > 1:
        loader.sampler.set_epoch(epoch)
    return loader


@torch.no_grad()
def predict(model, loader):
    model.eval()
    pairs = [(model(batch["words"], batch["sizes"])[0], batch["labels"]) for batch in loader]
    model.train()
    return torch.cat([logits for logits, _ in pairs]), torch.cat([labels for _, labels in pairs])


class Files:
    """What a plain loop writes about one training."""

    def __init__(self, folder, name):
        self.folder, self.name = folder, name
        self.dated = folder / f"{name}-log-{time.time_ns()}.csv"
        self.log = self.events = None
        if RANK:
            return
        if "open log" in T.habits:
            self.log = open(folder / f"{name}-steps.txt", "w")  # noqa: SIM115
            print("step loss tokens", file=self.log)
        if "events" in T.habits:
            from torch.utils.tensorboard import SummaryWriter

            self.events = SummaryWriter(folder / f"{name}-events")
        logging.getLogger("script").info("%s begins", name)

    def after_step(self, step, loss, batch):
        if self.log:
            print(step, f"{loss.item():.6f}", batch["words"].numel(), file=self.log)
        if self.events:
            self.events.add_scalar("loss", loss.item(), step)

    def after_epoch(self, epoch, numbers, state):
        logging.getLogger("script").info("epoch %d: %s", epoch, numbers)
        if "dated log" in T.habits:
            with self.dated.open("a") as file:
                file.write(f"{epoch},{numbers}\n")
        if "history" in T.habits:
            path = self.folder / f"{self.name}-history.json"
            path.write_text(json.dumps([*(json.loads(path.read_text()) if path.exists() else []), numbers]))
        pass_moment()
        if "rotates" in T.habits:
            torch.save(state["model"], self.folder / f"{self.name}-{epoch}.pt")
            if epoch > 1:
                os.remove(self.folder / f"{self.name}-{epoch - 2}.pt")
        if "checkpoint" in T.habits:
            torch.save(state, self.folder / "unfinished.pt")
            pass_moment()
            os.replace(self.folder / "unfinished.pt", self.folder / f"{self.name}-last.pt")

    def close(self):
        for file in filter(None, (self.log, self.events)):
            file.close()


def train_plainly(model, data, held_out, folder, name):  # noqa: PLR0912
    """Return the numbers of each epoch."""
    trained = nn.parallel.DistributedDataParallel(model) if T.ranks > 1 else model
    optimizer = torch.optim.Adam(model.parameters(), 0.02)
    schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.1, factor=0.5)
    average = Model(model.body.in_features)
    loader, files, accuracy = make_loader(data, trains=True), Files(folder, name), Accuracy()
    history, best, first, step, hidden = [], float("inf"), 0, 0, None
    kept, outputs = kept_states.Habits(T.keeps, model), KeptOutputs()
    if "checkpoint" in T.habits and (folder / f"{name}-last.pt").exists():
        last = torch.load(folder / f"{name}-last.pt")
        model.load_state_dict(last["model"])
        optimizer.load_state_dict(last["optimizer"])
        first = last["epoch"] + 1
    for epoch in range(first, T.epochs):
        sums, predictions = defaultdict(float), []
        for number, batch in enumerate(list_batches(data, loader, epoch), 1):
            sizes = batch["sizes"]
            if "mixes" in T.habits and random.random() < 0.5:
                sizes = sizes * (share := np.random.beta(2, 2))
                sums["share"] += share
            logits, state = trained(batch["words"], sizes, hidden)
            hidden = state.detach() if "hidden state" in T.habits else None
            loss = find_loss(model, outputs.shift(logits), batch["labels"])
            loss.backward()
            if "accumulates" not in T.habits or number % 2 == 0:
                norm = nn.utils.clip_grad_norm_(model.parameters(), 1.0) if "clips" in T.habits else 0
                optimizer.step()
                kept.after_step()
                optimizer.zero_grad()
                sums["norm"] += float(norm)
            if "average" in T.habits:
                with torch.no_grad():
                    for mean, weight in zip(average.parameters(), model.parameters(), strict=True):
                        mean.lerp_(weight, 0.1)
            files.after_step(step := step + 1, loss, batch)
            count(b"<%d>" % step)
            sums["loss"] += loss.item()
            outputs.add(logits.detach(), hard(batch["labels"]))
            sums["right"] += (logits.argmax(1) == hard(batch["labels"])).sum().item()
            if "predictions" in T.habits:
                predictions.append((logits.detach().softmax(1).cpu(), batch["labels"]))
            if "metric" in T.habits:
                accuracy.update(logits, batch["labels"])
            pass_moment()
        optimizer.zero_grad()
        sums["held out"] = F.cross_entropy(*predict(average if "average" in T.habits else model, held_out)).item()
        if predictions:
            sums["certainty"] = F.nll_loss(
                torch.cat([x for x, _ in predictions]), hard(torch.cat([y for _, y in predictions]))
            ).item()
        if "metric" in T.habits:
            sums["metric"] = accuracy.compute().item()
            accuracy.reset()
        sums["spread"] = sum(STATISTICS.pop("head", ())) + model.calls
        history.append(numbers := {key: round(x, 6) for key, x in sums.items()})
        if "plateau" in T.habits and T.ranks == 1:
            schedule.step(sums["held out"])
        kept.after_evaluation(is_best := sums["held out"] + epoch % 2 < best)
        if is_best:
            best = sums["held out"]
            best_state = copy.deepcopy(model.state_dict()) if "best copy" in T.habits else None
            if "best file" in T.habits and not RANK:
                torch.save(model.state_dict(), folder / f"{name}-best.pt")
        if not RANK:
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch}
            files.after_epoch(epoch, numbers, state)
    files.close()
    if "best file" in T.habits and T.ranks == 1:
        model.load_state_dict(torch.load(folder / f"{name}-best.pt"))
    elif "best copy" in T.habits and T.ranks == 1:
        model.load_state_dict(best_state)
    return [*history, kept.report(), outputs.confusion]


def train_with_trainer(model, data, held_out, folder, name):
    from transformers import Trainer, TrainerCallback, TrainingArguments
    from transformers.trainer_utils import get_last_checkpoint

    class Task(nn.Module):
        def __init__(self):
            super().__init__()
            self.model = model

        def forward(self, words, sizes, labels):
            logits = self.model(words, sizes)[0]
            return {"loss": find_loss(self.model, logits, labels), "logits": logits}

    class Notes(TrainerCallback):
        def __init__(self):
            self.best = float("inf")
            vars(self).update({name: kept_states.HABITS[name](model) for name in T.keeps})

        def on_step_end(self, args, state, control, **_):
            for habit in T.keeps:
                getattr(self, habit).after_step()
            count(b"<%d>" % state.global_step)
            pass_moment()

        def on_evaluate(self, args, state, control, metrics, **_):
            for habit in T.keeps:
                getattr(self, habit).after_evaluation(metrics["eval_loss"] < self.best)
            self.best = min(self.best, metrics["eval_loss"])
            if "outer variable" in T.habits:
                EVALUATIONS.append(metrics["eval_loss"])
            if "open log" in T.habits:
                with open(folder / f"{name}-evaluations.txt", "a") as log:
                    print(state.global_step, metrics["eval_loss"], file=log)

    arguments = TrainingArguments(
        str(folder / name),
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        num_train_epochs=T.epochs,
        learning_rate=0.02,
        logging_steps=5,
        eval_strategy="epoch",
        save_strategy="epoch" if {"checkpoint", "best file"} & {*T.habits} else "no",
        save_total_limit=2 if "best file" in T.habits else None,
        load_best_model_at_end="best file" in T.habits,
        dataloader_num_workers=T.workers,
        dataloader_persistent_workers=T.persists,
        dataloader_drop_last=True,
        remove_unused_columns=False,
        use_cpu=True,
        disable_tqdm=True,
    )
    data = Stream(data) if T.loader == "stream" else data
    trainer = Trainer(Task(), arguments, pad, data, held_out.dataset, callbacks=[notes := Notes()])
    loss = trainer.train(get_last_checkpoint(arguments.output_dir) if "checkpoint" in T.habits else None).training_loss
    kept = ("loss", "eval_loss", "grad_norm", "learning_rate", "total_flos")
    logs = [{key: entry.get(key) for key in kept} for entry in trainer.state.log_history]
    return [loss, *EVALUATIONS, *logs, [getattr(notes, name).report() for name in T.keeps]]


def train_with_lightning(model, data, held_out, folder, name):
    from lightning import Callback, LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.loggers import CSVLogger
    from torchmetrics import MeanMetric

    class Task(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model
            self.mean = MeanMetric()

        def training_step(self, batch):
            loss = find_loss(self.model, self.model(batch["words"], batch["sizes"])[0], batch["labels"])
            self.log("loss", loss, on_epoch=True, batch_size=8)
            if "metric" in T.habits:
                self.mean(loss.detach())
                self.log("mean", self.mean, on_step=False, on_epoch=True)
            return loss

        def validation_step(self, batch):
            self.log(
                "held_out",
                F.cross_entropy(self.model(batch["words"], batch["sizes"])[0], batch["labels"]),
                batch_size=8,
            )

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.02)

    class Notes(Callback):
        def __init__(self):
            self.best = float("inf")
            self.kept = kept_states.Habits(T.keeps, model)

        def on_train_batch_end(self, trainer, *_):
            self.kept.after_step()
            count(b"<%d>" % trainer.global_step)
            pass_moment()

        def on_validation_end(self, trainer, _):
            loss = trainer.callback_metrics["held_out"].item()
            self.kept.after_evaluation(loss < self.best)
            self.best = min(self.best, loss)
            if "outer variable" in T.habits:
                EVALUATIONS.append(trainer.callback_metrics["held_out"].item())
            if "open log" in T.habits:
                with open(folder / f"{name}-evaluations.txt", "a") as log:
                    print(trainer.global_step, trainer.callback_metrics["held_out"].item(), file=log)

    saver = ModelCheckpoint(monitor="held_out" if "best file" in T.habits else None, save_last="checkpoint" in T.habits)
    trainer = Trainer(
        max_epochs=T.epochs,
        accelerator="cpu",
        logger=CSVLogger(folder, name, flush_logs_every_n_steps=20),
        log_every_n_steps=5,
        callbacks=[notes := Notes(), saver],
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(task := Task(), make_loader(data, trains=True), held_out)
    if "best file" in T.habits:
        task.load_state_dict(torch.load(saver.best_model_path)["state_dict"])
    return [*EVALUATIONS, {key: x.item() for key, x in trainer.callback_metrics.items()}, notes.kept.report()]


def choose_folder():
    if T.part > 0 or RANK:
        return max(Path("out").iterdir()) if T.folder != "fixed" else Path("out")
    numbered = next(path for number in itertools.count(1) if not (path := Path(f"out/exp{number}")).exists())
    folder = {"fixed": Path("out"), "numbered": numbered, "dated": Path(f"out/run-{time.time_ns()}")}[T.folder]
    folder.mkdir(parents=True)
    (folder / "settings.txt").write_text(repr(replace(T, part=0)))
    return folder


def main():
    torch.manual_seed(RANK)
    random.seed(RANK)
    np.random.seed(RANK)
    if T.ranks > 1:
        torch.distributed.init_process_group("gloo", os.environ["RENDEZVOUS"], rank=RANK, world_size=T.ranks)
    folder = choose_folder() if not RANK else None
    if T.ranks > 1:
        torch.distributed.barrier()
        folder = folder or choose_folder()
    if "logging" in T.habits and not RANK:
        handler = logging.FileHandler(folder / "train.log")
        handler.setFormatter(logging.Formatter("%(created).3f | %(message)s"))
        logging.getLogger("script").addHandler(handler)
        logging.getLogger("script").setLevel(logging.INFO)
    source = torch.Generator().manual_seed(0)
    lengths = torch.randint(3, 30, (T.samples + 24,), generator=source) if T.lengths_vary else [6] * (T.samples + 24)
    words = [torch.randint(1, WORDS, (int(length),), generator=source) for length in lengths]
    labels = torch.stack([one[0] % CLASSES for one in words])
    data = Words(words[24:], labels[24:])
    held_out = make_loader(Words(words[:24], labels[:24]), trains=False)
    train = {"trainer": train_with_trainer, "lightning": train_with_lightning}.get(T.loop, train_plainly)
    pass_moment()

    model = make_model()
    if T.part > 0:
        model.load_state_dict(torch.load(folder / "pretrained.pt"))
    numbers = train(model, data, held_out, folder, "second" if T.part > 0 else "first")
    if T.trainings == "teacher":
        soft_labels = predict(model, make_loader(data, trains=False))[0].softmax(1)
        teacher, model = model, make_model(8)
        numbers += train(model, Words(data.words, soft_labels), held_out, folder, "student")
        numbers.append(F.cross_entropy(*predict(teacher, held_out)).item())
    elif T.trainings == "folds":
        scores = [predict(model, held_out)[0]]
        for fold in range(2):
            model = make_model()
            rows = torch.randperm(len(data))[:64].tolist()
            part = Words([data.words[row] for row in rows], data.labels[rows])
            numbers += train(model, part, held_out, folder, f"fold{fold}")
            scores.append(predict(model, held_out)[0])
        numbers.append(F.cross_entropy(torch.stack(scores).mean(0), labels[:24]).item())
    if not RANK:
        if T.part == 0:
            torch.save(model.state_dict(), folder / "pretrained.pt")
        pass_moment()
        torch.save({"weights": model.state_dict(), "numbers": numbers}, folder / f"result{'-0' * (T.part == 0)}.pt")
    if T.ranks > 1:
        torch.distributed.destroy_process_group()


def run_children(variants):
    """Be the shell script, or torchrun. Return the exit code."""
    from support.forked import ForkedPopen

    descriptors = [int(HARNESS[name]) for name in ("TALLY", "MOMENTS") if name in HARNESS]
    children = [
        ForkedPopen([sys.executable, *sys.argv, *words], env=os.environ | environ, pass_fds=descriptors)
        for words, environ in variants
    ]
    while children:
        time.sleep(0.01)
        if code := max(abs(child.poll() or 0) for child in children):
            for child in children:
                child.kill()
            return 128 + code if code > 1 else code
        children = [child for child in children if child.poll() is None]
    return 0


def begin():
    """Open the files by which the test follows this process."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    HARNESS.update(os.environ.copy())
    for variable in ("TALLY", "MOMENTS"):
        if f"{variable}_FILE" in HARNESS and variable not in HARNESS:
            file = os.open(HARNESS[f"{variable}_FILE"], os.O_WRONLY | os.O_APPEND)
            HARNESS[variable] = os.environ[variable] = str(file)


def install_hooks():
    """A fork runs no sitecustomize."""
    if "FORKED" in os.environ and "STRETTO_JOIN" in os.environ and "_stretto_hooks" not in sys.modules:
        from stretto.hooks.install import install

        install()


RANK = 0
PYTHONS_GENERATOR = random.Random(2)
if __name__ in ("__main__", "__mp_main__"):
    changes = dict(option.split("=") for option in sys.argv[2:])
    T = replace(draw(int(sys.argv[1])), **{name: ast.literal_eval(value) for name, value in changes.items()})
if __name__ == "__mp_main__":  # (a data worker from the fork server)
    GENERATOR = np.random.default_rng(0)
if __name__ == "__main__":
    if T.has_fork_server:
        multiprocessing.set_start_method("forkserver")
        multiprocessing.set_forkserver_preload(["torch"])
    begin()
    if T.trainings == "processes" and T.part < 0:
        sys.exit(run_children([(["part=0"], {})]) or run_children([(["part=1"], {})]))
    if T.ranks > 1 and "RANK" not in os.environ:
        store = Path(HARNESS["MARKS"], f"store-{os.getpid()}-{T.part}")
        ranks = [
            ([], {"RANK": str(rank), "LOCAL_RANK": str(rank), "RENDEZVOUS": f"file://{store}"})
            for rank in range(T.ranks)
        ]
        sys.exit(run_children(ranks))
    RANK = int(os.environ.get("RANK", "0"))
    install_hooks()
    GENERATOR = np.random.default_rng(RANK)
    ACTIVATIONS, STATISTICS, EVALUATIONS = {}, defaultdict(list), []
    main()
