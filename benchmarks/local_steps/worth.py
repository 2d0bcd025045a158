"""How many machines N machines are worth: the steps that one needs to reach their loss, divided by their steps.

    python -m benchmarks.local_steps.worth [TASK ...]

The machines are replicas in one process, so no time is measured. The program takes about 80 minutes of one core. Each
finished training is a line of worth.jsonl, and is not repeated. Delete that file after a change of a strategy.
"""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import torch
from msgspec import Struct
from torch import nn
from torch.optim import SGD, AdamW, Optimizer
from torch.overrides import TorchFunctionMode

from benchmarks import pages
from benchmarks.finished_runs import FinishedRuns
from benchmarks.local_steps import replicas
from benchmarks.local_steps.replicas import Task
from stretto import strategies  # noqa: F401  (registers their names)
from stretto.core.registry import parse
from stretto.experiments.benchmarks.tables import Section

BATCH: Final = 8
"""Samples of each machine in a step."""
MACHINES: Final = (1, 2, 4, 8)
SEEDS: Final = (1, 2)
_SEARCH_STEPS: Final = 1024
"""Learning rates are compared after twice the steps of a task, unless that is more than this."""
RECOMMENDED, ADAPTIVE = (f"diloco(16, outer={outer}, codec=int4)" for outer in ("isotropic", "adaptive"))
STREAMING: Final = "streaming_diloco(16, overlap=4, outer=isotropic, codec=int4)"
ABOUT: Final = f"""\
Each machine trains {BATCH} samples in a step. All use the learning rate that is best for one machine, among three that
differ by factors of 2, with the first seed. One machine trains for up to 8 times the steps, each time with a whole
schedule of the learning rate. The worth is interpolated between the trainings with the same seed.

`isotropic` and `adaptive` exchange every 16 steps with `int4`, which is 120 times fewer bytes than `allreduce` sends.
The column "streaming" is `{STREAMING}`, which sends as many bytes as they do.
The row with one machine is the control: it shows what the outer step of two machines gains without a second machine.
Four or more machines take a longer outer step, so more of their worth may be due to the optimizer. `allreduce`
would gain from a higher learning rate, so a worth above that of `allreduce` does not show that local steps are better.

The constants of `isotropic` were chosen with the seed 0, on the GPT with 384 steps, and on the fine-tuning of a GPT of
110,000 parameters. Its rules against overshooting were chosen on a linear classifier. The shorter step of two
machines was added after the full one had failed on this LoRA task. Muon is PyTorch's, but multiplies in float32."""


def _sgd(parameters: list[nn.Parameter]) -> list[Optimizer]:
    return [SGD(parameters, momentum=0.9)]


class _WithoutBfloat16(TorchFunctionMode):
    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return args[0].clone() if function is torch.Tensor.bfloat16 else function(*args, **(kwargs or {}))


def _muon(parameters: list[nn.Parameter]) -> list[Optimizer]:
    """The parameters begin with two embeddings, and end with the output layer. Muon takes the other matrices."""

    class Float32Muon(torch.optim.Muon):  # (defined here, since PyTorch 2.8 has no Muon)
        """PyTorch's Muon multiplies in bfloat16, which is very slow on most processors."""

        def step(self, closure: Any = None) -> Any:
            with _WithoutBfloat16():
                return super().step(closure)  # type: ignore[no-untyped-call]

    hidden = [p for p in parameters[2:-2] if p.dim() == 2]
    others = [p for p in parameters if all(p is not matrix for matrix in hidden)]
    return [Float32Muon(hidden, adjust_lr_fn="match_rms_adamw"), AdamW(others, fused=True)]


_GPT, _CNN, _BERT = replicas.TASKS
TASKS: Final = (
    replace(_BERT, steps=256),
    Task("lora", "fine-tuning BERT-Tiny with LoRA", replicas.bert_with_lora, 6e-3, 256),
    replace(_CNN, steps=512),
    Task("gpt", "GPT from scratch (35,000 parameters)", partial(replicas.gpt, blocks=1), 4e-3, 4800),
    Task("sgd", "the CNN with SGD and momentum", _CNN.create, 0.015, 512, _sgd),
    Task("muon", "GPT from scratch (60,000 parameters) with Muon", _GPT.create, 0.012, 256, _muon),
)


class Trained(Struct, frozen=True):
    """A finished training, with its test loss."""

    task: str
    strategy: str
    machines: int
    steps: int
    lr: float
    seed: int
    loss: float


class Trainings:
    """The losses of trainings, which are kept in a file. Unless it ``trains``, a missing loss is NaN."""

    def __init__(self, path: Path, data: Path | None, *, trains: bool = True) -> None:
        self._finished, self._data, self._trains = FinishedRuns(path, Trained), data, trains

    def loss(self, task: Task, strategy: str = "allreduce", machines: int = 1, seed: int = SEEDS[0]) -> float:
        key = (task.name, strategy, machines, task.steps, task.lr, seed)
        found = next((one.loss for one in self._finished.all if one == Trained(*key, one.loss)), math.nan)
        if math.isnan(found) and self._trains:
            loss = replicas.train(task, parse(strategy, "strategy"), machines, seed, self._data, BATCH * machines)
            self._finished.add(Trained(*key, found := round(loss, 4)))
            print(*key, found, flush=True)
        return found


def worth(loss: float, alone: Sequence[float]) -> str:
    """Interpolates between the losses of one machine after 1, 2, 4, ... times the steps.

    >>> [worth(loss, [3.0, 2.0, 1.5]) for loss in (3.1, 2.5, 1.5, 1.4)]
    ['below 1', '1.4', '4.0', 'above 4']
    """
    if any(map(math.isnan, (loss, *alone))):
        return "not run"
    if loss > alone[0]:
        return "below 1"
    for doublings, (before, after) in enumerate(pairwise(alone)):
        if before > after <= loss:
            return f"{2 ** (doublings + (before - loss) / (before - after)):.1f}"
    return f"above {2 ** (len(alone) - 1)}"


def measure(trainings: Trainings, task: Task, seeds: Sequence[int]) -> Section:
    rates, steps = [task.lr * factor for factor in (0.5, 1, 2)], max(task.steps, min(2 * task.steps, _SEARCH_STEPS))
    found = [(trainings.loss(replace(task, lr=lr, steps=steps)), lr) for lr in rates]
    task = replace(task, lr=min((pair for pair in found if not math.isnan(pair[0])), default=(0, task.lr))[1])
    alone = {seed: [trainings.loss(replace(task, steps=task.steps * n), seed=seed) for n in MACHINES] for seed in seeds}

    def cell(strategy: str, machines: int, seed: int) -> str:
        if strategy in (STREAMING, ADAPTIVE) and (machines, seed) != (4, SEEDS[0]):
            return ""
        loss = trainings.loss(task, strategy, machines, seed)
        return worth(loss, alone[seed]) + ("" if math.isnan(loss) else f" ({loss:.4f})")

    def row(machines: int, seed: int) -> tuple[str, ...]:
        worths = (cell(strategy, machines, seed) for strategy in ("allreduce", RECOMMENDED, STREAMING, ADAPTIVE))
        return str(seed), str(machines), f"{alone[seed][MACHINES.index(machines)]:.4f}", *worths

    place = ("lowest", "middle", "highest")[rates.index(task.lr)]
    return Section(
        title=f"{task.title}, {task.steps:,} steps",
        about=f"Worth, and test loss. The learning rate is {task.lr:g} (the {place}).",
        headers=(
            "seed",
            "N",
            "one machine, N times the steps",
            "`allreduce`",
            "`isotropic`",
            "streaming",
            "`adaptive`",
        ),
        cells=tuple(row(machines, seed) for seed in seeds if not math.isnan(alone[seed][0]) for machines in MACHINES),
    )


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("tasks", nargs="*", help=f"of {', '.join(task.name for task in TASKS)}; by default all")
    parser.add_argument("--data", type=Path, default=os.environ.get("STRETTO_DATA"))
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--page", action="store_true", help="only write the page, from the finished trainings")
    options = pages.parse(parser)
    tasks = [replace(_GPT, steps=16)] if options.quick else TASKS
    sections = []
    for task in tasks:
        trains = not options.page and task.name in (options.tasks or [task.name])
        trainings = Trainings(options.folder / "worth.jsonl", options.data, trains=trains)
        sections.append(measure(trainings, task, options.seeds))
    pages.write(options.folder, "worth", "How many machines N machines are worth", ABOUT, sections)


if __name__ == "__main__":
    pages.run(main)
