"""A model on another device trains as on the CPU: with the same bits on a fake device, nearly so on a GPU.

The GPU is tested where there is one.
"""

from __future__ import annotations

import pytest
import torch
from support.nets import mlp, nearly_equal, random_tensor
from support.other_device import OtherDeviceTensor, move_to_other_device
from support.processes import agents
from torch import Tensor

from stretto.agent.agent import Agent
from stretto.core.devices import to_cpu
from stretto.errors import UsageError

pytestmark = pytest.mark.network


NEAR, STAND_IN, GPU = "cpu", "stand-in", "cuda"
PLACES = [STAND_IN, GPU] if torch.cuda.device_count() else [STAND_IN]


def train(agent: Agent, strategy: str, where: str) -> list[float]:
    net = move_to_other_device(mlp()) if where == STAND_IN else mlp().to(where)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9), strategy=strategy)
    for step in range(9):
        x: Tensor = random_tensor(4, 6, seed=100 * step + agent.rank)
        net(OtherDeviceTensor(x) if where == STAND_IN else x.to(where)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    agent.synchronise()
    return torch.cat([to_cpu(p.detach()).flatten() for p in net.parameters()]).tolist()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("where", PLACES)
@pytest.mark.parametrize(
    "strategy",
    [
        "allreduce",
        "allreduce(codec=feedback(topk(0.2)))",
        "delayed(allreduce)",
        "diloco(3, codec=int8)",
        "streaming_diloco(4, 2, 1)",
        "eager_diloco(3)",
        "gossip_sgd(every=2)",
    ],
)
def test_a_model_on_another_device_trains_as_on_the_cpu(strategy: str, where: str) -> None:
    far, near = (agents(2, train, strategy, place) for place in (where, NEAR))
    assert far[0] == far[1]
    assert far == near if where == STAND_IN else nearly_equal(far[0], near[0], 1e-4)


def test_parameter_servers_need_models_on_the_cpu() -> None:
    with pytest.raises(UsageError, match="servers write parameters in CPU memory"):
        agents(2, train, "asp", STAND_IN)
