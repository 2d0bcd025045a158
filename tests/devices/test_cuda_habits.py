"""What only GPUs have: captured graphs, cuDNN's dropout state, and copies to the host."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from support.devices import DEVICE, in_fork, standin_only
from support.processes import agents
from torch import nn

import stretto
from stretto.agent import random_numbers
from stretto.agent.agent import Agent
from stretto.checkpoint import Keep
from stretto.checkpoint.saver import Saver
from stretto.errors import UsageError
from stretto.training.buckets import nonfinite

pytestmark = standin_only


def capture_a_step(agent: Agent, strategy: str) -> None:
    model = nn.Linear(2, 1).to(DEVICE)
    _, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), 0.1), strategy=strategy)
    model(torch.ones(2, device=DEVICE)).backward()
    torch.standin.is_current_stream_capturing = lambda: True
    optimizer.step()


@pytest.mark.network
@pytest.mark.sampled(1, among="diloco")
@pytest.mark.parametrize("strategy", ["allreduce", "diloco(2)"])
def test_a_captured_optimizer_step_is_refused(strategy: str) -> None:
    with pytest.raises(UsageError, match=r"optimizer.step\(\) is captured in a CUDA graph"):
        agents(2, capture_a_step, strategy)


def train_beside_an_rnn(*layers: nn.Module, own_random: bool = True) -> list[object]:
    """Return whether the generators of the device were set, and the warnings."""
    agent = stretto.join()
    agent._components.loaders.random_numbers.has_others = True
    model = nn.ModuleList([nn.Linear(1, 1), *layers]).to(DEVICE)
    _, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), 0.1), own_random=own_random)
    calls, lines = [], []
    torch.standin.manual_seed_all = torch.standin.set_rng_state = lambda *_: calls.append(None)
    random_numbers.logger = SimpleNamespace(warning=lines.append)
    for x in agent.shard([torch.ones(1)] * 4, 1):
        model[0](x.to(DEVICE)).sum().backward()
        optimizer.step()
    return [bool(calls), lines]


@in_fork
@pytest.mark.filterwarnings("ignore:dropout option adds dropout after all but last")
def test_an_rnn_with_dropout_gets_one_warning_and_its_remedies_none() -> None:
    for layers in 1, 2:  # (PyTorch rebuilds the state also for one layer, which has no dropout)
        is_set, (line,) = train_beside_an_rnn(nn.RNN(1, 1, layers, dropout=0.5))
        assert is_set and "nn.Dropout" in line and "own_random=False" in line
    assert train_beside_an_rnn(nn.RNN(1, 1), nn.Dropout(0.5), nn.RNN(1, 1)) == [True, []]
    assert train_beside_an_rnn(nn.RNN(1, 1, 2, dropout=0.5), own_random=False) == [False, []]


@in_fork
def test_a_checkpoint_copies_each_tensor_of_its_own_part_once(tmp_path: Path) -> None:
    from support import standin

    shared, own = [torch.ones(1 << 18, device=DEVICE) for _ in range(4)], torch.ones(1 << 18, device=DEVICE)
    saver = Saver(str(tmp_path), 1.0, Keep(), print)
    saver.join_run(saver.choose_checkpoint().split()[0], {})
    with standin.count() as counts, torch.profiler.profile(profile_memory=True) as profile:
        saver.save(1, 0, 2, shared, {"optimizer": own}, last=True)
    allocated = sum(max(0, event.self_cpu_memory_usage) for event in profile.events())
    assert counts.bytes["to_host"] == 3 * own.nbytes and allocated < 3.5 * own.nbytes


def count_a_step(uses_stretto: bool) -> tuple[int, int]:
    from support import standin

    model = nn.Sequential(*(nn.Conv2d(70, 70, 2, padding=1) for _ in range(10)))
    optimizer = torch.optim.SGD(model.to(DEVICE, memory_format=torch.channels_last).parameters(), 0.1)
    if uses_stretto:
        stretto.join().prepare(model, optimizer, strategy="diloco(16)")
    for _ in range(3):
        model(torch.ones(1, 70, 1, 1, device=DEVICE)).sum().backward()
        with standin.count() as counts:
            optimizer.step()
    return counts.calls["kernel"], counts.calls["wait"]


@in_fork
def test_a_local_step_adds_fewer_than_ten_kernels_and_never_waits() -> None:
    (plain, _), (kernels, waits) = count_a_step(False), count_a_step(True)
    assert kernels - plain < 10 and not waits


@pytest.mark.parametrize("rule", ["warn", "skip"])
@in_fork
def test_a_gradient_that_is_not_finite_is_named_once_with_its_step(rule: str) -> None:
    nonfinite.logger = SimpleNamespace(warning=(lines := list[str]()).append)
    model = nn.Sequential(nn.Linear(200, 200), nn.Linear(200, 1)).to(DEVICE)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    (agent := stretto.join()).prepare(model, optimizer, nonfinite=rule)
    for step, (x,) in enumerate(agent.shard((torch.ones(8, 200),), 1), 1):
        model(x.to(DEVICE)).sum().backward()
        if step >= 3:
            model[0].weight.grad[7] = torch.nan
        optimizer.step()
        optimizer.zero_grad()
        if step % 2 == 0:
            torch.accelerator.synchronize()  # (only then has the stand-in finished its work)
    assert len(lines) == 1 and "step 3: the gradient of 0.weight is not finite" in lines[0]
