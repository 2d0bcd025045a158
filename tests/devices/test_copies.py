"""How often the host waits for the device, and what a strategy keeps there."""

from __future__ import annotations

import gc

import pytest
import torch
from support.devices import DEVICE, in_fork, standin_only
from support.processes import agents
from torch import Tensor, nn

from stretto.agent.agent import Agent
from stretto.hooks.shared.checksum import checksum

pytestmark = [standin_only, pytest.mark.network]
STEPS = 4


def count_copies(agent: Agent, strategy: str, width: int) -> dict[str, float]:
    """Train a model with 48 parameters and 16 batch norms."""
    from support import standin

    model = nn.Sequential(*(m for _ in range(16) for m in (nn.Linear(width, width, bias=False), nn.BatchNorm1d(width))))
    _, optimizer = agent.prepare(model.to(DEVICE), torch.optim.SGD(model.parameters(), 0.01), strategy=strategy)
    x = torch.randn(4, width).to(DEVICE)
    batches = iter(agent.shard((torch.zeros(4 * (STEPS + 8)),), 2))

    def train(steps: int) -> None:
        for _ in range(steps):
            next(batches)
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()

    train(4)
    with standin.count() as counts:
        train(STEPS)
    train(4)
    synchronizer, size = agent._state.synchronizer, sum(p.nbytes for p in model.parameters())
    storages = [one.untyped_storage() for one in gc.get_objects() if type(one) is Tensor and not one.is_cpu]
    weights = {p.data_ptr() for p in model.parameters()}  # (the search for edits has views of them)
    return {
        "buckets": len(synchronizer.buckets or synchronizer.gradients.buckets),
        "waits": counts.calls["wait"] / STEPS,
        "pageable": counts.bytes["pageable"] / STEPS / size,
        "kept": sum({s.data_ptr(): s.nbytes() for s in storages if s.data_ptr() not in weights}.values()) / size,
        "places": dict(counts.places),
    }


@pytest.mark.sampled(2, among="^(allreduce-16|diloco.*-400)$")
@pytest.mark.parametrize("width", [16, 400])
@pytest.mark.parametrize(
    "strategy",
    ["allreduce", "allreduce(codec=int8)", "delayed", "diloco(2)", "eager_diloco(2)", "gossip_sgd", "bsp"],
)
def test_a_step_waits_once_for_each_bucket_and_never_for_each_tensor(strategy: str, width: int) -> None:
    found = agents(2, count_copies, strategy, width)[0]
    assert found["buckets"] == (1 if width == 16 else 3)
    per_bucket = 1.5 if strategy == "diloco(2)" else 1  # (an outer step on the device waits twice more)
    assert found["waits"] <= per_bucket * found["buckets"] + (1 if "allreduce" in strategy else 2), found
    assert found["pageable"] == 0, found
    if width == 400 and "diloco" in strategy:
        assert found["kept"] < 0.2, "shared weights and outer momentum take no memory of the device"


@in_fork
def test_a_checksum_is_the_same_on_the_device_and_copies_only_its_sums() -> None:
    from support import standin

    x = torch.randn(300, 1001, generator=torch.Generator().manual_seed(0))
    on_device = x.to(DEVICE)
    assert checksum(on_device) == checksum(x)
    with standin.count() as counts:
        checksum(on_device)
    assert counts.calls["wait"] == 1 and 0 < sum(counts.bytes.values()) < x.nbytes / 100
