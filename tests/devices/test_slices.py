"""With ``sharded=N``, each process computes the exchange of its slice on its own device."""

from __future__ import annotations

import os
import signal
import time
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
import torch
from support.devices import COUNT, IS_REAL, standin_only
from support.split_agents import run_split, whole
from torch import nn

from stretto.agent.agent import Agent
from stretto.hooks.shared.checksum import checksum
from stretto.parallel.replica.rounds import WholeRounds

pytestmark = [pytest.mark.network, pytest.mark.proof, pytest.mark.skipif(COUNT < 4, reason="it needs four GPUs")]
USUAL = "diloco(2, outer=nesterov, codec=int4)"


@pytest.fixture(scope="module", autouse=True)
def _collectives() -> None:
    if not IS_REAL:
        from support import standin_collectives

        standin_collectives.install()


class Weights(nn.Module):
    """Gradients are sums of random integers, so that all devices get the same ones."""

    def __init__(self) -> None:
        super().__init__()
        self.matrix, self.bias = nn.Parameter(torch.ones(601, 257)), nn.Parameter(torch.ones(1))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        generator = torch.Generator().manual_seed(int(x.sum()))
        return (self.matrix * torch.randint(-99, 100, (601, 257), generator=generator).to(self.bias)).sum() + self.bias


class Training:
    def __init__(self, agent: Agent, strategy: str) -> None:
        self.model = agent.parallelize(Weights())
        self.optimizer = torch.optim.SGD(self.model.parameters(), 2**-7)
        agent.prepare(self.model, self.optimizer, strategy=strategy)
        self.loader = agent.shard(torch.arange(24), 2, seed=0)

    def step(self, x: torch.Tensor) -> None:
        self.model(x).sum().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def digest(self) -> list[int]:
        return [checksum(whole(p).cpu()) for p in self.model.parameters()]


def train(agent: Agent, strategy: str, folder: str = "", batches: int | None = None) -> list[int]:
    training = Training(agent, strategy)
    if folder:
        agent.checkpoint(folder)
    for x in islice(training.loader, batches):
        training.step(x)
    return training.digest()


@pytest.mark.parametrize(
    "strategy", ["diloco(2, outer=isotropic, codec=int4)", "streaming_diloco(4, 2, 1, codec=int8)"]
)
def test_all_agents_end_with_the_bits_of_the_cpu(strategy: str, tmp_path: Path) -> None:
    first, *others = run_split(tmp_path, 2, "sharded=2", train, strategy, gpus=True).results
    assert others == [first] * 3
    assert IS_REAL or first == run_split(tmp_path, 2, "sharded=2", train, strategy).results[0]


def test_a_run_resumes_exactly(tmp_path: Path) -> None:
    def run(folder: str, batches: int | None = None) -> list[Any]:
        return run_split(tmp_path, 2, "sharded=2", train, USUAL, str(tmp_path / folder), batches, gpus=True).results

    run("halves", 3)
    assert run("halves") == run("whole")


def count_an_exchange(agent: Agent) -> list[float]:
    """Return, for each parameter of the whole model: shared weights, and bytes that a GPU gives the CPU or gets."""
    from support import standin

    training, numel = Training(agent, USUAL), 601 * 257
    for number, x in enumerate(training.loader, 1):
        training.model(x).sum().backward()
        with standin.count() as counts:
            training.optimizer.step()
        training.optimizer.zero_grad()
        if number == 4:
            moved = counts.bytes["pageable"]
    return [sum(x.numel() for x in agent._state.synchronizer.shared_tensors().values()) / numel, moved / numel]


@standin_only
def test_a_process_keeps_its_slice_of_the_shared_weights_and_gives_the_cpu_only_payloads(tmp_path: Path) -> None:
    found = run_split(tmp_path, 2, "sharded=2", count_an_exchange, gpus=True).results
    assert found == [pytest.approx([1 / 2, 0.5 + 4 / 128], abs=0.01)] * 4


def die_within_an_exchange(agent: Agent, place: str) -> list[Any]:
    """A process dies when the other slice has been exchanged. The survivor repeats that round, with its payloads."""
    died, returned = Path(place, "died"), Path(place, "returned")
    begin, calls, was_restarted = WholeRounds._begin, iter(range(99)), died.exists()

    def begin_or_die(*args: Any, **kwargs: Any) -> Any:
        if next(calls) == 1:
            died.touch()
            time.sleep(1)
            os.kill(os.getpid(), signal.SIGKILL)
        return begin(*args, **kwargs)

    if (agent.label, agent.team.rank, was_restarted) == (1, 1, False):
        WholeRounds._begin = begin_or_die
    training = Training(agent, USUAL)
    for _ in agent.epochs(4):
        for x in training.loader:
            training.step(x)
            if was_restarted and not agent.is_waiting:
                returned.touch()
            if died.exists() and not returned.exists():
                time.sleep(0.5)
    assert float(whole(training.model.matrix).abs().max()) < 100
    return [agent.size, *training.digest()]


def test_agents_stay_equal_if_a_process_dies_within_an_exchange_and_returns(tmp_path: Path) -> None:
    first, *others = run_split(tmp_path, 2, "sharded=2", die_within_an_exchange, str(tmp_path), gpus=True).results
    assert others == [first] * 3 and first[0] == 2 and (tmp_path / "returned").exists()
