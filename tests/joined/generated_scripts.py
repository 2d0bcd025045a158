"""Small trainings that a seed determines: ``python generated_scripts.py SEED MACHINE [NAME=VALUE...]``."""

import ast
import logging
import os
import random
import signal
import socket
import sys
import time
from dataclasses import dataclass, replace
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils import data

WORDS = 12
LENGTH = 6
SEEN = {"rates": [], "losses": []}


@dataclass(frozen=True)
class Training:
    """``failure`` hits the machine ``victim`` in its forward pass number ``failure_at``.

    If it ``is_linear``, the gradients do not depend on the weights, and SGD just adds them up.
    From step ``waits_from`` on, the script is slow until all spares are admitted.
    """

    loop: str = "trainer"
    machines: int = 2
    model: str = "own"
    precision: str = "float32"
    masks: bool = False
    samples: int = 48
    batch: int = 2
    accumulate: int = 4
    drops_last: bool = False
    order: str = "shuffled"
    epochs: int = 2
    last_step: int = -1
    optimizers: int = 1
    is_adam: bool = False
    lr_factor: float = 1.0
    evaluates: bool = False
    trains_twice: bool = False
    failure: str = ""
    victim: int = 1
    failure_at: int = 8
    twist: str = ""
    ranks: int = 1
    workers: int = 0
    has_metrics: bool = False
    loss_type: str = "dapo"
    completions: int = 2
    loss: str = "mean"
    habit: str = ""
    is_linear: bool = False
    reads_losses: bool = False
    waits_from: int = 0

    @property
    def is_sliced(self):
        return self.accumulate < self.machines

    @property
    def max_norm(self):
        return 1e6 if self.is_linear else 0.7

    @property
    def steps(self):
        return self.epochs * (self.samples // self.batch // self.accumulate)


def draw(seed):
    """Seed 0 has the defaults."""
    if not seed:
        return Training()
    rng = random.Random(seed)
    loop = rng.choice(["trainer", "trainer", "accelerate", "lightning", "plain"])
    machines = rng.choice([2, 2, 3, 4])
    accumulate = rng.choice([1, 2] if loop == "plain" else [1, 2, machines, machines + 1, 2 * machines])
    is_sliced = loop == "plain" or accumulate < machines
    batch = rng.randint(machines, 9) if is_sliced else rng.randint(1, 3)
    model = rng.choice(["own", "causal", "causal", "tagger"]) if loop == "trainer" else "own"
    orders = ["shuffled", "sequential", "generator", "weighted", "distributed", "buckets"]
    training = Training(
        loop=loop,
        machines=machines,
        model=model,
        precision=rng.choice(["float32", "float32", "bfloat16", "scaled"]),
        masks=rng.random() < (0.15 if is_sliced and model == "own" else 0.7),
        samples=rng.randint(5 * batch * accumulate, 10 * batch * accumulate),
        batch=batch,
        accumulate=accumulate,
        drops_last=rng.random() < 0.2,
        order="stream" if not is_sliced and rng.random() < 0.3 else rng.choice(orders),
        epochs=rng.randint(2, 3),
        optimizers=rng.choice([1, 1, 2]) if loop in ("plain", "accelerate") else 1,
        is_adam=rng.random() < 0.5,
        evaluates=rng.random() < 0.4,
        trains_twice=rng.random() < 0.2,
        victim=rng.randrange(machines),
        # A script that fails in its first two steps ends the run. Under Accelerate, the first one is whole.
        failure_at=rng.randint(7, 9) + (accumulate if loop in ("accelerate", "plain") else 0),
    )
    if rng.random() < 0.3 or (loop == "trainer" and training.order == "stream"):
        training = replace(training, last_step=training.steps - 1)
    if rng.random() < (0.6 if loop == "trainer" and not is_sliced else 0.1):
        training = replace(training, failure=rng.choice(["restart", "restart", "loss", "nan"]))
    return replace(
        training, workers=rng.choice([0, 0, 2]) * (training.order != "stream"), has_metrics=rng.random() < 0.5
    )


def draw_sliced(seed):
    """Return the changes that make a seed's training a loop without accumulation, with one of many losses."""
    rng = random.Random(f"sliced {seed}")
    batch = rng.randint(4, 9)
    return {
        "loop": rng.choice(["plain", "plain", "plain", "accelerate", "lightning"]),
        "model": "own",
        "loss": rng.choice(list(LOSSES)),
        "masks": rng.random() < 0.6,
        "accumulate": 1,
        "optimizers": 1,
        "batch": batch,
        "samples": rng.randint(6 * batch, 10 * batch),
        "order": rng.choice(["shuffled", "sequential", "generator", "buckets"]),
        "last_step": -1,
        "failure": rng.choice(["", "", "", "restart", "loss"]),
        "failure_at": rng.randint(7, 9),
    }


def draw_accumulating(seed):
    """Return the changes that make a seed's training a plain loop with a micro-batch for each machine."""
    rng = random.Random(f"accumulating {seed}")
    accumulate = draw(seed).machines + rng.randint(0, 3)
    batch = rng.randint(1, 3)
    return {
        "loop": "plain",
        "model": rng.choice(["own", "own", "causal"]),
        "loss": rng.choice(list(LOSSES)),
        "habit": rng.choice(["", "clips", "prints", "prints first", "has own loss", "spans epochs"]),
        "accumulate": accumulate,
        "batch": batch,
        "samples": rng.randint(6 * batch * accumulate, 9 * batch * accumulate),
        "order": rng.choice(["shuffled", "shuffled", "generator", "stream", "no loader", "no loader"]),
        "workers": 0,
        "lr_factor": 0.2,  # At the full rate, a last bit of the tiny Llama's weights can change its update by 25%.
        "last_step": rng.choice([-1, -1, 11]),
        "failure": rng.choice(["", "", "restart", "loss"]),
        "failure_at": 4 * accumulate + rng.randint(1, 4),  # (earlier micro-batches cannot be recomputed)
    }


def draw_turns(seed):
    """Return the changes that give a seed's training epochs that are long enough for turns."""
    rng = random.Random(f"turns {seed}")
    loop = rng.choice(["plain", "plain", "trainer", "accelerate", "lightning"])
    accumulate = rng.choice([1, 1, 2, 3])
    batch = rng.choice([1, 4, 5])
    order = "no loader" if loop == "plain" and accumulate == 1 and rng.random() < 0.3 else draw(seed).order
    return {
        "loop": loop,
        "model": rng.choice(["own", "causal"]) if loop == "trainer" else "own",
        "masks": rng.random() < 0.5 and accumulate == 1,
        "habit": rng.choice(["", "clips", "prints", "prints first"]),
        "optimizers": rng.choice([1, 1, 2]) if loop in ("plain", "accelerate") and order != "no loader" else 1,
        "accumulate": accumulate,
        "batch": batch,
        "samples": rng.randint(26 * batch * accumulate, 32 * batch * accumulate),
        "order": order,
        "epochs": 3,
        "last_step": rng.randint(70, 77) if (loop, order) == ("trainer", "stream") or rng.random() < 0.2 else -1,
        "lr_factor": 0.2,
        "is_linear": rng.random() < 0.7,
        "reads_losses": True,
        "failure": rng.choice(["", "", "", "restart", "loss"]),
        "failure_at": rng.randint(8 * accumulate, 22 * accumulate),
    }


def draw_grpo(seed):
    """Return the changes that make the default training one of GRPO."""
    rng = random.Random(seed)
    machines = rng.choice([2, 2, 3])
    completions = rng.randint(2, 4)
    rows = completions * rng.randint(machines, 2 * machines + 1)
    batch = rng.choice([size for size in range(1, rows + 1) if not rows % size])
    return {
        "loop": "grpo",
        "model": "causal",
        "machines": machines,
        "completions": completions,
        "batch": batch,
        "accumulate": rows // batch,
        "last_step": 12,
        "loss_type": rng.choice(["dapo", "dapo", "grpo", "dr_grpo"]),
        "order": rng.choice(["shuffled", "shuffled", "stream"]),
        "evaluates": rng.random() < 0.4,
        "failure": rng.choice(["", "restart", "loss"]),
        "failure_at": rng.randint(4, 7),
    }


# The data


class Rows(data.Dataset):
    """Notes each sample that it loads."""

    def __init__(self, rows):
        self.rows = rows

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        with open(f"loaded-{MACHINE}", "a") as file:
            print(index, file=file)
        return self.rows[index]


class Curriculum:
    """A collator that hides a label from its 20th batch on."""

    def __init__(self):
        self.calls = 0

    def __call__(self, rows):
        self.calls += 1
        batch = data.default_collate(rows)
        batch["labels"][:, : self.calls >= 20] = -100
        return batch


class Stream(data.IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


class OwnBatches:
    """Shuffles with PyTorch's global generator, without a ``DataLoader``."""

    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        for indices in torch.randperm(len(self.rows)).split(T.batch):
            yield data.default_collate([self.rows[index] for index in indices])


def make_rows(count):
    seed = count + (T.twist == "other data" and IS_BACK)
    generator = torch.Generator().manual_seed(seed)
    tokens = torch.randint(WORDS, (count, LENGTH), generator=generator)
    lengths = torch.randint(2 if T.masks else LENGTH, LENGTH + 1, (count, 1), generator=generator)
    labels = tokens.masked_fill(torch.arange(LENGTH) >= lengths, -100)
    return [{"input_ids": x, "labels": y} for x, y in zip(tokens, labels, strict=True)]


def make_loader():
    rows = make_rows(T.samples)
    if T.order == "no loader":
        return OwnBatches(rows)
    if T.order == "buckets":
        by_first_word = sorted(range(len(rows)), key=lambda index: int(rows[index]["input_ids"][0]))
        batches = list(data.BatchSampler(by_first_word, T.batch, T.drops_last))
        return data.DataLoader(rows, batch_sampler=batches, num_workers=T.workers)
    options = {
        "shuffled": {"shuffle": True},
        "generator": {"shuffle": True, "generator": torch.Generator().manual_seed(1)},
        "weighted": {"sampler": data.WeightedRandomSampler(range(1, len(rows) + 1), len(rows))},
        "distributed": {"sampler": data.DistributedSampler(rows, 1, 0)},
    }
    dataset = Stream(rows) if T.order == "stream" else Rows(rows)
    return data.DataLoader(dataset, T.batch, drop_last=T.drops_last, num_workers=T.workers, **options.get(T.order, {}))


# The model, and what happens to its machine


def entropy(logits, labels, **options):
    return F.cross_entropy(logits.flatten(0, 1), labels.flatten(), **options)


LOSSES = {
    "mean": entropy,
    "class weights": lambda x, y: entropy(x, y, weight=torch.linspace(0.2, 2, WORDS)),
    "mask": lambda x, y: entropy(x, y, reduction="none").sum() / (y >= 0).sum(),
    "sum by a constant": lambda x, y: entropy(x, y, reduction="sum") / (T.batch * LENGTH),
    "sum by the length": lambda x, y: entropy(x, y, reduction="sum") / len(x) / LENGTH,
    "sum and mean": lambda x, y: 0.03 * entropy(x, y, reduction="sum") + x.square().mean(),
}


class Own(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Embedding(WORDS, 8), nn.Tanh(), nn.Linear(8, WORDS))
        self.register_buffer("teacher", torch.zeros(WORDS))

    def forward(self, input_ids, labels):
        logits = super().forward(input_ids).float() - self.teacher
        if T.twist == "teacher":
            self.teacher.lerp_(logits.detach().mean((0, 1)), 0.1)
        return {"loss": LOSSES[T.loss](logits, labels), "logits": logits}


def make_model():
    if T.model == "own":
        return Own()
    import transformers

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = transformers.LlamaConfig(
        vocab_size=WORDS, num_labels=WORDS, classifier_dropout=0.0, initializer_range=0.5, use_cache=False, **sizes
    )
    return (transformers.LlamaForCausalLM if T.model == "causal" else transformers.LlamaForTokenClassification)(config)


class FirstValue(nn.Module):
    """The model computes with the first value of a weight, whatever the optimizer adds to it."""

    def __init__(self, weight):
        super().__init__()
        self.first = weight.tolist()

    def forward(self, weight):
        return torch.tensor(self.first) + (weight - weight.detach())


def make_linear(model):
    for module in list(model.modules()):
        for name, weight in list(module.named_parameters(recurse=False)):
            nn.utils.parametrize.register_parametrization(module, name, FirstValue(weight))


class Fate:
    """A forward hook. About one sample in fifty overflows under a scaler, or is a hard one."""

    def __init__(self):
        self.calls = 0
        self.evaluated = 0
        self.is_in_backward = False  # Stretto repeats calls there.
        self.handlers = []  # They run inside the next backward pass, as that of a signal may.

    def on_forward(self, _, __, inputs, outputs):
        if not torch.is_grad_enabled():
            self.evaluated += 1
            if T.twist == "dies in evaluation" and IS_VICTIM and not IS_BACK and self.evaluated == 3:
                self._die()
            return
        factor = 1.0
        if (inputs["input_ids"][:, :2].sum(1) <= 1).any() and not T.is_linear:
            factor = torch.inf if T.precision == "scaled" else 1e4 if T.twist == "hard sample" else 1.0
        if not self.is_in_backward and self.strikes():
            factor *= {"nan": torch.nan, "garbage": -1e4}.get(T.failure, 1.0)
        if T.twist == "further loss":
            outputs["loss"] += 0.1 * outputs["logits"].square().mean()
        outputs["loss"].register_hook(lambda gradient: self._on_gradient(factor * gradient))

    def _on_gradient(self, gradient):
        while self.handlers:
            self.handlers.pop()()
        return gradient

    def strikes(self):
        self.calls += 1
        is_due = IS_VICTIM and not IS_BACK and self.calls >= T.failure_at
        if is_due and T.failure in ("restart", "loss"):
            self._die()
        self._leave_steps_for_the_victim()
        return is_due

    def _die(self):
        Path("died").touch()
        os._exit(1)

    def _leave_steps_for_the_victim(self):
        if IS_BACK and self.calls >= 2:
            Path("back").touch()
        if T.failure == "restart" and not IS_VICTIM and Path("died").exists() and not Path("back").exists():
            time.sleep(0.3)


def make_optimizers(model):
    groups = [list(model.parameters())[first :: T.optimizers] for first in range(T.optimizers)]
    if T.is_linear:
        return [torch.optim.SGD(group, 0.03) for group in groups]
    if T.is_adam:
        return [torch.optim.AdamW(group, 0.01 * T.lr_factor, eps=1e-2) for group in groups]
    return [torch.optim.SGD(group, 0.03 * T.lr_factor, momentum=0.8) for group in groups]


def make_schedule(optimizer):
    def find_factor(step):
        SEEN["rates"].append(optimizer.param_groups[0]["lr"])
        if 0 < T.waits_from <= step and MACHINE == "0" and len([*Path().glob("admitted-*")]) < T.machines - 1:
            time.sleep(0.5)
        return 1 / (1 + (1e-8 if T.is_linear else 0.05) * step)

    return torch.optim.lr_scheduler.LambdaLR(optimizer, find_factor)


def read_loss(loss):
    if T.reads_losses:
        SEEN["losses"].append(loss.item())


def make_scaler():
    is_scaled = T.precision == "scaled" or (T.twist == "other precision" and IS_VICTIM)
    return torch.amp.GradScaler("cpu", growth_interval=3, enabled=is_scaled)


def add_scaler(accelerator):
    """Accelerate makes a scaler only for a GPU."""
    if (scaler := make_scaler()).is_enabled():
        accelerator.scaler = scaler
        accelerator.native_amp = True
        accelerator.state._mixed_precision = "fp16"
        accelerator.autocast_handler = sys.modules["accelerate"].AutocastKwargs(enabled=False)


def find_loss(outputs, batch):
    if T.is_sliced and T.loss.startswith("sum"):  # A model that returns a sum gets no slices.
        return LOSSES[T.loss](outputs["logits"], batch["labels"])
    return outputs["loss"]


def evaluate_and_save(model):
    if T.evaluates:
        with torch.no_grad():
            for batch in data.DataLoader(make_rows(7), 4):
                model(**batch)
        torch.save(model.state_dict(), f"checkpoint-{MACHINE}.pt")


# The loops. Each returns the losses that its framework has logged.


def plain(model):
    loader = make_loader()
    optimizers = make_optimizers(model)
    schedule = make_schedule(optimizers[0])
    scaler = make_scaler()
    length = T.samples // T.batch if T.drops_last else -(-T.samples // T.batch)
    spans_epochs = T.habit == "spans epochs"
    for epoch in range(T.epochs):
        for number, batch in enumerate(loader, 1 + epoch * length * spans_epochs):
            with torch.autocast("cpu", enabled=T.precision == "bfloat16"):
                outputs = model(**batch)
                loss = find_loss(outputs, batch) / T.accumulate
                if T.habit == "has own loss":
                    loss += 0.1 * outputs["logits"].mean(0).square().mean()
            if T.habit == "prints first":
                assert loss.item() >= 0
            FATE.is_in_backward = True
            scaler.scale(loss).backward(retain_graph=T.habit == "retains graphs")
            FATE.is_in_backward = False
            read_loss(loss)
            if T.habit == "prints":
                assert loss.item() >= 0 and (outputs["logits"].argmax(2) == batch["labels"]).float().mean() <= 1
            if number % T.accumulate and (spans_epochs or number < length):
                continue
            for optimizer in optimizers:
                if T.habit == "clips":
                    scaler.unscale_(optimizer)
                    nn.utils.clip_grad_norm_(optimizer.param_groups[0]["params"], T.max_norm)
                scaler.step(optimizer)
                optimizer.zero_grad()
            scaler.update(2.0 if T.twist == "other scale" and IS_VICTIM else None)
            schedule.step()
            if schedule.last_epoch == T.last_step:
                return []
        evaluate_and_save(model)
    return []


def accelerate(model):
    from accelerate import Accelerator

    accelerator = Accelerator(gradient_accumulation_steps=T.accumulate, cpu=True)
    add_scaler(accelerator)
    optimizers = make_optimizers(model)
    loader, schedule, *optimizers = accelerator.prepare(make_loader(), make_schedule(optimizers[0]), *optimizers)
    steps = 0
    for _ in range(T.epochs):
        for number, batch in enumerate(loader):
            with accelerator.accumulate(model):
                with torch.autocast("cpu", enabled=T.precision == "bfloat16"):
                    loss = find_loss(model(**batch), batch)
                if T.twist == "saves in backward" and IS_VICTIM and steps == 4:
                    FATE.handlers.append(lambda: accelerator.save_model(model, "rescued"))
                if not (T.twist == "skips" and steps and batch["input_ids"][0, 0] < 3):
                    FATE.is_in_backward = True
                    accelerator.backward(loss)
                    FATE.is_in_backward = False
                read_loss(loss)
                if (accelerator.sync_gradients and T.optimizers == 1) or T.twist == "clips early":
                    accelerator.clip_grad_norm_(model.parameters(), T.max_norm)
                for optimizer in [optimizers[number // T.accumulate % 2]] if T.twist == "turns" else optimizers:
                    optimizer.step()
                    optimizer.zero_grad()
                schedule.step()
            steps += accelerator.sync_gradients
            if T.twist == "counts batches" and number + 1 == 3 * T.accumulate:
                break
            if steps == T.last_step:
                return []
        evaluate_and_save(model)
    return []


def trainer(model):
    import transformers

    class Trainer(transformers.Trainer):
        calls = 0

        def get_train_dataloader(self):
            is_usual = T.order in ("shuffled", "stream")
            return super().get_train_dataloader() if is_usual else self.accelerator.prepare(make_loader())

        if T.twist == "collects":

            def compute_loss(self, model, *args, **kwargs):
                self.collected += [None] * (not model.training)
                return super().compute_loss(model, *args, **kwargs)

        if T.twist in ("counts", "repeats", "edits gradients", "penalty"):

            def training_step(self, *args):
                self.calls += T.twist in ("counts", "repeats")
                loss = super().training_step(*args)
                if T.twist == "edits gradients":
                    model[2].weight.grad.data[:4] = 0
                if T.twist == "penalty":
                    self.accelerator.backward(0.1 * model.lm_head.weight.square().sum())
                return loss

    strategy = "steps" if T.evaluates else "no"
    arguments = transformers.TrainingArguments(
        f"out-{MACHINE}",
        per_device_train_batch_size=T.batch,
        gradient_accumulation_steps=T.accumulate,
        dataloader_drop_last=T.drops_last,
        dataloader_num_workers=T.workers,
        per_device_eval_batch_size=2,
        num_train_epochs=T.epochs,
        max_steps=T.last_step,
        bf16=T.precision == "bfloat16",
        eval_strategy=strategy,
        eval_steps=5,
        save_strategy=strategy,
        save_steps=7,
        logging_steps=1,
        max_grad_norm=T.max_norm if T.is_linear else 1.0,
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
    )
    [optimizer] = make_optimizers(model)
    rows = make_rows(1) * T.samples if T.twist == "repeats" else make_rows(T.samples)
    training = Trainer(
        model,
        arguments,
        train_dataset=Stream(rows) if T.order == "stream" else Rows(rows),
        eval_dataset=make_rows(21),
        data_collator=Curriculum() if T.twist == "curriculum" else None,
        compute_metrics=score if T.has_metrics else None,
        preprocess_logits_for_metrics=widen if T.twist == "large predictions" else None,
        optimizers=(optimizer, make_schedule(optimizer)),
    )
    training.remove_callback(transformers.PrinterCallback)
    training.collected = []
    add_scaler(training.accelerator)
    training.train()
    if T.evaluates and T.has_metrics:
        training.evaluate()
    SEEN["losses"] += [entry["loss"] for entry in training.state.log_history if "loss" in entry]
    return read_logs(training)


def score(prediction):
    """It depends on each sample, and on its place."""
    logits = torch.tensor(prediction.predictions[..., :WORDS]).float().transpose(1, 2)
    losses = F.cross_entropy(logits, torch.tensor(prediction.label_ids), reduction="none").sum(1)
    return {"score": float(losses @ torch.arange(1.0, len(losses) + 1))}


def widen(logits, _):
    return logits.repeat(1, 1, 20_000)


def read_logs(training):
    keys = ("loss", "eval_loss", "eval_score", "reward", "eval_reward")
    return [entry[key] for entry in training.state.log_history for key in keys if key in entry]


def grpo(model):
    from support import tiny_grpo

    def reward(completion_ids, **_):
        FATE.strikes()
        return [float(sum(ids) % 5) for ids in completion_ids]

    tiny_grpo.fix_completions(model, T.completions)
    [optimizer] = make_optimizers(model)
    training = tiny_grpo.make_trainer(
        model,
        reward,
        (optimizer, make_schedule(optimizer)),
        is_stream=T.order == "stream",
        output_dir=f"out-{MACHINE}",
        per_device_train_batch_size=T.batch,
        per_device_eval_batch_size=T.completions,
        gradient_accumulation_steps=T.accumulate,
        num_generations=T.completions,
        loss_type=T.loss_type,
        max_steps=T.last_step,
        eval_strategy="steps" if T.evaluates else "no",
        eval_steps=5,
    )
    training.train()
    return read_logs(training)


def lightning(model):
    from lightning import pytorch as pl

    class Module(pl.LightningModule):
        def training_step(self, batch):
            with torch.autocast("cpu", enabled=T.precision == "bfloat16"):
                loss = self.model(**batch)["loss"]
            read_loss(loss)
            self.log("loss", loss, on_step=False, on_epoch=True)
            return loss

        def validation_step(self, batch):
            self.log("held_out", self.model(**batch)["loss"], batch_size=1)

        def configure_optimizers(self):
            [optimizer] = make_optimizers(self)
            if T.twist == "plateau":
                plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
                return [optimizer], [{"scheduler": plateau, "monitor": "loss"}]
            return [optimizer], [{"scheduler": make_schedule(optimizer), "interval": "step"}]

    logging.getLogger("lightning.pytorch.utilities.rank_zero").disabled = True
    module = Module()
    module.model = model
    is_scheduled = T.twist == "scheduled accumulation"
    pl.Trainer(
        max_epochs=T.epochs,
        max_steps=T.last_step,
        accumulate_grad_batches=1 if is_scheduled else T.accumulate,
        callbacks=[pl.callbacks.GradientAccumulationScheduler({0: T.accumulate, 1: 2})] if is_scheduled else [],
        plugins=[pl.plugins.MixedPrecision("16-mixed", "cpu", make_scaler())] if T.precision == "scaled" else [],
        gradient_clip_val=T.max_norm,
        default_root_dir=f"out-{MACHINE}",
        limit_val_batches=float(T.evaluates),
        enable_checkpointing=T.evaluates,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(module, make_loader(), data.DataLoader(make_rows(7), 4))
    return []


def fork_second_rank():
    """Return its process ID, and 0 in that rank."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    child = os.fork()
    rank = str(int(not child))
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), RANK=rank, LOCAL_RANK=rank)
    os.environ.update(WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    return child


def main():
    if IS_BACK and T.failure == "loss":
        sys.exit(1)
    torch.manual_seed(0)
    model = make_model()
    if T.is_linear:
        make_linear(model)
    if T.twist == "last bit" and IS_VICTIM:
        model[2].weight.data.view(torch.int32)[0, 0] += 1
    if T.loop != "grpo":
        model.register_forward_hook(FATE.on_forward, with_kwargs=True)
    initial = nn.utils.parameters_to_vector(model.parameters()).detach()
    logged = [loss for _ in range(1 + T.trains_twice) for loss in globals()[T.loop](model)]
    weights = model.state_dict()
    update = nn.utils.parameters_to_vector(model.parameters()).detach() - initial
    if CHILD == 0:
        os._exit(0)
    if CHILD:
        os.waitpid(CHILD, 0)
    torch.save({"weights": weights, "update": update, "logged": logged, **SEEN, **vars(FATE)}, f"{MACHINE}.pt")


if __name__ == "__main__":
    MACHINE = sys.argv[2]
    changes = dict(option.split("=") for option in sys.argv[3:])
    T = replace(draw(int(sys.argv[1])), **{name: ast.literal_eval(value) for name, value in changes.items()})
    FATE = Fate()
    CHILD = fork_second_rank() if T.ranks == 2 else None
    IS_VICTIM = str(T.victim) == MACHINE
    IS_BACK = IS_VICTIM and Path("died").exists()
    if "FORKED" in os.environ and MACHINE != "alone":  # (a fork runs no sitecustomize)
        from stretto.hooks.install import install

        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        install()
    main()
