"""Trainings that overfit, evaluate and keep their best model: ``python history_scripts.py LOOP MACHINE NAME=VALUE``.

An argument that is a tuple has a value for each machine. The script alone takes the first one.
"""

import ast
import os
import signal
import sys
import time
from pathlib import Path
from unittest.mock import MagicMock

import torch
from joined_scripts import fork_ranks, join_ranks
from torch import nn
from torch.utils.data import DataLoader


def once(name):
    return not Path(name).exists() and Path(name).touch() is None


def note(name, value):
    with open(f"{name}-{MACHINE}", "a") as file:
        print(value, file=file)


class Net(nn.Module):
    """``bias`` is added to its evaluations with each step. ``full_at``: the step from which batches of 4 do not fit."""

    def __init__(self, bias=0.0, dies_at=None, full_at=None, ends_at=None):
        super().__init__()
        torch.manual_seed(0)
        self.x = torch.randn(280, 16)
        self.y = self.x @ torch.randn(16, 4) / 4 + 0.7 * torch.randn(280, 4)
        self.body = nn.Sequential(nn.Linear(16, 64), nn.GELU(), nn.Linear(64, 4))
        self.ends_at = ends_at
        self.pause = 0.04
        self.bias, self.dies_at, self.full_at, self.steps = bias, dies_at, full_at, []

    def forward(self, index):
        loss = (self.body(self.x[index]) - self.y[index]).square().mean()
        if not self.training:
            return {"loss": loss + self.bias * self.step()}
        if self.full_at is not None and self.step() >= self.full_at and len(index) >= 4:
            raise RuntimeError("CUDA out of memory.")
        self._meet_fate()
        return {"loss": loss}

    def _meet_fate(self):
        """A script dies only while all others train. They slow down until it has computed three steps in a row."""
        if self.step() == self.ends_at:
            os._exit(1)
        self.steps = sorted({*self.steps, self.step()})
        if self.step() - 2 in self.steps:
            Path(f"away-{MACHINE}").unlink(missing_ok=True)
        if any(Path().glob("away-*")):
            time.sleep(self.pause)
            self.pause = min(0.5, 1.01 * self.pause)  # A busy machine needs longer to start a script.
        elif self.dies_at and self.step() >= self.dies_at and MACHINE != "alone" and once(f"died-{MACHINE}"):
            Path(f"away-{MACHINE}").touch()
            os._exit(1)

    def save(self, **values):
        files = sorted(path.name for path in Path(f"out-{MACHINE}").glob("checkpoint*"))
        torch.save({"weights": self.body.state_dict(), "files": files, **values}, f"{MACHINE}.pt")


def trainer(patience=99, steps=40, stops_at=None, saves_at=None, notice_at=None, resumes=False, ranks=1, **more):
    import transformers

    class Tracker(transformers.TrainerCallback):
        __module__ = "transformers.integrations.imitated"

        def on_log(self, args, state, control, logs, **_):
            if "eval_loss" in logs and state.is_world_process_zero:
                note("tracked", state.global_step)

    class Wishes(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == notice_at and MACHINE != "alone" and once("noticed"):
                if notice == "error":
                    raise OSError("the disk is full")
                signal.raise_signal(signal.Signals[notice])
            control.should_epoch_stop |= state.global_step % epoch_steps == 0
            control.should_training_stop |= state.global_step == stops_at or bool(notices)
            control.should_save |= state.global_step == saves_at or bool(notices)

    def upload(**_):
        if dies_in_upload:
            os._exit(1)
        note("uploaded", training.state.global_step)

    rank = fork_ranks(ranks) if ranks > 1 else 0
    if ranks > 1:
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(ranks), LOCAL_WORLD_SIZE=str(ranks))
    dies_in_upload, notices = more.pop("dies_in_upload", False), []
    notice = more.pop("notice", "SIGTERM")
    fails_at_end = more.pop("fails_at_end", False)
    epoch_steps = more.pop("epoch_steps", 10**6)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: notices.append(True))
    model = Net(**more)
    arguments = transformers.TrainingArguments(
        f"out-{MACHINE}",
        per_device_train_batch_size=4,
        per_device_eval_batch_size=200,
        gradient_accumulation_steps=2,
        auto_find_batch_size=ranks == 1,
        max_steps=steps,
        learning_rate=0.02,
        data_seed=0,
        adam_epsilon=1e-5,
        eval_strategy="steps",
        eval_steps=4,
        save_steps=4,
        logging_steps=6,
        save_total_limit=None if saves_at else 3,
        load_best_model_at_end=True,
        label_names=["index"],
        hub_model_id="me/model",
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
    )
    data = [{"index": index} for index in range(280)]
    callbacks = [transformers.EarlyStoppingCallback(patience), Tracker(), Wishes()]
    training = transformers.Trainer(model, arguments, None, data[:80], data[80:], callbacks=callbacks)
    model.step = lambda: training.state.global_step
    try:
        training.train(resumes and transformers.trainer_utils.get_last_checkpoint(arguments.output_dir))
    except OSError:
        if notice != "error":
            raise
        return None
    if fails_at_end:
        os._exit(1)
    hub = MagicMock(upload_folder=upload)
    vars(transformers.trainer).update(hf_api=lambda: hub, upload_folder=upload, create_repo=hub.create_repo)
    training.create_model_card = MagicMock()
    training.push_to_hub()
    logs = training.state.log_history
    if not rank:
        model.save(
            steps=training.state.global_step,
            batch=training.state.train_batch_size,
            best=Path(training.state.best_model_checkpoint).name,
            evaluations={entry["step"]: entry["eval_loss"] for entry in logs if "eval_loss" in entry},
            losses={entry["step"]: entry["loss"] for entry in logs if "loss" in entry},
        )
    return join_ranks() if ranks > 1 else None


def lightning(
    patience=99,
    steps=40,
    stops_at=None,
    notice_at=None,
    resumes=False,
    has_versions=False,
    saves_on_notice=False,
    **more,
):
    import lightning.pytorch as pl
    from lightning.fabric.plugins.environments import LightningEnvironment

    class Tracker(pl.loggers.Logger):
        name, version = "tracker", 0

        def log_hyperparams(self, params):
            pass

        def log_metrics(self, metrics, step):
            note("tracked", training.global_step)

    class Module(pl.LightningModule):
        def training_step(self, index):
            self.log("number", float(self.current_epoch), on_step=False, on_epoch=True)
            return model(index)

        def on_train_epoch_end(self):
            if not resumes:  # (then the first epoch may have no batch)
                note("epochs", round(training.callback_metrics["number"].item()))

        def validation_step(self, index):
            self.log("loss", model(index)["loss"])

        def on_train_batch_end(self, *_):
            if self.global_step == notice_at and MACHINE != "alone" and once("noticed"):
                signal.raise_signal(signal.SIGTERM)
            training.should_stop |= self.global_step == stops_at

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.02, eps=1e-5)

    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    module = Module()
    module.model = model = Net(**more)
    folder = f"out-{MACHINE}"
    saver = pl.callbacks.ModelCheckpoint(
        None if has_versions else folder, "checkpoint-{step}", monitor="loss", save_top_k=2
    )
    rescuers = [pl.callbacks.OnExceptionCheckpoint(folder, "checkpoint-notice")] * saves_on_notice
    training = pl.Trainer(
        accelerator="cpu",
        max_steps=steps,
        accumulate_grad_batches=2,
        val_check_interval=10,
        callbacks=[saver, pl.callbacks.EarlyStopping("loss", patience=patience), *rescuers],
        logger=pl.loggers.CSVLogger(folder) if has_versions else Tracker(),
        plugins=[LightningEnvironment()],
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    model.step = lambda: training.global_step
    latest = max(Path(folder).glob("*.ckpt"), key=os.path.getmtime, default=None) if resumes else None
    training.fit(module, DataLoader(range(80), 4), DataLoader(range(80, 280), 200), ckpt_path=latest)
    module.load_state_dict(torch.load(saver.best_model_path)["state_dict"])
    evaluations = {Path(path).name: float(loss) for path, loss in saver.best_k_models.items()}
    model.save(steps=training.global_step, best=Path(saver.best_model_path).name, evaluations=evaluations)


def twice(framework, ends_at=None, steps=20, **more):
    """Two trainings in folders of their own, of which the second may end early."""
    for name, arguments in (("first", {"steps": 20}), ("second", {"steps": steps, "ends_at": ends_at})):
        os.makedirs(name, exist_ok=True)
        os.chdir(name)
        globals()[framework](**arguments, **more)
        os.chdir("..")


def search(**more):
    import optuna
    import transformers

    def make_model():
        model = Net(**more)
        model.step = lambda: training.state.global_step + 60 * (len(trials) - 1)
        return model

    def suggest(trial):
        trials.append(trial)
        return {"learning_rate": trial.suggest_float("learning_rate", 1e-3, 1e-2)}

    trials, data = [], [{"index": index} for index in range(280)]
    arguments = transformers.TrainingArguments(
        f"out-{MACHINE}", gradient_accumulation_steps=2, max_steps=60, label_names=["index"], report_to=[], use_cpu=True
    )
    training = transformers.Trainer(None, arguments, None, data[:80], data[80:], model_init=make_model)
    training.hyperparameter_search(suggest, n_trials=3, backend="optuna", sampler=optuna.samplers.RandomSampler())
    torch.save([(trial.params, trial.value) for trial in trials[0].study.trials], f"{MACHINE}.pt")


if __name__ == "__main__":
    MACHINE = sys.argv[2]
    if "FORKED" in os.environ and MACHINE != "alone":
        from stretto.hooks.install import install

        install()
    given = {name: ast.literal_eval(text) for name, _, text in (word.partition("=") for word in sys.argv[3:])}
    index = 0 if MACHINE == "alone" else int(MACHINE)
    globals()[sys.argv[1]](**{name: x[index] if isinstance(x, tuple) else x for name, x in given.items()})
