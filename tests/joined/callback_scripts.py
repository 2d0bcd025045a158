"""Trainings whose own code follows their evaluations: ``python callback_scripts.py LOOP MACHINE NAME=VALUE``.

They overfit, so their best model is an early one. An argument that is a tuple has a value for each machine.
"""

import ast
import copy
import math
import os
import sys
from pathlib import Path

import history_scripts
import torch
from history_scripts import Net
from torch.utils.data import DataLoader


class Keeper:
    """Keeps the best model in the framework's ``folder``, ``outside`` it, or in ``memory``, and lowers the rate."""

    def __init__(self, model, place):
        self.model, self.place = model, place
        self.best, self.kept = math.inf, None
        self.losses = []
        self.steps = 0

    def judge(self, loss, optimizer, folder):
        self.losses.append(float(loss))
        if loss >= self.best:
            for group in optimizer.param_groups:
                group["lr"] *= 0.9
            return
        self.best = loss
        if self.place == "memory":
            self.kept = copy.deepcopy(self.model.body)
        elif self.place == "outside":
            torch.save(self.model.body.state_dict(), f"best-{MACHINE}.pt")
        else:
            if self.kept:
                os.remove(self.kept)
            self.kept = f"{folder}/best-{len(self.losses)}.pt"
            os.makedirs(folder, exist_ok=True)
            torch.save(self.model.body.state_dict(), self.kept)

    def finish(self, optimizer):
        values = {"losses": self.losses, "steps": self.steps, "rate": optimizer.param_groups[0]["lr"]}
        if self.place == "folder":
            assert f"out-{MACHINE}" in Path(self.kept).parts
            values["best"] = torch.load(self.kept)
        elif self.place == "memory":
            values["best"] = self.kept.state_dict()
        self.model.save(**values)


def trainer(steps=40, place="folder", schedule="greedy", evaluates="steps", resumes=False, epochs=0, saves=4, **fate):
    """It counts its steps, unless it trains for a number of ``epochs``."""
    import transformers

    class Tracker(transformers.TrainerCallback):
        __module__ = "transformers.integrations.imitated"
        writer = None

        def on_train_begin(self, args, state, control, **_):
            Tracker.writer = []

    class KeepBest(transformers.TrainerCallback):
        def __init__(self):
            self.keeper = keeper

        def on_step_end(self, args, state, control, **_):
            self.keeper.steps += not epochs

        def on_log(self, args, state, control, logs, **_):
            if state.is_world_process_zero:
                Tracker.writer.append(logs)

        def on_evaluate(self, args, state, control, metrics, optimizer, **_):
            if state.is_world_process_zero:
                self.keeper.judge(metrics["eval_loss"], optimizer, args.output_dir)

    model = Net(**fate)
    keeper = Keeper(model, place)
    arguments = transformers.TrainingArguments(
        f"out-{MACHINE}",
        per_device_train_batch_size=4,
        per_device_eval_batch_size=200,
        gradient_accumulation_steps=2,
        max_steps=-1 if epochs else steps,
        num_train_epochs=epochs,
        learning_rate=0.02,
        lr_scheduler_type=schedule,
        lr_scheduler_kwargs={"patience": 1, "min_lr": 1e-5, "smooth": True, "window_size": 2}
        if schedule == "greedy"
        else {},
        metric_for_best_model="loss",
        data_seed=0,
        adam_epsilon=1e-5,
        eval_strategy=evaluates,
        eval_steps=4,
        save_strategy="steps" if resumes else "no",
        save_steps=saves,
        label_names=["index"],
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
    )
    data = [{"index": index} for index in range(280)]
    training = transformers.Trainer(model, arguments, None, data[:80], data[80:], callbacks=[Tracker(), KeepBest()])
    model.step = lambda: training.state.global_step
    training.train(resumes and transformers.trainer_utils.get_last_checkpoint(arguments.output_dir))
    keeper.finish(training.optimizer)


def lightning(steps=40, place="folder", epochs=None, **fate):
    import lightning.pytorch as pl
    from lightning.fabric.plugins.environments import LightningEnvironment

    class KeepBest(pl.Callback):
        def __init__(self):
            self.keeper = keeper

        def on_validation_end(self, trainer, _):
            if trainer.is_global_zero and not trainer.sanity_checking:
                self.keeper.judge(trainer.callback_metrics["loss"], trainer.optimizers[0], trainer.log_dir)

    class Module(pl.LightningModule):
        validations = 0

        def training_step(self, index):
            outputs = model(index)
            self.log("training_loss", outputs["loss"])
            return outputs

        def validation_step(self, index):
            self.validations += 1
            self.log("loss", model(index)["loss"])

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters(), 0.02, eps=1e-5)
            scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.995)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    module = Module()
    module.model = model = Net(**fate)
    keeper = Keeper(model, place)
    training = pl.Trainer(
        accelerator="cpu",
        max_steps=-1 if epochs else steps,
        max_epochs=epochs,
        accumulate_grad_batches=2,
        val_check_interval=10,
        log_every_n_steps=5,
        callbacks=[KeepBest()],
        logger=pl.loggers.CSVLogger(f"out-{MACHINE}"),
        plugins=[LightningEnvironment()],
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    model.step = lambda: training.global_step
    training.fit(module, DataLoader(range(80), 4), DataLoader(range(80, 280), 200))
    keeper.steps = module.validations
    keeper.finish(training.optimizers[0])


def plain(steps=40, by_hand=False, accelerates=False, epochs=0, **fate):
    model = Net(**fate)
    optimizer = torch.optim.Adam(model.parameters(), 0.02, eps=1e-5)
    plateau = None if by_hand else torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.8, patience=1)
    loader = DataLoader(range(80), 8)
    if accelerates:
        import accelerate

        optimizer, loader, plateau = accelerate.Accelerator(cpu=True).prepare(optimizer, loader, plateau)
    step = 0
    model.step = lambda: step
    for _ in range(epochs or math.ceil(steps / len(loader))):
        for index in loader:
            optimizer.zero_grad()
            model.train()(index)["loss"].backward()
            optimizer.step()
            step += 1
        with torch.no_grad():
            loss = float(model.eval()(torch.arange(80, 280))["loss"])
        if by_hand:
            optimizer.param_groups[0]["lr"] = 0.01 * loss
        else:
            plateau.step(loss)
    model.save(rate=optimizer.param_groups[0]["lr"], losses=[] if by_hand or accelerates else [plateau.best])


if __name__ == "__main__":
    MACHINE = history_scripts.MACHINE = sys.argv[2]
    if "FORKED" in os.environ and MACHINE != "alone":
        from stretto.hooks.install import install

        install()
    given = {name: ast.literal_eval(text) for name, _, text in (word.partition("=") for word in sys.argv[3:])}
    index = 0 if MACHINE == "alone" else int(MACHINE)
    globals()[sys.argv[1]](**{name: x[index] if isinstance(x, tuple) else x for name, x in given.items()})
