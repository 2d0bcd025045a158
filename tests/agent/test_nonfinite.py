"""A gradient with NaN or infinity is reported at once, and has the same effect on all agents."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from typing import Any

import pytest
import torch
from support.processes import agents
from torch import Tensor, nn

import stretto
from stretto.agent.agent import Agent
from stretto.core.arithmetic import is_finite
from stretto.errors import Diverged, UsageError

BAD = 5
"""The step at which one agent's batch has a NaN in it."""


def model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 1)).double()


def data(bad: int | None = 8 * BAD - 2) -> Tensor:
    """Samples for steps of 8. The bad sample is in the second half of its step, so the second agent has it."""
    x = torch.randn(72, 4, generator=torch.Generator().manual_seed(5), dtype=torch.float64)
    if bad is not None:
        x[bad, 1] = math.nan
    return x


def train(net: nn.Module, optimizer: Any, batches: Iterable[tuple[Tensor]], skips: int = 0) -> list[float]:
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    for step, (x,) in enumerate(batches, 1):
        (net(x) - 1).square().mean().backward()
        if step != skips:
            optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
    return torch.cat([p.detach().flatten() for p in net.parameters()]).tolist()


def adam(net: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(net.parameters(), lr=0.01, weight_decay=0.1)


def train_with_agents(agent: Agent, strategy: str, rule: Any, x: Tensor | None = None) -> list[float]:
    net = model()
    net, optimizer = agent.prepare(net, adam(net), strategy=strategy, nonfinite=rule)
    return train(net, optimizer, agent.shard((data() if x is None else x,), 8 // agent.size, shuffle=False))


@pytest.mark.sampled(1)
@pytest.mark.network
@pytest.mark.parametrize(
    ("strategy", "link"), [("allreduce", "tcp"), ("allreduce", "shm"), ("bsp", "tcp"), ("bsp", "shm")]
)
def test_a_non_finite_step_is_skipped_by_all_agents(
    strategy: str, link: str, capfd: pytest.CaptureFixture[str]
) -> None:
    net = model()
    alone = train(net, adam(net), [(x,) for x in data().split(8)], skips=BAD)
    for weights in agents(2, train_with_agents, strategy, "skip", link=link):
        torch.testing.assert_close(torch.tensor(weights), torch.tensor(alone), rtol=0, atol=1e-9)
    told = re.findall("stretto: .* not finite.*", capfd.readouterr().err)
    assert told == [
        "stretto: agent 1, step 5: the gradient of 0.weight and of 3 more is not finite; this step is skipped"
    ]


@pytest.mark.sampled(1)
@pytest.mark.network
@pytest.mark.parametrize(
    "strategy", ["allreduce(codec=int8)", "delayed", "asp", "local_sgd(3)", "diloco(3, codec=int4)"]
)
def test_with_every_strategy_skipping_keeps_the_weights_finite(
    strategy: str, capfd: pytest.CaptureFixture[str]
) -> None:
    x = data(bad=0)  # (in the first step of the first agent, which is checked most)
    assert all(math.isfinite(w) for weights in agents(2, train_with_agents, strategy, "skip", x) for w in weights)
    told = re.findall("stretto: .* not finite.*", capfd.readouterr().err)
    assert len(told) == 1 and "is not finite; this step is skipped" in told[0]


@pytest.mark.sampled(1)
@pytest.mark.network
@pytest.mark.parametrize("strategy", ["allreduce", "bsp"])
def test_nonfinite_raise_ends_the_run_on_all_agents(strategy: str, capfd: pytest.CaptureFixture[str]) -> None:
    ends = agents(2, train_with_agents, strategy, "raise", keep_errors=True)
    assert all(isinstance(end, Diverged) for end in ends), ends
    told = re.findall("stretto: agent.*", capfd.readouterr().err)
    assert told == ["stretto: agent 1, step 5: the gradient of 0.weight and of 3 more is not finite; the run ends"]


def scaled(agent: Agent, strategy: str) -> tuple[list[float], list[float]]:
    """The loss scale is so large that the gradients of one agent overflow. Returns the scale at each step."""
    net = model().float()
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**20, growth_interval=3)
    net, optimizer, scaler = agent.prepare(net, adam(net), scaler, strategy=strategy)
    scales = []
    for step, (x,) in enumerate(agent.shard((data(bad=None).float(),), 8 // agent.size, shuffle=False)):
        loss = (net(x) - 1).square().mean() * (1e35 if (step, agent.rank) == (4, agent.size - 1) else 1.0)
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        scales.append(scaler.get_scale())
    return torch.cat([p.detach().flatten() for p in net.parameters()]).tolist(), scales


@pytest.mark.sampled(1)
@pytest.mark.network
@pytest.mark.parametrize("strategy", ["allreduce(codec=int8)", "bsp"])
def test_steps_that_a_scaler_skips_are_skipped_by_all_without_a_message(
    strategy: str, capfd: pytest.CaptureFixture[str]
) -> None:
    with stretto.join(environ={}) as agent:
        alone, expected = scaled(agent, strategy)
    (one, scales), (other, others) = agents(2, scaled, strategy)
    assert one == other and expected[4] == expected[3] / 2
    assert others == expected and (scales == expected or strategy == "bsp")
    torch.testing.assert_close(
        torch.tensor(one), torch.tensor(alone), rtol=0, atol=2e-2 if "int8" in strategy else 1e-5
    )
    assert "not finite" not in capfd.readouterr().err


def test_an_agent_alone_warns_once_and_continues(capfd: pytest.CaptureFixture[str]) -> None:
    with stretto.join(environ={}) as agent:
        assert math.isnan(train_with_agents(agent, "allreduce", "warn")[0])
    told = re.findall("stretto: .* not finite.*", capfd.readouterr().err)
    assert len(told) == 1 and told[0].startswith("stretto: agent 0, step 5: the gradient of 0.weight and of 3 more is")
    with stretto.join(environ={}) as agent, pytest.raises(Diverged, match=r"step 5: the gradient of 0\.weight"):
        train_with_agents(agent, "allreduce", "raise")
    with stretto.join(environ={}) as agent, pytest.raises(UsageError, match="use 'warn', 'skip' or 'raise'"):
        train_with_agents(agent, "allreduce", "ignore")


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.float16, torch.bfloat16])
def test_a_sum_shows_whether_all_elements_are_finite(dtype: torch.dtype) -> None:
    largest = torch.full((1000,), torch.finfo(dtype).max, dtype=dtype)
    assert is_finite(largest) and is_finite(-largest) and is_finite(largest[:0])
    for bad in (math.nan, math.inf, -math.inf):
        assert not is_finite(largest.index_fill(0, torch.tensor([77]), bad))
    assert not is_finite(torch.tensor([math.inf, -math.inf], dtype=dtype))
