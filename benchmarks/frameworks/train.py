"""One agent of :mod:`benchmarks.frameworks.compare`: trains the CNN of fashion-mnist, and tests it at intervals.

The first agent reports its steps, seconds and test losses. The clock stops during the tests.
"""

from __future__ import annotations

import logging
import os
import shutil
import time
import warnings
from collections.abc import Callable
from contextlib import ExitStack, redirect_stdout
from functools import cache
from io import StringIO
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

import lightning
import msgspec
import psutil
import torch
import transformers
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, Dataset, TensorDataset

from benchmarks.frameworks.task import BATCH_SIZE, DDP, RATE, RUN, TEST_SAMPLES, TRAINER, Mark, Task
from stretto import workloads
from stretto.agent.agent import Agent
from stretto.experiments.benchmarks.processes import BenchmarkGroup
from stretto.integrations.lightning import StrettoStrategy
from stretto.integrations.transformers import Trainer
from stretto.workloads.base import Data


class Classifier(nn.Module):
    """The CNN with its loss, as Trainer expects it."""

    def __init__(self) -> None:
        super().__init__()
        self.net = workloads.get("fashion-mnist").model("cnn")

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        logits = self.net(x)
        return {"loss": F.cross_entropy(logits, labels), "logits": logits}


class Recorder:
    """Tests the model at intervals."""

    def __init__(self, model: nn.Module, test: tuple[Tensor, Tensor], every: int) -> None:
        self._model, self._test, self._every = model, test, every
        self._begin = 0.0
        self.marks: list[Mark] = []

    def before_step(self) -> None:
        """The first step is about to begin."""
        self._begin = self._begin or time.monotonic()

    def after_step(self, step: int) -> None:
        """This step has ended."""
        if step % self._every == 0:
            now = time.monotonic()
            self._model.eval()
            with torch.no_grad():
                loss = float(self._model(*self._test)["loss"])
            self._model.train()
            self.marks.append(Mark(step, now - self._begin, loss))
            self._begin += time.monotonic() - now


class Rows(Dataset[dict[str, Tensor]]):
    """Samples as Trainer expects them."""

    def __init__(self, data: TensorDataset) -> None:
        self._data = data

    def __len__(self) -> int:
        return len(self._data)

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        x, labels = self._data[index]
        return {"x": x, "labels": labels}


def train_with_trainer(
    task: Task, model: Classifier, data: TensorDataset, recorder: Recorder, agent: Agent | None
) -> None:
    """Trains with Hugging Face's Trainer."""

    class Callback(transformers.TrainerCallback):  # type: ignore[misc]
        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            recorder.before_step()

        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            recorder.after_step(state.global_step)

    folder = mkdtemp(prefix="stretto-frameworks-")
    arguments = transformers.TrainingArguments(
        folder,
        max_steps=task.steps,
        per_device_train_batch_size=BATCH_SIZE,
        learning_rate=RATE,
        lr_scheduler_type="constant",
        train_sampling_strategy="sequential",
        save_strategy="no",
        logging_strategy="no",
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
        ddp_backend="gloo" if agent is None else None,
        ddp_find_unused_parameters=False,
    )
    make: Callable[..., Any] = transformers.Trainer if agent is None else Trainer
    options = {} if agent is None else {"strategy": task.strategy, "agent": agent}
    make(model, arguments, train_dataset=Rows(data), callbacks=[Callback()], **options).train()
    shutil.rmtree(folder)


def train_with_lightning(
    task: Task, model: Classifier, data: TensorDataset, recorder: Recorder, agent: Agent | None
) -> None:
    """Trains with Lightning."""

    class Module(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: list[Tensor], index: int) -> Tensor:
            loss: Tensor = self.model(*batch)["loss"]
            return loss

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters(), RATE, weight_decay=0.0)

    class Callback(lightning.Callback):  # type: ignore[misc]
        def on_train_batch_start(self, *_: Any) -> None:
            recorder.before_step()

        def on_train_batch_end(self, trainer: lightning.Trainer, *_: Any) -> None:
            recorder.after_step(trainer.global_step)

    size = len(task.addresses)
    how: dict[str, Any] = {"strategy": "ddp", "num_nodes": size, "use_distributed_sampler": False}
    sampler: list[int] | None = None
    if agent is not None:
        how = {"strategy": StrettoStrategy(task.strategy, agent)}
    else:  # (the same part of each batch as for an agent: else sums are rounded in another way)
        parts = torch.arange(len(data)).unflatten(0, (-1, size, BATCH_SIZE))
        sampler = parts[:, int(os.environ["RANK"])].flatten().tolist()
    trainer = lightning.Trainer(
        max_steps=task.steps,
        accelerator="cpu",
        devices=1,
        logger=False,
        callbacks=[Callback()],
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **how,
    )
    trainer.fit(Module(), DataLoader(data, BATCH_SIZE, sampler=sampler))


@cache
def load_data(folder: str | None) -> Data:
    """Returns fashion-mnist. Processes that are forked later need not read it again."""
    return workloads.get("fashion-mnist").load(Path(folder) if folder else None)


def run_process(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    """Trains as one of the agents, and reports the measurements."""
    task = msgspec.convert(options, Task)
    warnings.filterwarnings("ignore")
    logging.disable(logging.WARNING)
    found = load_data(task.data)
    torch.manual_seed(0)
    model = Classifier()
    recorder = Recorder(model, (found.test[0][:TEST_SAMPLES], found.test[1][:TEST_SAMPLES]), task.every)
    train = train_with_trainer if task.framework == TRAINER else train_with_lightning
    with redirect_stdout(StringIO()), ExitStack() as stack:
        if task.strategy == DDP:
            os.environ |= _variables(task, group)
            agent = None
        else:
            agent = stack.enter_context(group.agent(RUN, task.link))
            agent.launched_size = group.size
        train(task, model, TensorDataset(*found.train), recorder, agent)
    group.report(recorder.marks)


def _variables(task: Task, group: BenchmarkGroup) -> dict[str, str]:
    """Returns the environment variables of a process for DDP, as ``torchrun`` sets them."""
    interface = next(
        name
        for name, addresses in psutil.net_if_addrs().items()
        if any(one.address == task.addresses[group.rank] for one in addresses)
    )
    ranks = {"RANK": group.rank, "NODE_RANK": group.rank, "LOCAL_RANK": 0, "WORLD_SIZE": group.size}
    names = {"MASTER_ADDR": task.addresses[0], "GLOO_SOCKET_IFNAME": interface}
    others = {"MASTER_PORT": task.port, "OMP_NUM_THREADS": 1}  # (Accelerate would take all cores)
    return {name: str(value) for name, value in (ranks | names | others).items()}
