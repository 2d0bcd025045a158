"""The examples in the docstring of ``stretto.training.loops`` show how each kind of loop counts its steps."""

from __future__ import annotations

import re
from contextlib import nullcontext

import pytest
import torch
from script_runs import ScriptRun

from stretto.training import loops

TABLE = re.sub(" +", " ", loops.__doc__)
EXAMPLES = re.findall(r"^\| (\S+) \| (shard\(\)|own) \| ([^|]+) \| (.+) \|$", TABLE, re.MULTILINE)


def update(optimizer, *, steps=True):
    optimizer.param_groups[0]["params"][0].sum().backward()
    if steps:
        optimizer.step()
        optimizer.zero_grad()


def iterate(agent, iteration, number, optimizers):
    if iteration.startswith("accumulates"):
        with nullcontext() if number % 2 else agent.accumulate():
            update(optimizers[0], steps=number % 2)
    elif iteration.startswith("driven"):
        for call in agent.loop.begin_step, agent.loop.extend_step:
            call()
            update(optimizers[0])
    else:
        for index in {"plain": [0], "GAN": [0, 1], "critic 5:1": [0] * 5 + [1]}[iteration]:
            update(optimizers[index])


def test_the_page_has_examples() -> None:
    assert len(EXAMPLES) >= 10


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "batches", "iteration", "counters"), EXAMPLES)
def test_a_loop_counts_as_the_page_says(strategy: str, batches: str, iteration: str, counters: str) -> None:
    found = []

    def script(own):
        agent, parameters = own.agent, [*own.model.parameters()]
        optimizers = [torch.optim.SGD([p], 0.1) for p in parameters[: 2 if iteration[:3] in ("GAN", "cri") else 1]]
        agent.prepare(own.model, *optimizers, strategy=strategy)
        if iteration.startswith("driven"):
            agent.loop.drive()
        for number, _ in enumerate(range(8) if batches == "own" else agent.shard(torch.arange(16), 1)):
            iterate(agent, iteration, number, optimizers)
            if number == 5:
                at = agent._position
                found.append(f"{at.run_steps} | {at.committed_steps} | {at.batches_drawn} | {at.optimizer_steps}")

    ScriptRun(script, strategy, agents=2).run()
    assert found == [counters] * 2
