"""The script of ``catch_up.py``: ``python replaced.py MACHINE STEP``. Files tell the two copies how far it is."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset
from transformers import Trainer, TrainerCallback, TrainerState, TrainingArguments

_LEAD: Final = 20
"""The run begins so many steps before the replacement, with a made-up checkpoint."""
_FAILED: Final = Path("failed")
_REACHED: Final = Path("reached")
_HELPED: Final = Path("helped")


class _Data(Dataset[Any]):
    def __len__(self) -> int:
        return 40_000

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        if _REACHED.exists():
            time.sleep(0.1)
        return {"x": torch.full((4,), index / len(self))}


class _Model(nn.Linear):
    def forward(self, x: Tensor) -> Any:
        return {"loss": (super().forward(x) - x).square().mean()}


class _Watch(TrainerCallback):  # type: ignore[misc]
    def __init__(self, is_victim: bool, step: int) -> None:
        self._is_victim = is_victim
        self._step = step
        self._steps = 0
        self._begun = time.monotonic()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: object) -> None:
        self._steps = state.global_step
        if self._is_victim and self._steps == self._step - _LEAD // 2 and not _FAILED.exists():
            _FAILED.touch()
            os._exit(1)
        if self._steps == self._step:
            _REACHED.touch()
        control.should_training_stop |= self._steps > self._step and _HELPED.exists()

    def on_forward(self, *_: object) -> None:
        if self._is_victim and self._steps >= self._step and not _HELPED.exists():
            _HELPED.write_text(str(time.monotonic() - self._begun))


def main(machine: str, step: str) -> None:
    torch.manual_seed(0)
    arguments = TrainingArguments(
        f"out-{machine}",
        per_device_train_batch_size=2,
        gradient_accumulation_steps=4,
        max_steps=int(step) + 300,
        lr_scheduler_type="constant",
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
    )
    trainer = Trainer(_Model(4, 4), arguments, train_dataset=_Data())
    checkpoint = None if _FAILED.exists() else f"start-{machine}"
    if checkpoint:
        trainer.save_model(checkpoint)
        TrainerState(global_step=int(step) - _LEAD, train_batch_size=2).save_to_json(f"{checkpoint}/trainer_state.json")
    while _FAILED.exists() and not _REACHED.exists():
        time.sleep(0.1)
    trainer.add_callback(watch := _Watch(machine == "1", int(step)))
    trainer.model.register_forward_hook(watch.on_forward)
    trainer.train(checkpoint)


if __name__ == "__main__":
    main(*sys.argv[1:])
