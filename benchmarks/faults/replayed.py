"""The script of ``replay.py``: ``python replayed.py KIND STEPS MARK``. Its first start dies after the last step."""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

_UNTIMED: Final = 20
"""So many steps are left out at either end, since a replay computes a few of them."""
_BATCH_SIZE: Final = 8
_times: list[float] = []


class _Model(nn.Module):
    def __init__(self, layers: int) -> None:
        super().__init__()
        self.body = nn.Sequential(*(nn.Linear(4, 4) for _ in range(layers)))
        self.calls = 0

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        self.calls += 1
        return {"loss": (self.body(x) - x).square().mean()}


def _pad(samples: Sequence[Tensor]) -> dict[str, Tensor]:
    return {"x": nn.utils.rnn.pad_sequence(list(samples), batch_first=True)}


def _train_plainly(model: _Model, loader: DataLoader[Any]) -> None:
    optimizer = torch.optim.Adam(model.parameters())
    losses = []
    for batch in loader:
        optimizer.zero_grad()
        loss = model(**batch)["loss"]
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
        _times.append(time.monotonic())


def _train_with_trainer(model: _Model, loader: DataLoader[Any]) -> None:
    from transformers import Trainer, TrainingArguments  # noqa: PLC0415

    options: dict[str, Any] = {"save_strategy": "no", "use_cpu": True, "disable_tqdm": True, "num_train_epochs": 1}
    trainer = Trainer(model, TrainingArguments(**options, remove_unused_columns=False), _pad, loader.dataset)
    _times.append(time.monotonic())
    trainer.train()
    _times.append(time.monotonic())


def _train_with_lightning(model: _Model, loader: DataLoader[Any]) -> None:
    import lightning  # noqa: PLC0415

    class Task(lightning.LightningModule):  # type: ignore[misc]
        def training_step(self, batch: dict[str, Tensor]) -> Any:
            return self.get_submodule("model")(**batch)["loss"]

        def configure_optimizers(self) -> Any:
            return torch.optim.Adam(self.parameters())

    task = Task()
    task.add_module("model", model)
    trainer = lightning.Trainer(max_epochs=1, logger=False, enable_checkpointing=False, enable_progress_bar=False)
    _times.append(time.monotonic())
    trainer.fit(task, loader)
    _times.append(time.monotonic())


def main(kind: str, count: str, mark: str) -> None:
    torch.manual_seed(0)
    steps = int(count)
    samples: Any = [torch.randn(1 + index % 7, 4) for index in range(steps * _BATCH_SIZE)]
    model = _Model(80 if kind == "deep" else 3)
    train = {"trainer": _train_with_trainer, "lightning": _train_with_lightning}.get(kind, _train_plainly)
    train(model, DataLoader(samples, _BATCH_SIZE, shuffle=True, collate_fn=_pad))
    model.state_dict()
    if not os.path.exists(mark):
        os.mkfifo(mark)  # (a restart would hide a file)
        os.kill(os.getpid(), signal.SIGKILL)
    if len(_times) == steps:
        print("seconds", (_times[-_UNTIMED] - _times[_UNTIMED]) / (steps - 2 * _UNTIMED))
    else:
        print("seconds", (_times[-1] - _times[0]) / steps)


if __name__ == "__main__":
    main(*sys.argv[1:])
