"""Several policies that learn together, such as those of predators and of prey.

Each agent has samples of some policies, or of all of them, and not equally many. So a mean over agents would be wrong:
an agent with few samples of a policy would count as much as one with many. Here each agent sends the sum of its
gradients, and how many samples it is a sum of. Divided by each other these are the mean over the samples of all agents,
whoever has contributed, as if one process had all of them.

A codec would change these numbers. So with compressed gradients the agents add them up in an exchange of their own,
and divide before they send.

All policies are exchanged together, one exchange for each minibatch, so agents cannot confuse them. An agent without
samples takes part with nothing. All agents have all policies, so none is lost if an agent dies.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from stretto.agent.agent import Agent
from stretto.autotune.auto import parse_strategy_or_auto
from stretto.codecs import Identity
from stretto.core import Strategy
from stretto.errors import UsageError
from stretto.rl.moments import add_up, apply, mean_and_deviation, sums
from stretto.strategies.server_options import ServerOptions


class Policies:
    """The policies that all agents train.

    Example:
        ```python
        networks = {"adversary": Network(16), "agent": Network(14)}
        optimizer = torch.optim.Adam([p for network in networks.values() for p in network.parameters()])
        updates = stretto.rl.Updates(agent, 500)
        policies = stretto.rl.Policies(agent, networks, optimizer, updates)
        for update in updates:
            data = act(networks)
            for parts in stretto.rl.minibatches({name: len(data[name]) for name in data}, count=4, epochs=10):
                policies.backward({name: losses(networks[name], data[name][part]) for name, part in parts.items()})
                optimizer.step()
        ```

    Args:
        agent: The agent from ``stretto.join()``.
        networks: The policies by name. They may differ in everything. Actors share parameters by using one of them.
        objects: The optimizers, and everything else that ``agent.prepare()`` takes.
        strategy: How the agents synchronize; see ``agent.prepare()``. If it has local steps, each agent must have
            samples of all policies.

    Raises:
        UsageError: The strategy cannot be used, or two policies have a parameter in common.
    """

    def __init__(
        self, agent: Agent, networks: Mapping[str, nn.Module], *objects: Any, strategy: Strategy | str = "allreduce"
    ) -> None:
        chosen = parse_strategy_or_auto(strategy)
        if not isinstance(chosen, Strategy) or isinstance(chosen.exchange, ServerOptions):
            raise UsageError(
                f"Policies(strategy={str(strategy)!r}): the agents need the mean over their samples, so take a "
                "strategy without parameter servers, such as allreduce or diloco"
            )
        self._agent, self._networks = agent, dict(networks)
        self._parameters = [list(network.parameters()) for network in self._networks.values()]
        if len({id(p) for parameters in self._parameters for p in parameters}) < sum(map(len, self._parameters)):
            raise UsageError("Policies(): two policies have a parameter in common: let their actors use one policy")
        self._checks_samples = chosen.signal != "gradient" and agent.launched_size > 1
        self._sample_counts = SampleCounts(len(self._networks))
        agent.prepare(*self._networks.values(), self._sample_counts, *objects, strategy=chosen)

    def backward(self, losses: Mapping[str, Tensor]) -> None:
        """Compute the gradients of the mean loss of each policy, over the samples of all agents.

        All agents call it equally often, also those without samples. Earlier gradients are replaced. A policy of which
        no agent has samples gets no gradients, so optimizers leave it as it is.

        Args:
            losses: For each policy the losses of this agent's samples, not averaged.

        Raises:
            UsageError: There is no such policy, or the strategy needs samples of all.
        """
        self._check_names(losses)
        counts = torch.tensor([float(losses[name].numel() if name in losses else 0) for name in self._networks])
        if self._checks_samples and not counts.all():
            missing = next(name for name, number in zip(self._networks, counts, strict=True) if not number)
            raise UsageError(
                f"this agent has no samples of policy {missing!r}, and with local steps the others would average with "
                "weights that it has not trained: use a strategy that exchanges gradients, such as allreduce"
            )
        self._checks_samples = False
        for p in (self._sample_counts.numbers, *(p for parameters in self._parameters for p in parameters)):
            p.grad = None
        strategy = self._agent.loop.strategy_of(self._sample_counts)
        if strategy.signal == "gradient" and strategy.codec != Identity():
            self._backward_of_means(losses, counts)
        else:
            self._backward_of_sums(losses, counts)

    def _backward_of_means(self, losses: Mapping[str, Tensor], counts: Tensor) -> None:
        """Exchange the numbers of samples, and then gradients that are divided by them."""
        totals = add_up(self._agent, counts.double() * self._agent.weight) / self._agent.size
        loss = self._sample_counts(torch.zeros_like(counts))
        for name, total in zip(self._networks, totals.tolist(), strict=True):
            if total and name in losses:
                loss = loss + losses[name].sum() / total
        loss.backward()

    def _backward_of_sums(self, losses: Mapping[str, Tensor], counts: Tensor) -> None:
        """Exchange the gradients together with the numbers of samples, and then divide."""
        loss = self._sample_counts(counts)
        for samples in losses.values():
            loss = loss + samples.sum()
        loss.backward()
        totals = self._sample_counts.numbers.grad
        assert totals is not None
        for parameters, total in zip(self._parameters, totals.tolist(), strict=True):
            for p in parameters:
                if p.grad is not None:
                    p.grad = p.grad.div_(total) if total else None

    def normalize(self, values: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return advantages with mean 0 and standard deviation 1 over the samples of all agents, for each policy.

        All agents call it between the same two steps.
        """
        self._check_names(values)
        own = torch.stack([sums(values.get(name, torch.empty(0))) for name in self._networks])
        moments = dict(zip(self._networks, map(mean_and_deviation, add_up(self._agent, own)), strict=True))
        return {name: apply(x, *moments[name]) for name, x in values.items()}

    def _check_names(self, values: Mapping[str, Tensor]) -> None:
        unknown = set(values) - set(self._networks)
        if unknown:
            raise UsageError(f"there is no policy {min(unknown)!r}; there are {', '.join(self._networks)}")


class SampleCounts(nn.Module):
    """Lets the number of samples travel with the gradients: it is the gradient of a parameter that nothing uses."""

    def __init__(self, policies: int) -> None:
        super().__init__()
        self.numbers = nn.Parameter(torch.zeros(policies))

    def forward(self, counts: Tensor) -> Tensor:
        """Return 0, with ``counts`` as its gradient."""
        return (self.numbers * counts).sum()


def minibatches(samples: Mapping[str, int], count: int, epochs: int = 1) -> Iterator[dict[str, Tensor]]:
    """Divide the samples of several policies into minibatches, in a random order for each epoch.

    There are ``count`` in each epoch, however many samples an agent has, so that all agents make the same steps.

    Args:
        samples: The number of samples of each policy.
        count: The number of minibatches in an epoch.
        epochs: How often each sample is used.

    Returns:
        For each minibatch the indices of its samples, by policy. There may be none.
    """
    for _ in range(epochs):
        parts = {name: torch.randperm(number).tensor_split(count) for name, number in samples.items()}
        for index in range(count):
            yield {name: part[index] for name, part in parts.items()}
