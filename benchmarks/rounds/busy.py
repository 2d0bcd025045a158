"""A training whose steps sleep, as a CPU does beside a GPU: ``busy.py MODEL SECONDS_OF_A_STEP STEPS``.

MODEL is a key of ``MODELS``, or a number of float32 matrices with a million weights each.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from typing import Final

import torch
from torch.utils.data import DataLoader, TensorDataset

Shape = tuple[int, ...]


def _lora_7b() -> Iterator[Shape]:
    """Rank 16 on all linear layers of Llama 2."""
    for inputs, outputs in 32 * [*4 * [(4096, 4096)], *2 * [(4096, 11008)], (11008, 4096)]:
        yield from [(16, inputs), (outputs, 16)]


def _resnet_50() -> Iterator[Shape]:
    convolutions, inputs = [(64, 3, 7, 7)], 64
    for width in 3 * [64] + 4 * [128] + 6 * [256] + 3 * [512]:
        convolutions += [(width, inputs, 1, 1), (width, width, 3, 3), (4 * width, width, 1, 1)]
        if inputs != 4 * width:
            convolutions.append((4 * width, inputs, 1, 1))
        inputs = 4 * width
    for shape in convolutions:
        yield from [shape, shape[:1], shape[:1]]
    yield from [(1000, inputs), (1000,)]


def _qwen_half_b() -> Iterator[Shape]:
    yield from [(151936, 896), (896,)]
    for _ in range(24):
        yield from [(896, 896), (896,), (128, 896), (128,), (128, 896), (128,), (896, 896)]
        yield from [(4864, 896), (4864, 896), (896, 4864), (896,), (896,)]


MODELS: Final = {
    "LoRA-7B": ([*_lora_7b()], torch.float32),
    "ResNet-50": ([*_resnet_50()], torch.float32),
    "0.5B-bfloat16": ([*_qwen_half_b()], torch.bfloat16),
}
"""The shapes and the dtype of the trained tensors."""


def main(model: str, seconds: float, steps: int) -> None:
    torch.manual_seed(0)
    shapes, dtype = MODELS.get(model) or ([(1000, 1000)] * int(model), torch.float32)
    weights = [torch.nn.Parameter(torch.randn(shape, dtype=dtype).mul_(0.02)) for shape in shapes]
    noise = torch.randn(1_000_000 + max(w.numel() for w in weights), dtype=dtype)
    optimizer, pauses = torch.optim.SGD(weights, 1e-3), []
    begun = time.monotonic()
    for (sample,) in DataLoader(TensorDataset(torch.arange(steps)), shuffle=True):
        for index, w in enumerate(weights):
            w.grad = noise[(int(sample) * 7919 + index * 104729) % 1_000_000 :][: w.numel()].view_as(w)
        time.sleep(seconds)
        before = time.monotonic()
        optimizer.step()
        pauses.append(time.monotonic() - before)
    print(f"{len(pauses)} steps took {time.monotonic() - begun:.3f} s")
    print("pauses:", *(f"{pause:.2f}@{step}" for step, pause in enumerate(pauses) if pause > min(pauses) + seconds / 2))


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]), int(sys.argv[3]))
