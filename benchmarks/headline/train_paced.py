"""A training with the size and the pace of a real one on a GPU. Sleep stands in for the GPU.

    python train_paced.py RECIPE STEPS [float16]

It plans a long training, stops after STEPS, and prints the pace of their second half. It imports nothing of Stretto.
With several ranks it uses DDP, which sends float16 if the last argument says so.
"""

from __future__ import annotations

import ctypes
import os
import sys
import time
from itertools import chain, repeat
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy
import torch
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.utils.data import DataLoader, Dataset

WIDTH: Final = 64
PLANNED_STEPS: Final = 2000
_TIMED_MILLISECONDS: Final = 28_000
_DISTINCT_SAMPLES: Final = 4096
_RANKS: Final = int(os.environ.get("WORLD_SIZE", "1"))
SLOWDOWN: Final = "PACE_SLOWDOWN"
"""The variable with a factor on all times."""
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3


class Recipe(NamedTuple):
    """A training. ``milliseconds``: what a GPU takes for a quarter, a half and the whole of a batch."""

    title: str
    weights: int
    tensors: int
    batch: int
    milliseconds: tuple[float, float, float]
    accumulation: int = 1
    has_trainer: bool = False


RECIPES: Final = {
    "small": Recipe("A toy of 0.1 M weights", 100_000, 8, 128, (5, 10, 20)),
    "resnet18": Recipe("ResNet-18 on a T4", 11_200_000, 62, 128, (43, 60, 103)),
    "resnet50": Recipe("ResNet-50 on an RTX 3090", 25_600_000, 161, 128, (48, 90, 167)),
    "yolo": Recipe("YOLO nano on an RTX 4090, accumulates 4", 2_600_000, 184, 16, (22, 44, 88), accumulation=4),
    "bert": Recipe("BERT-base on an A40", 109_000_000, 199, 32, (85, 167, 329)),
    "gpt": Recipe("GPT of 64 M on an RTX 3090, accumulates 8", 64_000_000, 90, 32, (28, 55, 110), accumulation=8),
    "lora": Recipe("LoRA `Trainer` of 1 B on an RTX 4090, accumulates 2", 11_300_000, 224, 2, (175, 175, 350), 2, True),
}


class Model(nn.Module):
    """A model that uses one column of each tensor. A third of its time goes to the forward pass."""

    def __init__(self, recipe: Recipe) -> None:
        super().__init__()
        self.recipe = recipe
        columns = recipe.weights // recipe.tensors // WIDTH
        self.tensors = nn.ParameterList(torch.randn(WIDTH, columns) / 8 for _ in range(recipe.tensors))

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        begun = time.perf_counter()
        seconds = float(numpy.interp(len(x) / self.recipe.batch, [0.25, 0.5, 1], self.recipe.milliseconds)) / 1000
        seconds *= int(os.environ.get(SLOWDOWN, "1"))
        reached: list[float] = []

        def pace_backward(_: Tensor) -> None:
            reached.append(time.perf_counter())
            _sleep_until(reached[0] + 2 / 3 * seconds * len(reached) / len(self.tensors))

        for weight in self.tensors:
            x = x + weight[:, 0]
            if x.requires_grad:
                x.register_hook(pace_backward)
        _sleep_until(begun + seconds / 3)
        return {"loss": nn.functional.cross_entropy(x, labels)}


class LightOptimizer(torch.optim.Optimizer):
    """SGD on a few weights, since a GPU would keep the update off the cores."""

    def step(self, closure: Any = None) -> Any:
        [group] = self.param_groups
        with torch.no_grad():
            for weight in group["params"][::16]:
                if weight.grad is not None:
                    weight[:, 0] -= group["lr"] * weight.grad[:, 0]


def _sleep_until(moment: float) -> None:
    time.sleep(max(moment - time.perf_counter(), 0))


class Samples(Dataset[dict[str, Tensor]]):
    """The samples of one epoch."""

    def __init__(self, recipe: Recipe) -> None:
        self._count = PLANNED_STEPS * recipe.accumulation * recipe.batch
        self._samples = [{"x": x, "labels": x.argmax()} for x in torch.randn(_DISTINCT_SAMPLES, WIDTH)]

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        return self._samples[index % _DISTINCT_SAMPLES]


class Stopwatch:
    """Times the second half of the steps, or their last half minute, until the script could save its model."""

    def __init__(self, steps: int, recipe: Recipe) -> None:
        self._left = steps
        self._timed = min(steps // 2, round(_TIMED_MILLISECONDS / recipe.milliseconds[-1] / recipe.accumulation))
        self._begun = self._read_clocks()
        self._ends: list[float] = []

    @staticmethod
    def _read_clocks() -> numpy.ndarray:
        """Return the time, and how long the mean core has been idle, in seconds."""
        idle = float(Path("/proc/uptime").read_text().split()[1])
        return numpy.array([time.perf_counter(), idle / (os.cpu_count() or 1)])

    def count_step(self) -> bool:
        """Return whether that was the last one."""
        self._left -= 1
        self._ends.append(time.perf_counter())
        if self._left == self._timed:
            self._begun = self._read_clocks()
        return not self._left

    def report(self, model: nn.Module) -> None:
        model.state_dict()  # (if shared steps were local, this waits for an exchange)
        seconds, idle = self._read_clocks() - self._begun
        loop = time.perf_counter() - self._ends[1]
        print(
            f"{1000 * seconds / self._timed:.1f} ms per step, {idle / seconds:.3f} idle, {loop:.2f} s after two steps"
        )


def _run_loop(model: Any, optimizer: LightOptimizer, stopwatch: Stopwatch, *, sends_float16: bool) -> None:
    recipe = model.recipe
    if _RANKS > 1:
        torch.distributed.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True, init_sync=False)
        if sends_float16:
            model.register_comm_hook(None, fp16_compress_hook)
    size = recipe.batch if recipe.accumulation > 1 else recipe.batch // _RANKS
    batches = max(1, recipe.accumulation // _RANKS)
    total = 0.0
    loader = DataLoader(Samples(recipe), size, shuffle=True)
    for number, batch in enumerate(chain.from_iterable(repeat(loader)), 1):
        if _RANKS > 1:
            model.require_backward_grad_sync = number % batches == 0
        loss = model(**batch)["loss"] / batches
        loss.backward()
        total += loss.item()
        if number % batches == 0:
            optimizer.step()
            optimizer.zero_grad()
            if stopwatch.count_step():
                break


def _run_trainer(model: Model, optimizer: LightOptimizer, stopwatch: Stopwatch, *, sends_float16: bool) -> None:
    from transformers import Trainer, TrainerCallback, TrainingArguments  # noqa: PLC0415  (slow to import)

    class Timing(TrainerCallback):  # type: ignore[misc]
        def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if sends_float16:
                trainer.model_wrapped.register_comm_hook(None, fp16_compress_hook)

        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            control.should_training_stop = stopwatch.count_step()

    arguments = TrainingArguments(
        per_device_train_batch_size=model.recipe.batch,
        gradient_accumulation_steps=model.recipe.accumulation // _RANKS,
        num_train_epochs=1,
        max_grad_norm=0,
        use_cpu=True,
        ddp_find_unused_parameters=False,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    trainer: Any = Trainer(
        model, arguments, train_dataset=Samples(model.recipe), callbacks=[Timing()], optimizers=(optimizer, None)
    )
    trainer.train()


def keep_freed_memory() -> None:
    """A GPU's allocator does so too. Otherwise the cores would handle a page fault for each 1,024 gradients."""
    libc = ctypes.CDLL(None)
    libc.mallopt(_M_TRIM_THRESHOLD, 2**31 - 1)
    libc.mallopt(_M_MMAP_THRESHOLD, 32 << 20)


def train(recipe: Recipe, steps: int, *, sends_float16: bool) -> None:
    keep_freed_memory()
    torch.manual_seed(0)
    model = Model(recipe)
    stopwatch = Stopwatch(steps, recipe)
    run = _run_trainer if recipe.has_trainer else _run_loop
    run(model, LightOptimizer(model.parameters(), {"lr": 1e-3}), stopwatch, sends_float16=sends_float16)
    stopwatch.report(model)
    if _RANKS > 1:
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    train(RECIPES[sys.argv[1]], int(sys.argv[2]), sends_float16=sys.argv[3:] == ["float16"])
