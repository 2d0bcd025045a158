"""Three predators chase a prey, in one world (PettingZoo's simple_tag): each process holds some of the actors.

    pip install pettingzoo mpe2
    stretto run --agents 2 examples/train_tag.py

The predators share a policy, and the prey has its own. PPO is written out here; only ``main()`` knows of other
processes.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

import torch
from mpe2 import simple_tag_v4
from torch import Tensor, nn
from torch.distributions import Categorical

import stretto
from stretto import rl

UPDATES, EPISODES, GAMMA, LAMBDA, CLIP = 60, 8, 0.95, 0.95, 0.2


class Network(nn.Module):
    """A policy, and the value of what it sees."""

    def __init__(self, observations: int, actions: int) -> None:
        super().__init__()
        self.policy = nn.Sequential(nn.Linear(observations, 64), nn.Tanh(), nn.Linear(64, actions))
        self.value = nn.Sequential(nn.Linear(observations, 64), nn.Tanh(), nn.Linear(64, 1))

    def forward(self, x: Tensor) -> tuple[Categorical, Tensor]:
        return Categorical(logits=self.policy(x)), self.value(x).squeeze(-1)


def policy_of(actor: str) -> str:
    return actor.rsplit("_", 1)[0]


def advantages(rewards: Tensor, values: Tensor) -> Tensor:
    """Generalized advantage estimation; ``values`` has one more element, since time limits end the episodes."""
    result = rewards + GAMMA * values[1:] - values[:-1]
    for t in reversed(range(len(result) - 1)):
        result[t] += GAMMA * LAMBDA * result[t + 1]
    return result


@torch.no_grad()
def play(world: rl.SharedWorld, networks: dict[str, Network], seed: int) -> tuple[dict[str, list[Any]], float]:
    """Play an episode; return what each own actor has seen and done, and the reward of the predators."""
    steps, caught = defaultdict[str, list[Any]](list), 0.0
    observations, _ = world.reset(seed=seed)
    while world.agents:
        actions = {}
        for actor in world.own:
            x = torch.as_tensor(observations[actor])
            choices, value = networks[policy_of(actor)](x)
            action = choices.sample()
            actions[actor] = int(action)
            steps[actor].append([x, action, choices.log_prob(action), value])
        observations, rewards, *_ = world.step(actions)
        for actor in actions:
            steps[actor][-1].append(torch.tensor(rewards[actor], dtype=torch.float32))
        caught += rewards["adversary_0"]
    batches = defaultdict[str, list[Any]](list)
    for actor, taken in steps.items():
        x, action, log_prob, value, reward = (torch.stack(column) for column in zip(*taken, strict=True))
        last = networks[policy_of(actor)](torch.as_tensor(observations[actor]))[1]
        advantage = advantages(reward, torch.cat([value, last[None]]))
        batches[policy_of(actor)].append((x, action, log_prob, advantage, advantage + value))
    return batches, caught


def losses(network: Network, x: Tensor, action: Tensor, before: Tensor, advantage: Tensor, target: Tensor) -> Tensor:
    """Return the loss of PPO for each sample."""
    choices, value = network(x)
    ratio = (choices.log_prob(action) - before).exp()
    gain = torch.minimum(ratio * advantage, ratio.clamp(1 - CLIP, 1 + CLIP) * advantage)
    result: Tensor = (value - target) ** 2 / 2 - gain - 0.01 * choices.entropy()
    return result


def main() -> None:
    agent = stretto.join()
    networks = {"adversary": Network(16, 5), "agent": Network(14, 5)}
    optimizer = torch.optim.Adam([p for network in networks.values() for p in network.parameters()], lr=1e-3)
    updates = rl.Updates(agent, UPDATES)
    policies = rl.Policies(agent, networks, optimizer, updates)
    world = rl.SharedWorld(agent, simple_tag_v4.parallel_env())
    for update in updates:
        found, caught = defaultdict[str, list[Any]](list), 0.0
        for episode in range(EPISODES):
            batches, reward = play(world, networks, seed=update * EPISODES + episode)
            caught += reward / EPISODES
            for name, parts in batches.items():
                found[name] += parts
        data = {name: [torch.cat(column) for column in zip(*parts, strict=True)] for name, parts in found.items()}
        for name, advantage in policies.normalize({name: columns[3] for name, columns in data.items()}).items():
            data[name][3] = advantage
        for minibatch in rl.minibatches({name: len(columns[0]) for name, columns in data.items()}, count=4, epochs=4):
            policies.backward(
                {n: losses(networks[n], *(column[i] for column in data[n])) for n, i in minibatch.items()}
            )
            optimizer.step()
        if agent.rank == 0 and update % 10 == 9:
            print(f"update {update + 1}: each predator gets {caught:.1f} in an episode")


if __name__ == "__main__":
    main()
