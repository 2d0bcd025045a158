"""Policies of different actors: trained by several agents as by one process, also after one of them has died."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from support.dying_agents import KILLED, kill_this_agent
from support.processes import agents
from torch import Tensor, nn

import stretto
from stretto.agent.agent import Agent
from stretto.errors import Disagreement, ScriptFailed, UsageError

pytest.importorskip("pettingzoo", reason="the extra rl is not installed")

from stretto.rl.policies import Policies, minibatches
from stretto.rl.shared_world import SharedWorld

OBSERVATIONS = {"adversary": 16, "agent": 14}
STEPS, DIES_AT = 6, 10
NUMBERS = [{"adversary": 5}, {"adversary": 2, "agent": 7}, {"agent": 1}, {"adversary": 3, "agent": 0}]
"""How many samples each of four agents has."""


def networks() -> dict[str, nn.Module]:
    torch.manual_seed(4)
    return {
        name: nn.Sequential(nn.Linear(size, 8), nn.Tanh(), nn.Linear(8, 1)).double()
        for name, size in OBSERVATIONS.items()
    }


def samples(rank: int, step: int) -> dict[str, Tensor]:
    """Return the observations of one agent in one step."""
    generator = torch.Generator().manual_seed(100 * step + rank)
    return {
        name: torch.randn(number, OBSERVATIONS[name], generator=generator, dtype=torch.float64)
        for name, number in NUMBERS[rank].items()
    }


def losses(network: nn.Module, x: Tensor) -> Tensor:
    return (network(x).squeeze(1) - x.sum(1)) ** 2


def optimizer_of(nets: dict[str, nn.Module]) -> torch.optim.Optimizer:
    return torch.optim.Adam([p for net in nets.values() for p in net.parameters()], lr=0.05)


def weights(nets: dict[str, nn.Module]) -> list[list[float]]:
    return [torch.cat([p.detach().flatten() for p in net.parameters()]).tolist() for net in nets.values()]


def train_in_one_process() -> list[list[float]]:
    """Train with the samples of all agents, without Stretto."""
    nets = networks()
    optimizer = optimizer_of(nets)
    for step in range(STEPS):
        optimizer.zero_grad()
        for name, net in nets.items():
            found = [samples(rank, step) for rank in range(len(NUMBERS))]
            losses(net, torch.cat([x[name] for x in found if name in x])).mean().backward()
        optimizer.step()
    return weights(nets)


def make_world(**options: Any) -> Any:
    from mpe2 import simple_tag_v4  # (takes as long as all other imports of this file)

    return simple_tag_v4.parallel_env(**options)


def learn_and_play(agent: Agent) -> dict[str, Any]:
    """Train two policies, play in one world, in which agent 1 dies, and train on."""
    nets = networks()
    optimizer = optimizer_of(nets)
    policies, rank = Policies(agent, nets, optimizer), agent.rank
    for step in range(STEPS):
        policies.backward({name: losses(nets[name], x) for name, x in samples(rank, step).items()})
        optimizer.step()
    result: dict[str, Any] = {"weights": weights(nets)}
    normal = policies.normalize({"agent": torch.arange(rank, rank + 3.0)} if rank else {})
    result["normal"] = {name: x.tolist() for name, x in normal.items()}
    world = SharedWorld(agent, make_world())
    observations, _ = world.reset(seed=7)
    held = []
    while world.agents:
        if len(held) == DIES_AT and agent.label == 1:
            kill_this_agent()
        held.append(world.own)
        observations, *_ = world.step({actor: (len(held) + i) % 5 for i, actor in enumerate(world.own)})
    result |= {"held": held, "last": [x.tolist() for _, x in sorted(observations.items())]}
    for parts in minibatches({"adversary": 5 + rank, "agent": 2 * rank}, count=2, epochs=3):
        policies.backward(
            {name: losses(nets[name], torch.ones(len(i), OBSERVATIONS[name]).double()) for name, i in parts.items()}
        )
        optimizer.step()
    return result | {"steps": agent.steps, "digest": agent.digest()}


@pytest.fixture(scope="module")
def ends() -> list[Any]:
    make_world()  # (so that the agents need not import it)
    return agents(len(NUMBERS), learn_and_play, keep_errors=True)


@pytest.mark.network
def test_four_agents_train_two_policies_as_one_process_does(ends: list[Any]) -> None:
    for end in (ends[0], *ends[2:]):
        for trained, expected in zip(end["weights"], train_in_one_process(), strict=True):
            assert trained == pytest.approx(expected, abs=1e-9)


@pytest.mark.network
def test_advantages_are_normalised_over_the_samples_of_all_agents(ends: list[Any]) -> None:
    everywhere = torch.tensor([1.0, 2, 3, 2, 3, 4, 3, 4, 5])
    expected = ((everywhere - everywhere.mean()) / everywhere.std())[6:].tolist()
    assert ends[0]["normal"] == {} and ends[3]["normal"]["agent"] == pytest.approx(expected, abs=1e-5)


@pytest.mark.network
def test_others_take_over_the_actors_of_an_agent_that_dies(ends: list[Any]) -> None:
    assert ends[1] == KILLED
    living = [ends[0], *ends[2:]]
    first, last = ([actor for end in living for actor in end["held"][at]] for at in (0, -1))
    actors = make_world().possible_agents
    assert sorted(first) == sorted(set(actors) - {actors[1]})
    assert sorted(last) == sorted(actors)
    assert all(len(end["held"]) == 25 and end["last"] == living[0]["last"] for end in living)


@pytest.mark.network
def test_the_others_train_on_with_equal_weights(ends: list[Any]) -> None:
    assert len({(end["steps"], end["digest"]) for end in (ends[0], *ends[2:])}) == 1
    assert ends[0]["steps"] == STEPS + 6


def compress_gradients(agent: Agent) -> list[Any]:
    """The gradient of each sample is 1, which the codec sends exactly. It could not send these numbers of samples."""
    nets = {name: nn.Linear(1, 1, bias=False) for name in ("many", "few", "none")}
    policies = Policies(agent, nets, optimizer_of(nets), strategy="allreduce(codec=int4)")
    policies.backward({name: nets[name](torch.ones(number, 1)) for name, number in (("many", 100), ("few", 1))})
    return [None if net.weight.grad is None else float(net.weight.grad) for net in nets.values()]


@pytest.mark.network
def test_a_policy_with_few_samples_gets_their_mean_also_if_gradients_are_compressed() -> None:
    for many, few, none in agents(2, compress_gradients):
        assert [many, few] == pytest.approx([1.0, 1.0], abs=0.1) and none is None


def test_policies_say_what_they_cannot_train() -> None:
    alone = stretto.join(environ={})
    nets = networks()
    with pytest.raises(UsageError, match="have a parameter in common"):
        Policies(alone, {"one": nets["agent"], "other": nets["agent"]})
    with pytest.raises(UsageError, match="without parameter servers"):
        Policies(alone, nets, strategy="asp")
    policies = Policies(alone, nets, optimizer_of(nets), strategy="local_sgd(4)")
    with pytest.raises(UsageError, match="no policy 'prey'; there are adversary, agent"):
        policies.backward({"prey": torch.ones(1)})


def test_a_world_needs_a_seed_and_an_action_for_each_own_actor() -> None:
    world = SharedWorld(stretto.join(environ={}), make_world())
    with pytest.raises(UsageError, match="give all agents the same seed"):
        world.reset()
    world.reset(seed=1)
    with pytest.raises(UsageError, match="there is no action for adversary_0"):
        world.step({"agent_0": 1})


@pytest.mark.slow
def test_an_action_that_is_nan_does_not_reach_the_world() -> None:
    world = SharedWorld(stretto.join(environ={}), make_world(continuous_actions=True))
    world.reset(seed=1)
    with pytest.raises(ScriptFailed, match="agent 0, step 0 of the episode: the action of adversary_0 is NaN"):
        world.step({actor: [float("nan")] * 5 for actor in world.own})


def play_with_own_seed(agent: Agent) -> None:
    world = SharedWorld(agent, make_world(continuous_actions=True))
    world.reset(seed=1)
    world.step({actor: [0.0, 0.5, 0.0, 0.0, 1.0] for actor in world.own})
    world.reset(seed=agent.rank)
    world.step({actor: [0.0, 0.5, 0.0, 0.0, 1.0] for actor in world.own})


@pytest.mark.network
def test_worlds_that_differ_are_noticed() -> None:
    ends = agents(2, play_with_own_seed, link="shm", keep_errors=True)
    assert all(isinstance(end, Disagreement) and "the worlds of agents 0 and 1 differ" in str(end) for end in ends)
