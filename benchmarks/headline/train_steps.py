"""A plain training loop that times the second half of its steps. ``step_times.py`` runs this script.

It plans a long training and stops early. With several ranks it uses DDP, on the same total batch.
"""

from __future__ import annotations

import argparse
import os
import time
from itertools import chain, islice, repeat
from pathlib import Path
from typing import Final

import torch
from torch import nn
from torch.optim.lr_scheduler import OneCycleLR
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.headline import train_paced, train_real
from benchmarks.headline.step_recipes import RECIPES

_RANK: Final = int(os.environ.get("RANK", "0"))
_RANKS: Final = int(os.environ.get("WORLD_SIZE", "1"))


def _distribute(model: nn.Module, hook: str, bucket_mb: int) -> nn.Module:
    """All ranks have the same seed, so the weights need no broadcast."""
    model = nn.parallel.DistributedDataParallel(
        model, bucket_cap_mb=bucket_mb, gradient_as_bucket_view=True, broadcast_buffers=False, init_sync=False
    )
    if hook != "exact":
        train_real.compress(model, hook)
    return model


def train(options: argparse.Namespace) -> list[float]:
    """Return when the loop began, and when each step ended."""
    recipe = RECIPES[options.recipe]
    torch.manual_seed(0)
    samples = TensorDataset(*(part[_RANK::_RANKS] for part in recipe.read_samples(options.data)))
    loader = DataLoader(samples, recipe.batch_size // _RANKS, shuffle=True, drop_last=True)
    model = recipe.make_model()
    optimizer = recipe.make_optimizer(model.parameters())
    planned = max(options.steps, train_paced.PLANNED_STEPS)
    scheduler = OneCycleLR(optimizer, optimizer.defaults["lr"], planned, pct_start=0.01, cycle_momentum=False)
    if _RANKS > 1:
        model = _distribute(model, options.hook, options.bucket_mb)
    moments = [time.perf_counter()]
    for x, y in islice(chain.from_iterable(repeat(loader)), options.steps):
        recipe.loss(model, x, y).backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        moments.append(time.perf_counter())
    return moments


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("recipe", choices=RECIPES)
    parser.add_argument("steps", type=int)
    parser.add_argument("--hook", choices=["exact", "float16", "PowerSGD"], default="exact")
    parser.add_argument("--bucket-mb", type=int, default=25)
    options = parser.parse_args()
    if RECIPES[options.recipe].pace:
        train_paced.keep_freed_memory()
    if _RANKS > 1:
        torch.distributed.init_process_group("gloo")
    timed = train(options)[options.steps // 2 :]
    print(f"{train_real.RESULT}{1000 * (timed[-1] - timed[0]) / (len(timed) - 1):.3f} ms per step", flush=True)
    if _RANKS > 1:
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
