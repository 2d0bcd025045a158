"""Trainings that run alone and joined: ``python sharing_scripts.py LOOP MACHINE NAME=VALUE...``."""

import ast
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

SAMPLES = 150
PLATEAU = {
    "lr_scheduler_type": "reduce_lr_on_plateau",
    "lr_scheduler_kwargs": {"patience": 0, "factor": 0.7, "threshold": 0.5},
    "eval_strategy": "steps",
    "eval_steps": 4,
    "label_names": ["index"],
}


class Net(nn.Module):
    """Notes its samples. One layer is never used, and one only by the first sample."""

    def __init__(self, dies_at=None, returns=True):
        super().__init__()
        torch.manual_seed(0)
        self.x = torch.randn(SAMPLES, 8)
        self.body = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1))
        self.unused, self.rare = nn.Parameter(torch.ones(1)), nn.Parameter(torch.ones(1))
        self.dies_at, self.returns, self.batches = dies_at, returns, []
        self.losses = []
        self.pause = 0.05
        self.is_back = MACHINE == "1" and Path("died").exists()
        if self.is_back and not returns:
            sys.exit(1)

    def forward(self, index):
        if self.training:
            self._meet_fate()
            self.batches.append(index.tolist())
        errors = (self.body(self.x[index]).squeeze(1) - self.x[index, 0].sin()).square()
        if 0 in index:
            errors = errors + (index == 0) * self.rare
        self.losses.append((self.training, errors.mean().item()))
        return {"loss": errors.mean()}

    def _meet_fate(self):
        """The others slow down until the script that has died has its weights, so that some steps are left for it."""
        if MACHINE == "1" and len(self.batches) == self.dies_at and not self.is_back:
            Path("died").touch()
            os._exit(1)
        if self.is_back and len(self.batches) > 8:
            Path("back").touch()
        if self.returns and not self.is_back and Path("died").exists() and not Path("back").exists():
            time.sleep(self.pause)
            self.pause = min(2.0, 1.04 * self.pause)  # A busy machine needs longer to start a script.

    def save(self, **values):
        torch.save(
            {"weights": self.state_dict(), "batches": self.batches, "losses": self.losses, **values}, f"{MACHINE}.pt"
        )


def make_optimizer(model, steps):
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, eps=1e-5)
    return optimizer, torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)


def plain(epochs=2, batch=7, accumulate=1, workers=0, by_hand=False, scaled=False, **fate):
    model = Net(**fate)
    loader = DataLoader(range(SAMPLES), batch, shuffle=True, num_workers=workers)
    optimizer, schedule = make_optimizer(model, epochs * len(loader))
    scaler = torch.amp.GradScaler("cpu", enabled=scaled)
    cached = sorted(torch.cat(list(loader)).tolist())
    for _ in range(epochs):
        for number, index in enumerate(loader, 1):
            loss = scaler.scale(model(index)["loss"] * (torch.inf if scaled and 9 in index else 1))
            if by_hand:
                [model.body[0].weight.grad] = torch.autograd.grad(loss, model.body[0].weight)
            else:
                loss.backward()
            if number % accumulate == 0:
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), 0.3)
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
                schedule.step()
        with torch.no_grad():
            list(DataLoader(range(20), 5))
    model.save(steps=schedule.last_epoch, cached=cached)


def talks():
    """The scripts of machines 2 and 0 fail, without a traceback."""
    model = Net()
    optimizer, _ = make_optimizer(model, 1)
    for step, index in enumerate(DataLoader([*range(SAMPLES)] * 3, 6), 1):
        os.write(2, f"step {step}\n".encode())
        if step == {"2": 20, "0": 40}.get(MACHINE):
            os.write(2, b"no more data\n")
            os._exit(1)
        model(index)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()


def gan(epochs=2):
    model, critic = Net(), nn.Embedding(SAMPLES, 1, sparse=True)
    first, second = torch.optim.SparseAdam(critic.parameters(), eps=1e-5), make_optimizer(model, 1)[0]
    for _ in range(epochs):
        for index in DataLoader(range(SAMPLES), 7, shuffle=True):
            first.zero_grad()
            (critic(index) - model.body(model.x[index]).detach()).square().mean().backward()
            first.step()
            second.zero_grad()
            (model(index)["loss"] + (critic(index) * model.body(model.x[index])).mean()).backward()
            second.step()
    model.save(steps=0)


def trainer(epochs=2, batch=2, accumulate=5, steps=-1, resume=None, peeks=False, plateau=False, **fate):
    import transformers

    model = Net(**fate)
    arguments = transformers.TrainingArguments(
        f"out-{MACHINE}",
        per_device_train_batch_size=batch,
        gradient_accumulation_steps=accumulate[int(MACHINE)] if isinstance(accumulate, tuple) else accumulate,
        num_train_epochs=epochs,
        max_steps=steps,
        warmup_steps=3,
        learning_rate=0.01,
        adam_epsilon=1e-5,
        max_grad_norm=0.3,
        save_steps=11,
        logging_steps=10,
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
        **(PLATEAU if plateau else {}),
    )
    data = [{"index": index} for index in range(SAMPLES)]
    length = len(DataLoader(data, batch, shuffle=True)) if peeks else None
    training = transformers.Trainer(model, arguments, train_dataset=data, eval_dataset=data[:8])
    training.train(resume)
    logged = [entry["loss"] for entry in training.state.log_history if "loss" in entry]
    model.save(steps=training.state.global_step, logged=logged, length=length)


def clipping_by_norms():
    """Its first start stops the launcher in step 12. It reads each norm after its step."""
    model, norms = Net(), []
    optimizer, _ = make_optimizer(model, 1)
    for index in DataLoader(range(SAMPLES), 6):
        model(index)["loss"].backward()
        norm = nn.utils.clip_grad_norm_(model.parameters(), min(norms[-2:], default=1.0))
        optimizer.step()
        optimizer.zero_grad()
        norms.append(norm.item())
        if len(norms) >= 12 and MACHINE != "alone" and not Path("resumed").exists():
            if len(norms) == 12 and MACHINE == "0":
                os.kill(int(os.environ["LAUNCHER"]), signal.SIGTERM)
            time.sleep(1)  # The run saves after one of the next steps.
    model.save(steps=len(norms), norms=norms)


def resuming_trainer(workers):
    """Its first start stops the launcher in step 6. Each step has a checkpoint. The ``workers`` are by machine."""
    import transformers

    class Stop(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == 6 and not Path("resumed").exists():
                if MACHINE == "0":
                    os.kill(int(os.environ["LAUNCHER"]), signal.SIGTERM)
                time.sleep(600)

    model = Net()
    arguments = transformers.TrainingArguments(
        f"out-{MACHINE}",
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        num_train_epochs=2,
        learning_rate=0.01,
        adam_epsilon=1e-5,
        save_steps=1,
        dataloader_num_workers=workers[int(MACHINE)] if workers else 0,
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
    )
    data = [{"index": index} for index in range(SAMPLES)]
    training = transformers.Trainer(model, arguments, train_dataset=data, callbacks=[Stop()])
    training.train(transformers.trainer_utils.get_last_checkpoint(f"out-{MACHINE}"))
    model.save(steps=training.state.global_step)


def accelerate(
    epochs=2, batch=2, accumulate=4, steps=None, counts_itself=False, penalty=0, workers=(), skips=0, **fate
):
    from accelerate import Accelerator

    accelerator, model = Accelerator(gradient_accumulation_steps=accumulate, cpu=True), Net(**fate)
    loader = DataLoader(range(SAMPLES), batch, shuffle=True, num_workers=workers[int(MACHINE)] if workers else 0)
    model, loader, optimizer, schedule = accelerator.prepare(model, loader, *make_optimizer(model, len(loader)))
    made = 0
    for epoch in range(epochs):
        batches = accelerator.skip_first_batches(loader, skips) if skips and not epoch else loader
        for number, index in enumerate(batches, 1):
            with accelerator.accumulate(model):
                accelerator.backward(model(index)["loss"])
                if penalty and made > 3:
                    accelerator.backward(penalty * model.body(model.x[index]).mean())
                if number % accumulate == 0 if counts_itself else accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 0.3)
                    optimizer.step()
                    schedule.step()
                    optimizer.zero_grad()
                    made += 1
            if made == steps:
                break
    accelerator.wait_for_everyone()
    model.save(steps=made)


def saves_inside_loop():
    from accelerate import Accelerator

    accelerator, model = Accelerator(cpu=True), Net()
    loader, (optimizer, _) = DataLoader(range(SAMPLES), 2, shuffle=True), make_optimizer(model, 1)
    model, loader, optimizer = accelerator.prepare(model, loader, optimizer)
    batches = iter(loader)
    for _ in range(7):
        accelerator.backward(model(next(batches))["loss"])
        optimizer.step()
        optimizer.zero_grad()
    model.save()
    accelerator.end_training()


def lightning(epochs=2, batch=2, accumulate=4, steps=-1, **fate):
    import lightning as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net(**fate)

        def training_step(self, index, _):
            return self.net(index) | {"index": index}

        def on_train_batch_end(self, outputs, index, _):
            assert torch.equal(outputs["index"], index)

        def validation_step(self, index, _):
            self.log("val_loss", self.net(index)["loss"])

        def configure_optimizers(self):
            optimizer, schedule = make_optimizer(self, self.trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    module = Module()
    training = pl.Trainer(
        max_epochs=epochs,
        max_steps=steps,
        accumulate_grad_batches=accumulate,
        gradient_clip_val=0.3,
        callbacks=[pl.pytorch.callbacks.ModelCheckpoint(f"out-{MACHINE}", monitor="val_loss")],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    training.fit(module, DataLoader(range(SAMPLES), batch, shuffle=True), DataLoader(range(20), 10))
    module.net.save(steps=training.global_step)


def saves_early():
    """Its last steps follow its only checkpoint, and the model is freed before the script ends."""
    net = Net()
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    for step, index in zip(range(1, 26), DataLoader(range(SAMPLES), 4), strict=False):
        optimizer.zero_grad()
        net(index)["loss"].backward()
        optimizer.step()
        if step == 20:
            Path(f"out-{MACHINE}").mkdir(exist_ok=True)
            torch.save(net.state_dict(), f"out-{MACHINE}/checkpoint.pt")


if __name__ == "__main__":
    MACHINE = sys.argv[2]
    if "FORKED" in os.environ and MACHINE != "alone":  # (a fork runs no sitecustomize)
        from stretto.hooks.install import install

        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        install()
    options = dict(option.split("=") for option in sys.argv[3:])
    globals()[sys.argv[1]](**{name: ast.literal_eval(value) for name, value in options.items()})
