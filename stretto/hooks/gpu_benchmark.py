"""``python -c SOURCE N`` prints the FLOPS of the first N GPUs. It runs in the script's Python, which can use them."""

from __future__ import annotations

import sys
import time

import torch

_SIZE = 4096
_SECONDS = 0.3


def measure_flops(x: torch.Tensor) -> float:
    """Return the FLOPS of products of this square matrix."""
    (x @ x)[0, 0].item()
    begun = time.monotonic()
    products = 0
    while (seconds := time.monotonic() - begun) < _SECONDS:
        (x @ x)[0, 0].item()
        products += 1
    return 2 * len(x) ** 3 * products / seconds


if __name__ == "__main__":
    _matrices = (torch.randn(_SIZE, _SIZE, dtype=torch.float16, device=index) for index in range(int(sys.argv[1])))
    _slowest = min(map(measure_flops, _matrices))  # (ranks wait for the slowest GPU)
    sys.stdout.write(f"\nFLOPS {int(sys.argv[1]) * _slowest:.0f}\n")
