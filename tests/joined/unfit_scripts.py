"""Scripts whose steps may be unfit for sharing: ``python unfit_scripts.py LOOP MACHINE NAME=VALUE...``."""

import ast
import os
import signal
import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

MACHINE = sys.argv[2]
STEPS = 30
QUEUE = []


def pad(samples):
    ids = nn.utils.rnn.pad_sequence([one["input_ids"] for one in samples], batch_first=True)
    return {
        "input_ids": ids,
        "attention_mask": (ids > 0).long(),
        "labels": torch.tensor([x["labels"] for x in samples]),
    }


def fit_with_accumulation(model_class):
    import lightning

    torch.manual_seed(0)
    model = model_class()
    fitter = lightning.Trainer(max_epochs=2, accelerator="cpu", accumulate_grad_batches=2, enable_progress_bar=False)
    fitter.fit(model, DataLoader(torch.randn(8 * STEPS, 5), 8))
    return model


def trainer(ignores_padding=True, accumulate=1):
    """Classifies texts of different lengths with BERT."""
    import transformers

    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    rates = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    config = transformers.BertConfig(vocab_size=9, initializer_range=0.5, **sizes, **rates)
    model = transformers.BertForSequenceClassification(config)
    rows = []
    model.bert.register_forward_hook(lambda _, __, output: rows.append(len(output[0])))
    samples = [{"input_ids": torch.randint(1, 9, [2 + index * 7 % 23]), "labels": index % 2} for index in range(160)]

    def collate(some):
        return {name: x for name, x in pad(some).items() if ignores_padding or name != "attention_mask"}

    settings = {"report_to": [], "disable_tqdm": True, "use_cpu": True, "save_strategy": "no", "optim": "sgd"}
    arguments = transformers.TrainingArguments(
        f"out-{MACHINE}", max_steps=STEPS, learning_rate=0.05, gradient_accumulation_steps=accumulate, **settings
    )
    transformers.Trainer(model, arguments, train_dataset=samples, data_collator=collate).train()
    torch.save({"weights": model.state_dict(), "rows": rows[-1]}, f"{MACHINE}.pt")


def lightning(centers=False, strategy="auto", is_manual=False, counts=False):
    """With ``centers``, the model subtracts the mean of its batch in NumPy."""
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.automatic_optimization = not is_manual
            self.layer = nn.Linear(5, 1)
            self.rows = []
            self.steps = self.samples = 0

        def forward(self, x):
            return self.layer(x - torch.from_numpy(x.numpy().mean(0)) * centers)

        def training_step(self, batch, _):
            x, y = batch
            self.rows.append(len(x))
            self.steps += 1
            self.samples += len(x) * counts
            loss = nn.functional.mse_loss(self(x), y)
            self.log("samples", float(len(x)), on_step=False, on_epoch=True, reduce_fx="sum")
            if is_manual:
                self.optimizers().zero_grad()
                self.manual_backward(loss)
                self.optimizers().step()
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.05)

    torch.manual_seed(0)
    model = Model()
    loader = DataLoader(TensorDataset(torch.randn(8 * STEPS, 5), torch.randn(8 * STEPS, 1)), 8)
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    fitter = lightning.Trainer(max_epochs=1, accelerator="cpu", devices=1, strategy=strategy, **quiet)
    fitter.fit(model, loader)
    assert model.samples == 8 * STEPS * counts
    assert len(model.rows) == STEPS and (is_manual or fitter.callback_metrics["samples"] == 8 * STEPS)
    torch.save({"weights": model.state_dict(), "rows": model.rows[-1]}, f"{MACHINE}.pt")


def lightning_with_codebook():
    """Accumulates, and moves a buffer with each micro-batch."""
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(5, 1)
            self.register_buffer("center", torch.zeros(5))

        def training_step(self, x, _):
            self.center.lerp_(x.mean(0), 0.5)
            return (self.layer(x - self.center) - 1).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.05)

    model = fit_with_accumulation(Model)
    torch.save({"weights": model.state_dict(), "rows": 8}, f"{MACHINE}.pt")


class Remembering(nn.Sequential):
    """It keeps its latest outputs outside of its buffers. Only with ``reads`` does its loss depend on them."""

    def __init__(self, reads):
        super().__init__(nn.Linear(5, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
        self.reads = reads
        self.workspace = torch.zeros(8, 5)

    def forward(self, x):
        outputs = checkpoint(super().forward, self.workspace.copy_(x), use_reentrant=False)
        earlier = torch.cat(QUEUE).mean() if QUEUE and self.reads else 0
        QUEUE.append(outputs.detach())
        return {"loss": (outputs - earlier - x[:, :1]).square().mean()}


def trainer_with_queue(reads):
    import transformers

    torch.manual_seed(0)
    model = Remembering(reads)
    settings = {"report_to": [], "disable_tqdm": True, "use_cpu": True, "save_strategy": "no", "optim": "sgd"}
    arguments = transformers.TrainingArguments(
        f"out-{MACHINE}", max_steps=STEPS, learning_rate=0.05, gradient_accumulation_steps=2, **settings
    )
    transformers.Trainer(model, arguments, train_dataset=[{"x": x} for x in torch.randn(16 * STEPS, 5)]).train()
    torch.save({"weights": dict(model.named_parameters()), "rows": len(QUEUE)}, f"{MACHINE}.pt")


def lightning_with_queue(reads):
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Remembering(reads)

        def training_step(self, x, _):
            self.log("loss", loss := self.model(x)["loss"], on_epoch=True)
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.05)

    model = fit_with_accumulation(Model)
    torch.save({"weights": dict(model.named_parameters()), "rows": len(QUEUE)}, f"{MACHINE}.pt")


def late_hook(data_bytes=0):
    """From its tenth step on, a plain loop keeps only the signs of some gradients."""
    torch.manual_seed(0)
    model = nn.Linear(5, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    step = 0
    model.weight.register_hook(lambda gradient: gradient.sign() if step >= 10 else gradient)
    os.mkdir(f"out-{MACHINE}")
    log = open(f"out-{MACHINE}/log", "a", buffering=1)  # noqa: SIM115
    Path(f"data-{MACHINE}").write_bytes(bytes(data_bytes))
    for step, x in enumerate(DataLoader(torch.randn(8 * 100, 5), 8)):
        optimizer.zero_grad()
        (model(x) - x[:, :1]).square().mean().backward()
        optimizer.step()
        print(step, file=log)
    torch.save({"weights": model.state_dict(), "rows": 8}, f"{MACHINE}.pt")


if "FORKED" in os.environ and MACHINE != "alone":  # (a fork runs no sitecustomize, and has the handlers of its parent)
    from stretto.hooks.install import install

    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    install()
arguments = {name: ast.literal_eval(value) for name, value in (word.split("=") for word in sys.argv[3:])}
globals()[sys.argv[1]](**arguments)
