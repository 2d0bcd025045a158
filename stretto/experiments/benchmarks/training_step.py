"""``stretto bench step``: training steps with Stretto, with DistributedDataParallel, and without communication."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

from stretto.errors import StrettoError
from stretto.experiments.benchmarks.contenders import Gloo
from stretto.experiments.benchmarks.processes import BenchmarkGroup, free_port, run_group
from stretto.experiments.benchmarks.tables import Section, compared
from stretto.experiments.benchmarks.timing import Row, rows, take_turns
from stretto.integrations.torch_backend import NAME
from stretto.workloads import models

SIDE: Final = 28
BATCH: Final = 32
BLOCK: Final = 3
"""Steps in one turn."""
ROUNDS: Final = 20
DDP, DDP_STRETTO, NONE = "DDP (Gloo)", "DDP (stretto)", "no exchange"
GOALS: Final = {
    "cnn": {"tcp": {DDP: 0.9}, "shm": {DDP: 0.9}, DDP_STRETTO: {DDP: 1.05}},
    "mlp-10m": {"tcp": {DDP: 0.95}, "shm": {DDP: 0.7}, DDP_STRETTO: {DDP: 1.05}},
}
_TOLERANCE = 1e-3

MODELS: Final[dict[str, Callable[[], nn.Module]]] = {
    "cnn": lambda: models.cnn(SIDE),
    "mlp-10m": lambda: models.mlp(SIDE, width=2048, depth=3),
}


class Trainer:
    """A model with its optimizer. ``wrap`` adds the communication to the model."""

    def __init__(
        self, make: Callable[[], nn.Module], wrap: Callable[[nn.Module, torch.optim.Optimizer], nn.Module]
    ) -> None:
        torch.manual_seed(0)
        self.bare = make()
        self._optimizer = torch.optim.SGD(self.bare.parameters(), lr=0.01)
        self._model = wrap(self.bare, self._optimizer)

    def step(self, x: Tensor, y: Tensor) -> None:
        self._optimizer.zero_grad()
        cross_entropy(self._model(x), y).backward()
        self._optimizer.step()

    def weights(self) -> Tensor:
        return torch.cat([p.detach().reshape(-1) for p in self.bare.parameters()])


def run(
    agents: Sequence[int], links: Sequence[str], names: Sequence[str], command: str, log: Callable[[str], None]
) -> Section:
    """Runs the benchmark; ``names`` are keys of :data:`MODELS`.

    Raises:
        ScriptFailed: a process failed, or the contenders' weights differ.
    """
    found: list[Row] = []
    for n, name in product(agents, names):
        options = {"links": links, "model": name, "port": free_port()}
        for cell in run_group(n, run_process, options, runs=links):
            case = f"{name}, {cell['parameters'] / 1e6:.1f} M"
            of_case = rows(n, case, cell["seconds"], (DDP, NONE), GOALS[name], BLOCK)
            found += of_case
            log(f"{n} agents, {case}: " + ", ".join(f"{r.contender} {r.ms.median:.1f} ms" for r in of_case))
    about = (
        f"Milliseconds of a step: forward pass, backward pass, communication and SGD, with batches of {BATCH} per "
        f"agent; a turn has {BLOCK} steps. All contenders train on the same batches, and those with communication must "
        "end with the same weights."
    )
    return compared("Training step", command, about, found, (DDP, NONE))


def run_process(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    """Runs in each process. Agents fork their communicators, so they are created before Gloo starts its threads."""
    make = MODELS[options["model"]]
    agents = {link: group.agent(link, link) for link in options["links"]}
    gloo = Gloo(group, options["port"])
    ours = dist.new_group(backend=NAME)
    trainers = {
        NONE: Trainer(make, lambda model, _: model),
        **{link: Trainer(make, lambda m, o, a=a: a.prepare(m, o)[0]) for link, a in agents.items()},  # type: ignore[misc]
        DDP: Trainer(make, lambda model, _: DistributedDataParallel(model)),
        DDP_STRETTO: Trainer(make, lambda model, _: DistributedDataParallel(model, process_group=ours)),
    }
    seconds = _measure(group, trainers)
    _compare(group, trainers)
    group.report({"seconds": seconds, "parameters": sum(p.numel() for p in trainers[NONE].bare.parameters())})
    for agent in agents.values():
        agent.leave()
    gloo.close()


def _measure(group: BenchmarkGroup, trainers: dict[str, Trainer]) -> dict[str, list[float]]:
    generator = torch.Generator().manual_seed(group.rank)
    batches = [
        (torch.rand(BATCH, 1, SIDE, SIDE, generator=generator), torch.randint(10, (BATCH,), generator=generator))
        for _ in range(8)
    ]
    done = dict.fromkeys(trainers, 0)

    def block(name: str) -> None:
        for _ in range(BLOCK):
            trainers[name].step(*batches[done[name] % len(batches)])
            done[name] += 1

    return take_turns(group, {name: partial(block, name) for name in trainers}, ROUNDS)


def _compare(group: BenchmarkGroup, trainers: dict[str, Trainer]) -> None:
    expected = trainers[DDP].weights()
    for name, trainer in trainers.items():
        error = float((trainer.weights() - expected).abs().max())
        if name != NONE and error > _TOLERANCE:
            raise StrettoError(f"{name}: in process {group.rank} the weights differ from those of DDP by {error:.2g}")
        if name == NONE and error < _TOLERANCE / 1e3:
            raise StrettoError("training without communication gave the weights of DDP; the comparison is not valid")
