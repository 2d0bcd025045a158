"""Trainings that old and new releases of their frameworks can run: ``release_scripts.py LOOP MACHINE NAME=VALUE...``"""

import ast
import os
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 8))
        self.samples = 0

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        self.samples += len(x) * self.training
        return {"loss": (self.body(x) - x.sin()).square().mean()}


class Stream(IterableDataset):
    def __init__(self, rows: list) -> None:
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


def trainer(
    net: Net, *, samples: int = 101, batch: int = 2, accumulate: int = 4, streams: bool = False, cuts: bool = False
) -> int:
    import transformers

    class CutAccumulation(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_) -> None:
            if cuts and state.global_step == 3:
                args.gradient_accumulation_steps = 2

    arguments = transformers.TrainingArguments(
        f"out-{MACHINE}",
        per_device_train_batch_size=batch,
        gradient_accumulation_steps=accumulate,
        num_train_epochs=3,
        max_steps=30 if streams else -1,
        optim="sgd",  # (Adam and clipping would hide a wrong scale)
        max_grad_norm=0,
        learning_rate=0.1,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
    )
    rows = [{"x": x} for x in torch.randn(samples, 8)]
    data = Stream(rows) if streams else rows
    return transformers.Trainer(net, arguments, train_dataset=data, callbacks=[CutAccumulation()]).train().global_step


def lightning(net: Net) -> int:
    import pytorch_lightning as pl

    class Module(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = net

        def training_step(self, x, batch_idx):
            return net(x)

        def validation_step(self, x, batch_idx):
            self.log("held_out", net(x)["loss"])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    training = pl.Trainer(
        default_root_dir=f"out-{MACHINE}",
        accelerator="cpu",
        max_epochs=3,
        accumulate_grad_batches=4,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    x = torch.randn(202, 8)
    training.fit(Module(), DataLoader(x, 4, shuffle=True), DataLoader(x[:16], 4))
    return training.global_step


if __name__ == "__main__":
    MACHINE = sys.argv[2]
    if "FORKED" in os.environ and MACHINE != "alone":  # (a fork runs no sitecustomize)
        from stretto.hooks.install import install

        install()
    options = dict(option.split("=") for option in sys.argv[3:])
    torch.manual_seed(0)
    model = Net()
    steps = globals()[sys.argv[1]](model, **{name: ast.literal_eval(value) for name, value in options.items()})
    torch.save({"weights": model.state_dict(), "samples": model.samples, "steps": steps}, f"{MACHINE}.pt")
