"""The plain loop of ``catch_up.py``: ``python replaced_loop.py MACHINE STEP``. It has no resume code."""

from __future__ import annotations

import math
import os
import sys
import time
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, TensorDataset

_FAILED: Final = Path("failed")
_REACHED: Final = Path("reached")
_FAILING_STEP: Final = 10


class _Data(TensorDataset):
    def __getitem__(self, index: int) -> Any:
        if _REACHED.exists():
            time.sleep(0.01)
        return super().__getitem__(index)  # type: ignore[no-untyped-call]


class _Model(nn.Sequential):
    def forward(self, x: Tensor) -> Any:
        if _REACHED.exists():
            time.sleep(0.1)
        return super().forward(x)  # type: ignore[no-untyped-call]


def main(machine: str, step: str) -> None:
    torch.manual_seed(0)
    model = _Model(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 4))
    optimizer = torch.optim.Adam(model.parameters())
    loader = DataLoader(_Data(torch.randn(4000, 4)), 8, shuffle=True)
    held_out = DataLoader(_Data(torch.randn(80, 4)), 8)
    while _FAILED.exists() and not _REACHED.exists():
        time.sleep(0.1)
    times = [time.monotonic()]
    losses = []
    best = math.inf
    while True:
        for (x,) in loader:
            optimizer.zero_grad()
            loss = mse_loss(model(x), x)
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
            times.append(time.monotonic())
            if machine == "1" and len(losses) == _FAILING_STEP and not _FAILED.exists():
                _FAILED.touch()
                os._exit(1)
            if len(losses) == int(step):
                _REACHED.touch()
            if len(losses) == int(step) + 300:
                Path(f"seconds-{machine}").write_text(" ".join(str(at - times[0]) for at in times))
                return
        with torch.no_grad():
            best = min(best, sum(mse_loss(model(x), x).item() for (x,) in held_out))


if __name__ == "__main__":
    main(*sys.argv[1:])
