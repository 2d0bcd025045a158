"""A training whose steps sleep, as a CPU does beside a GPU: ``busy.py MILLIONS_OF_WEIGHTS SECONDS_OF_A_STEP STEPS``."""

from __future__ import annotations

import sys
import time

import torch
from torch.utils.data import DataLoader, TensorDataset


def main(millions: int, seconds: float, steps: int) -> None:
    torch.manual_seed(0)
    weights = [torch.nn.Parameter(torch.randn(1000, 1000)) for _ in range(millions)]
    noise, optimizer, pauses = torch.randn(2_000_000), torch.optim.SGD(weights, 1e-3), []
    begun = time.monotonic()
    for (sample,) in DataLoader(TensorDataset(torch.arange(steps)), shuffle=True):
        for index, w in enumerate(weights):
            w.grad = noise[(int(sample) * 7919 + index * 104729) % 1_000_000 :][:1_000_000].view(1000, 1000)
        time.sleep(seconds)
        before = time.monotonic()
        optimizer.step()
        pauses.append(time.monotonic() - before)
    print(f"{len(pauses)} steps of {seconds + min(pauses):.4f} s took {time.monotonic() - begun:.2f} s")
    print("pauses:", *(f"{pause:.1f}@{step}" for step, pause in enumerate(pauses) if pause > min(pauses) + seconds / 2))


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3]))
