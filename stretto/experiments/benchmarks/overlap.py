"""``stretto bench overlap``: how much of the communication overlaps with the backward pass.

With as many agents as cores, the backward pass leaves no core free for the communicators, and little can overlap. So
there are two cases. In one the backward pass computes. In the other it sleeps for about the same time and leaves its
core free, as if a GPU computed.

    hidden = 1 - (step with communication - step without) / the same buckets exchanged alone
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from stretto import strategies
from stretto.experiments.benchmarks.contenders import Gloo, allocate_pair
from stretto.experiments.benchmarks.processes import BenchmarkGroup, free_port, run_group
from stretto.experiments.benchmarks.tables import Section, spread_text
from stretto.experiments.benchmarks.timing import Spread, spread, take_turns
from stretto.training.buckets.bucket import plan_buckets

LAYERS: Final = 8
WIDTH: Final = 1024
"""The gradient of a layer is one bucket of 4 MiB."""
SLEEP: Final = 0.010
"""Seconds that the backward pass of a layer sleeps."""
BATCH: Final = 192
"""Batch size of the other case, with which the backward pass takes about as long."""
ROUNDS: Final = 20
DDP: Final = "DDP (Gloo)"
LINKS: Final = ("tcp", "shm")


class SleepFunction(torch.autograd.Function):
    """The identity function with a backward pass that sleeps."""

    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        return x.view_as(x)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Tensor:
        time.sleep(SLEEP)
        return grad


class Stack(nn.Module):
    """Linear layers, each of which is one bucket. ``sleeps``: whether each layer sleeps in the backward pass."""

    def __init__(self, *, sleeps: bool) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))
        self._sleeps = sleeps

    def forward(self, x: Tensor) -> Tensor:
        for layer in self.layers:
            x = layer(x)
            if self._sleeps:
                x = SleepFunction.apply(x)
        return x


def run(command: str, log: Callable[[str], None]) -> Section:
    """Runs the benchmark with two agents, for both cases."""
    cells: list[tuple[str, ...]] = []
    data: list[dict[str, Any]] = []
    for sleeps in (True, False):
        for cell in run_group(
            2, run_process, {"sleeps": sleeps, "port": free_port()}, runs=("tcp", "shm", "tcp alone", "shm alone")
        ):
            case = "sleeps (a core is free)" if sleeps else "computes (no core is free)"
            for name in (*LINKS, DDP):
                share = hidden(cell, name)
                alone = spread([1e3 * t for t in cell[f"{name} alone"]])
                extra = spread([1e3 * (a - b) for a, b in zip(cell[name], cell["no exchange"], strict=True)])
                row = (
                    case,
                    name,
                    spread_text(alone),
                    spread_text(extra),
                    f"{100 * share.median:.0f} % ({100 * share.low:.0f} to {100 * share.high:.0f})",
                )
                cells.append(row)
                data.append(
                    {
                        "backward": case,
                        "who": name,
                        "hidden": share,
                        "alone_ms": alone,
                        "extra_ms": extra,
                        "seconds": cell,
                    }
                )
                log(f"backward {case}, {name}: {row[-1]} hidden")
    about = (
        f"2 agents, {LAYERS} layers of {WIDTH * WIDTH * 4 >> 20} MiB. Hidden: 1 - (step with communication - step "
        f"without) / the same buckets exchanged alone. The backward pass sleeps {1e3 * SLEEP:.0f} ms per layer, which "
        f"leaves a core free as a GPU would, or computes with a batch of {BATCH}."
    )
    headers = ("backward pass", "contender", "exchange alone, ms", "added to a step, ms", "hidden")
    return Section(title="Overlap", command=command, about=about, headers=headers, cells=tuple(cells), data=data)


def hidden(seconds: dict[str, list[float]], name: str) -> Spread:
    """Returns the part of the communication that did not make the step longer, for each round.

    >>> hidden({"no exchange": [1.0], "tcp": [1.1], "tcp alone": [0.4]}, "tcp").median
    0.75
    """
    rounds = zip(seconds[name], seconds["no exchange"], seconds[f"{name} alone"], strict=True)
    return spread([round(1 - (with_it - without) / alone, 6) for with_it, without, alone in rounds])


def run_process(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    """Runs in each process."""
    agents = {link: group.agent(link, link) for link in LINKS}
    sizes = [plan.numel for plan in plan_buckets([(WIDTH * WIDTH, torch.float32)] * LAYERS)]
    alone = {f"{link} alone": _exchange_by_communicator(group, link, sizes) for link in LINKS}
    gloo = Gloo(group, options["port"])
    x = torch.randn(1 if options["sleeps"] else BATCH, WIDTH)
    turns = {
        "no exchange": _step(Stack(sleeps=options["sleeps"]), x),
        **{link: _step(agent.prepare(Stack(sleeps=options["sleeps"])), x) for link, agent in agents.items()},
        DDP: _step(DistributedDataParallel(Stack(sleeps=options["sleeps"])), x),
        **alone,
        f"{DDP} alone": _exchange_by_gloo(gloo, sizes),
    }
    group.report(take_turns(group, turns, ROUNDS))
    for agent in agents.values():
        agent.leave()
    gloo.close()


def _step(model: nn.Module, x: Tensor) -> Callable[[], None]:
    def step() -> None:
        model.zero_grad()
        model(x).sum().backward()

    return step


def _exchange_by_communicator(group: BenchmarkGroup, link: str, sizes: list[int]) -> Callable[[], None]:
    communicator = group.communicator(f"{link} alone", link)
    communicator.configure_group(0, str(strategies.allreduce()), native=communicator.needs_separate_output)
    pairs = [allocate_pair(communicator, n) for n in sizes]

    def exchange() -> None:
        for wait in [
            communicator.all_reduce(0, x, mean, index=i, count=len(pairs)) for i, (x, mean) in enumerate(pairs)
        ]:
            wait()

    return exchange


def _exchange_by_gloo(gloo: Gloo, sizes: list[int]) -> Callable[[], None]:
    tensors = [gloo.allocate(n) for n in sizes]

    def exchange() -> None:
        for wait in [gloo.start(x) for x in tensors]:
            wait()

    return exchange
