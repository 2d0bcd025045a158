"""The machine process uses the library through one interface, whose all-reduce needs no weights."""

import ast
import mmap
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from support.tiled_gradients import Payload

import stretto
from stretto.hooks.messages.gradients import ReadGradients
from stretto.joined.machine.adapter import AgentCollectives
from stretto.joined.machine.gradients import GradientBuffer
from stretto.simulation.joined.cluster import JoinedCluster
from stretto.simulation.joined.machine import SimulatedMachine

JOINED = Path(stretto.__file__).parent / "joined"
GRADIENT = torch.arange(600.0).view(20, 30)


def all_reduce(collectives, memory, gradient):
    """Return the sum of this gradient over all machines. It is written and read as by a rank."""
    weight = torch.nn.Parameter(torch.zeros_like(gradient))
    weight.grad = gradient
    payload = Payload([weight], bits=32)

    def map_as_rank():
        return torch.frombuffer(mmap.mmap(memory.file, memory.size), dtype=torch.uint8)

    def write_gradients(orders):
        payload.tiled.write(map_as_rank(), orders[0], 1.0)

    script = SimpleNamespace(gradients=True, write_gradients=write_gradients)
    buffer = GradientBuffer(collectives, memory)
    [offset] = buffer.all_reduce(script, [payload.tiled.tiles], payload.precision, len(collectives.labels)).offsets
    payload.tiled.read(map_as_rank(), ReadGradients(offset, payload.precision, 1.0))
    return weight.grad


@pytest.mark.slow
def test_machines_all_reduce_gradients_without_shared_weights_or_an_outer_optimizer(monkeypatch):
    sums = []
    prepared = []

    def take_part(_, agent, memory):
        collectives = AgentCollectives(agent)
        for step in (1, 2):
            sums.append(all_reduce(collectives, memory, GRADIENT * step * 10**collectives.label) / step)
        prepared.extend([*agent.loop.models, *agent.loop.optimizers, *memory.offsets])

    monkeypatch.setattr(SimulatedMachine, "_take_part", take_part)
    cluster = JoinedCluster(seed=1, size=3, faults=[])
    with cluster.running():
        cluster.clock.run(60.0)
    assert [torch.equal(total, 111 * GRADIENT) for total in sums] == [True] * 6
    assert not prepared


def reaches_agent(source):
    nodes = list(ast.walk(ast.parse(source)))
    imported = [
        f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name
        for node in nodes
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
    ]
    attributes = [node for node in nodes if isinstance(node, ast.Attribute)]
    library = ("stretto.agent.", "stretto.training.", "stretto.communicator.", "stretto.Agent.", "stretto.join.")
    return any(f"{name}.".startswith(library) for name in imported) or any(
        node.attr in ("_agent", "_loop", "loop") for node in attributes
    )


def test_only_the_adapter_reaches_into_the_agent():
    found = [path for path in JOINED.rglob("*.py") if reaches_agent(path.read_text())]
    assert found == [JOINED / "machine" / "adapter.py"]


@pytest.mark.parametrize(
    "planted",
    [
        "from stretto import Agent",
        "import stretto.agent.join",
        "from stretto.training.peers import Peers",
        "self._collectives._agent.members",
        "self._exchange._loop.local_steps",
    ],
)
def test_another_way_to_the_agent_is_found(planted):
    assert reaches_agent(planted)
