"""What each host runs: a ``Trainer`` that notes its times, and whose batches may sleep in place of a GPU's work.

Under DDP and torchft, each host accumulates its part of the batches, so the total batch is that of one machine.
"""

from __future__ import annotations

import sys
import time
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import msgspec
import torch
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from transformers import Trainer, TrainerCallback, TrainingArguments

from benchmarks.headline import ballast, further_work, train_plain
from benchmarks.headline.settings import DDP, FAST, PLAIN, TORCHFT, Setting
from examples import finetune_lora

_DDP_SECONDS: Final = 30
"""By default, the ranks would wait half an hour for a lost machine before they fail. ``ddp_timeout`` had no effect."""


class _Watch(TrainerCallback):  # type: ignore[misc]
    """A batch sleeps at the end of its backward pass, until it takes as long as the setting says."""

    def __init__(self, trainer: Trainer, setting: Setting, folder: Path) -> None:
        self._trainer, self._setting, self._notes = trainer, setting, (folder / "steps").open("a", buffering=1)
        self._begun = 0.0
        trained = [p for p in trainer.model.parameters() if p.requires_grad]
        trainer.model.register_forward_pre_hook(self._begin_batch)
        torch.autograd.graph.register_multi_grad_hook(trained, self._end_batch)

    def _begin_batch(self, *_: object) -> None:
        self._begun = time.monotonic()

    def _end_batch(self, _: object) -> None:
        time.sleep(max(0.0, self._begun + self._setting.task.batch_seconds - time.monotonic()))

    def on_train_begin(self, *_: object, **__: object) -> None:
        if self._setting.system == DDP and self._setting.link != FAST:
            self._trainer.model_wrapped.register_comm_hook(None, fp16_compress_hook)

    def on_step_begin(self, *_: object, **__: object) -> None:
        print(time.time(), file=self._notes)


def _make_trainer(setting: Setting, data: Path, folder: Path) -> Trainer:
    task = setting.task
    if task.work:
        return further_work.make_trainer(task, folder)
    recipe: dict[str, Any] = dict(ballast.RECIPE if task.millions else finetune_lora.RECIPE, max_steps=task.steps)
    if setting.system in (DDP, TORCHFT):
        recipe["gradient_accumulation_steps"] //= setting.machines
    if setting.system == DDP:
        torch.distributed.init_process_group("gloo", timeout=timedelta(seconds=_DDP_SECONDS))
        recipe |= {"ddp_backend": "gloo", "ddp_find_unused_parameters": False}
    arguments = TrainingArguments(str(folder), disable_tqdm=True, **recipe)
    if task.millions:
        return ballast.make_trainer(task.millions, arguments)
    trainer = finetune_lora.make_trainer(data / "banking77", arguments)
    frozen = [name for name, p in trainer.model.named_parameters() if not p.requires_grad]
    trainer.model._ddp_params_and_buffers_to_ignore = frozen  # (DDP would first send them all)
    return trainer


def main(setting: Setting, data: Path, folder: Path) -> None:
    folder.mkdir(exist_ok=True)
    if setting.task.work == PLAIN:
        train_plain.train(setting, folder)
        return
    trainer, host = _make_trainer(setting, data, folder), int(folder.name)
    trainer.add_callback(_Watch(trainer, setting, folder))
    if setting.system == TORCHFT:
        from benchmarks.headline.train_torchft import with_diloco  # noqa: PLC0415
    with with_diloco(trainer, host, setting) if setting.system == TORCHFT else nullcontext():
        trainer.train()
    torch.save([p.detach() for p in trainer.model.parameters() if p.requires_grad], folder / "model.pt")
    if not host or setting.system == DDP:
        (folder / "loss").write_text(str(trainer.evaluate()["eval_loss"]))


if __name__ == "__main__":
    main(msgspec.json.decode(sys.argv[1], type=Setting), Path(sys.argv[2]), Path(sys.argv[3]))
