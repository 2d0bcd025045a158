"""Training loops as people write them give the same weights whether or not the agents divide the model."""

from __future__ import annotations

import copy
import shutil
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch
from support.split_agents import run_split
from torch import nn
from torch.nn import functional

from stretto import parallel
from stretto.agent.agent import Agent
from stretto.checkpoint import Keep

SAMPLES = 2 * 7 * 4 + 1
"""For seven full steps of two agents, and one in which they have few samples."""


def make_data(count: int) -> list[dict[str, torch.Tensor]]:
    torch.manual_seed(1)
    labels = torch.where(torch.rand(count, 3) < 0.6, torch.randint(5, (count, 3)), -100)
    labels[:, 0] = torch.randint(5, (count,))
    return [{"x": x, "y": y} for x, y in zip(torch.randn(count, 3, 4), labels, strict=True)]


def cost(out: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    return functional.cross_entropy(out.flatten(0, 1), y.flatten())


def train(agent: Agent, loop: str, strategy: str, place: str) -> list[float]:
    """Train for two epochs, and save the model. Return what the script has measured."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 7), nn.LayerNorm(7), nn.Linear(7, 5))
    average = agent.parallelize(copy.deepcopy(model).requires_grad_(False)) if loop == "moving average" else None
    model = agent.parallelize(model)
    pipeline = agent.pipeline(model, cost, 2) if agent.team is not None and agent.team.has("pipeline") else None
    parameters = list(model.parameters())
    by_kind = [[p for p in parameters if p.ndim == ndim] for ndim in (2, 1)]  # (the same in any stage of a pipeline)
    groups = by_kind if loop == "two optimizers" else [parameters]
    optimizers = [torch.optim.SGD(group, lr=0.1, momentum=0.5) for group in groups]
    scaler = torch.amp.GradScaler("cpu", init_scale=64.0, enabled=loop == "scaler")
    loader, measured = agent.shard(make_data(SAMPLES), 4, seed=3), []
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizers[0], 1.0, 0.5, total_iters=2 * len(loader))
    agent.prepare(model, *filter(None, [average]), *optimizers, scheduler, scaler, strategy=strategy)
    if loop in (*RESUMED, "accumulation"):
        agent.checkpoint(f"{place}/checkpoints", every=1e-3, keep=Keep(100))
    for _ in range(2):
        for number, batch in enumerate(loader):
            x, y = batch["x"], batch["y"] if loop == "tokens" else batch["y"].clamp(min=0)
            adds = loop == "accumulation" and number % 3 < 2 and not loader.is_last_batch
            with agent.accumulate() if adds else nullcontext():
                if pipeline is not None:
                    pipeline(x, y)
                else:
                    loss = cost(model(x), y) * (torch.inf if loop == "scaler" and number == 2 else 1)
                    if loop == "tokens":
                        agent.weigh_tokens((y != -100).sum())
                    scaler.scale(loss).backward()
            if not adds:
                if loop == "clipping":
                    nn.utils.clip_grad_norm_(model.parameters(), 0.3)
                for optimizer in optimizers:
                    scaler.step(optimizer)
                scaler.update()
                scheduler.step()
                model.zero_grad()
            for mean, p in zip(average.parameters(), parameters, strict=True) if average else ():
                mean.lerp_(p.detach(), 0.2)
            if loop == "evaluation" and number == 1:
                with torch.no_grad():
                    losses = [cost(model(one["x"]), one["y"]).item() for one in agent.shard(make_data(12), 3)]
                measured.append(agent.mean(sum(losses)))
    if agent.rank == 0:
        parallel.save_pretrained(place, average or model)
    return [*measured, agent.steps]


RESUMED = ("resumed", "moving average")
LOOPS = ("clipping", "accumulation", "tokens", "scaler", "two optimizers", "evaluation", *RESUMED)
STRATEGIES = ("allreduce", "diloco(3)", "eager_diloco(3)", "delayed", "gossip_sgd(settle=4)")
_UNDIVIDED: dict[tuple[str, str], Any] = {}


def cases() -> list[Any]:
    """All loops with gradients and with pseudo-gradients; two of them with the other kinds of strategies."""
    found = [
        (replica, loop, strategy)
        for replica in ("sharded=2", "tensor=2", "pipeline=2")
        for loop in LOOPS
        for strategy in STRATEGIES[: None if loop in ("accumulation", "resumed") and replica == "sharded=2" else 2]
        if replica != "pipeline=2" or loop not in ("tokens", "scaler", "evaluation")  # (pipeline() has the loss)
    ]
    quick = ("sharded=2", "accumulation", "diloco(3)")
    return [pytest.param(*case, marks=() if case == quick else pytest.mark.proof) for case in found]


def run(place: Path, replica: str, loop: str, strategy: str) -> Any:
    from safetensors.torch import load_file

    results = run_split(place, 2, replica, train, loop, strategy, str(place)).results
    assert all(result == results[0] for result in results)
    return load_file(place / "model.safetensors"), results[0]


@pytest.mark.slow
@pytest.mark.network
@pytest.mark.parametrize(("replica", "loop", "strategy"), cases())
def test_a_loop_trains_the_same_in_any_layout(replica: str, loop: str, strategy: str, tmp_path: Path) -> None:
    if (loop, strategy) not in _UNDIVIDED:
        _UNDIVIDED[loop, strategy] = run(tmp_path / "whole", "", loop, strategy)
    found = run(tmp_path / "split", replica, loop, strategy)
    torch.testing.assert_close(found, _UNDIVIDED[loop, strategy], rtol=1e-4, atol=1e-5)
    if loop in RESUMED:
        saved = [{path.name for path in part.glob("*/step-*")} for part in tmp_path.glob("split/checkpoints/*/*")]
        first, *later = sorted(set.intersection(*saved))
        assert later
        for path in tmp_path.glob("split/checkpoints/*/*/*/step-*"):
            if path.name != first:
                shutil.rmtree(path)
        torch.testing.assert_close(run(tmp_path / "split", replica, loop, strategy), found, rtol=0, atol=0)
