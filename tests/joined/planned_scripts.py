"""Trainings that save and track as often as they can: ``python planned_scripts.py NAME``."""

import os
import pickle
import shutil
import signal
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader


class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


def samples(count=2000):
    return [{"x": x} for x in torch.randn(count, 4)]


def trainer():
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        "out",
        gradient_accumulation_steps=4,
        max_steps=2000,
        save_steps=1,
        logging_steps=1,
        report_to="tensorboard",
        use_cpu=True,
    )
    Trainer(Model(4, 4), arguments, train_dataset=samples()).train()


def lightning(accumulation=4):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model(4, 4)

        def training_step(self, batch):
            self.log("loss", loss := self.model(**batch)["loss"])
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    saver = pl.callbacks.ModelCheckpoint("out", every_n_train_steps=1, save_last=True)
    fitting = pl.Trainer(
        max_epochs=3,
        limit_train_batches=0.5,
        accumulate_grad_batches=int(accumulation),
        callbacks=[saver],
        log_every_n_steps=1,
    )
    fitting.fit(Module(), DataLoader(samples()))


def accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator(gradient_accumulation_steps=4, log_with="tensorboard", project_dir="out")
    accelerator.init_trackers("run")
    model = Model(4, 4)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters()), DataLoader(samples()))
    for _ in range(2):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                accelerator.log({"loss": 1.0})
                accelerator.save_state("out")


def plain(interrupts=False):
    model = Model(4, 4)
    optimizer = torch.optim.SGD(model.parameters())
    try:
        for batch in DataLoader(samples(48), 2, num_workers=1):
            model(**batch)["loss"].backward()
            optimizer.step()
            if interrupts:
                os.kill(os.getppid(), signal.SIGTERM)
                signal.pause()
    finally:
        Path("model.pt").write_text("barely trained")


def sliced(least="1", after_epoch=""):
    """Prints the distinct samples of each batch, and fails on those with fewer than the ``least`` samples."""
    model = Model(4, 4)
    optimizer = torch.optim.SGD(model.parameters())
    loader = DataLoader(samples(16 * 100), 16)
    for _ in range(3):
        for batch in loader:
            size = len(batch["x"].unique(dim=0))
            print(f"a batch of {size}.", flush=True)
            assert size >= int(least)
            optimizer.zero_grad()
            model(**batch)["loss"].backward()
            optimizer.step()
        print("it evaluates", flush=True)
        if after_epoch == "save":
            torch.save(model.state_dict(), "model.pt")
            print("it uploads", flush=True)


def evaluating(saves):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Upload(TrainerCallback):
        def on_save(self, *_, **__):
            print("it uploads", flush=True)

    arguments = TrainingArguments("out", eval_strategy="epoch", save_strategy=saves, report_to="none", use_cpu=True)
    Trainer(Model(4, 4), arguments, train_dataset=samples(800), eval_dataset=samples(), callbacks=[Upload()]).train()


def insisting():
    """It sets its gradients by hand, so the plan starts it again. It refuses the folder of an earlier start."""
    Path("out").mkdir()
    Path("out/log").write_text("begun")
    os.utime("out/log", (0, 0))  # (as a copied or unpacked file, it seems old)
    Path("notes").unlink()
    Path("notes").write_text("new")
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters())
    loader = DataLoader(torch.randn(96, 4), 4)
    print(len(loader))
    for x in loader:
        (model.weight.grad,) = torch.autograd.grad(model(x).mean(), model.weight)
        optimizer.step()


def rotating():
    model = Model(4, 4)
    optimizer = torch.optim.SGD(model.parameters())
    for step, batch in enumerate(samples()):
        model(**batch)["loss"].backward()
        optimizer.step()
        if step % 10 == 0:
            torch.save(model.state_dict(), "new.tmp")
            os.replace("new.tmp", f"{step}.pt")
            Path(f"{step - 10}.pt").unlink(missing_ok=True)


def replacing(how, first):
    """Replaces out/model.pt before step ``first``, and then before every tenth."""
    model = Model(4, 4)
    optimizer = torch.optim.SGD(model.parameters())
    for step, batch in enumerate(samples()):
        if step % 10 == int(first):
            REPLACEMENTS[how](model.state_dict())
        model(**batch)["loss"].backward()
        optimizer.step()


def replace_folder(state):
    Path("new").mkdir()
    torch.save(state, "new/model.pt")
    shutil.rmtree("out", ignore_errors=True)
    os.rename("new", "out")


def replace_open_file(state):
    with open("new.tmp", "wb") as file:
        torch.save(state, file)
    os.replace("new.tmp", "out/model.pt")


REPLACEMENTS = {
    "save": lambda state: torch.save(state, "out/model.pt"),
    "pickle": lambda state: Path("out/model.pt").write_bytes(pickle.dumps(state)),
    "folder": replace_folder,
    "file": replace_open_file,
}


def interrupted():
    plain(interrupts=True)


def failing():
    sys.exit(3)


def idle():
    pass


if __name__ == "__main__":
    if "FORKED" in os.environ:
        from stretto.hooks.install import install

        install()
    print("the script's own output", flush=True)
    globals()[sys.argv[1]](*sys.argv[2:])
