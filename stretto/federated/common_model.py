"""The weights on the server, what the strategy remembers there, and how updates change both."""

from __future__ import annotations

import secrets
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from stretto.core.logging import logger
from stretto.errors import Diverged
from stretto.federated.aggregation import Clipped, Mean
from stretto.federated.batch_norm import BatchNormStatistics
from stretto.federated.layout import Layout
from stretto.federated.privacy import PrivateMean
from stretto.federated.randomness import Randomness
from stretto.federated.strategies.base import FederatedStrategy
from stretto.federated.updates import Update, is_finite


class CommonModel:
    """The model that all clients train.

    Args:
        strategy: the strategy.
        layout: what the weights are.
        weights: the present weights, as a vector.

    Attributes:
        memory: what the strategy remembers on the server.
        training: identifies this memory. Clients forget their own part of it when they get another text.
    """

    def __init__(self, strategy: FederatedStrategy, layout: Layout, weights: Tensor) -> None:
        self._strategy, self.layout, self.weights = strategy, layout, weights
        self.memory: dict[str, Any] = {}
        self.training = secrets.token_hex(8)
        self._statistics = BatchNormStatistics(layout)
        self._turns: dict[str, int] = {}
        """How many corrections of each client the memory holds."""
        self._past_buffers: dict[int, Tensor] = {}
        """The model's buffers at the start of former rounds, for updates that began there."""

    def correction_for(self, round_number: int) -> Tensor | None:
        """Clients begin to train for a round. Return what they get beside the weights."""
        if self._strategy.buffer is not None:
            self._past_buffers[round_number] = self.weights[self.layout.num_parameters :].clone()
        return self._strategy.task_correction(self.memory, self.layout.num_parameters)

    def forget_rounds(self, in_use: Collection[int | None]) -> None:
        """Updates can only come from these rounds."""
        self._past_buffers = {number: x for number, x in self._past_buffers.items() if number in in_use}

    def apply(self, updates: Sequence[Update], round_number: int, population: int) -> None:
        """Make the step of a round.

        Raises:
            Diverged: the weights are no longer finite.
        """
        updates = [self._discount(update, round_number) for update in updates]
        center = self._statistics.center(updates)
        if isinstance(self._strategy.aggregation, Clipped):
            # Scaled down, an update stands for a part of the way from the common statistics: distances are from there.
            center = torch.zeros_like(center)
        updates = [replace(update, change=self._statistics.add_distances(update.change, center)) for update in updates]
        self._step(self._strategy, updates, center, round_number, population)

    def apply_privately(
        self, updates: Sequence[Update], expected: float, randomness: Randomness, round_number: int, population: int
    ) -> None:
        """Make the step of a round with ``private_mean``. The strategy gets only the noisy mean.

        Args:
            updates: those that have arrived; there may be none.
            expected: the expected number of clients that were asked.
        """
        assert isinstance(self._strategy.aggregation, PrivateMean)
        changes = (self._statistics.add_distances(update.change) for update in updates)
        mean = self._strategy.aggregation.noisy_sum(changes, self.layout.numel, randomness) / expected
        update = Update(round=round_number, change=mean.to(self.layout.dtype), samples=1)
        self._step(replace(self._strategy, aggregation=Mean()), [update], 0.0, round_number, population)

    def mean_of_sum(self, total: Tensor) -> tuple[Tensor, float]:
        """Return the mean change and the number of samples for a secure sum, whose last element is that number."""
        mean = self._statistics.subtract_distances(total[:-1] / total[-1])
        return mean.to(self.layout.dtype), float(total[-1])

    def check_memories(self, updates: Mapping[str, Update], gone_for_good: Collection[str]) -> None:
        """Let everybody forget if a client has lost its part of what the strategy remembers.

        Otherwise the server's memory would hold a part that no client balances, and the training would end elsewhere.

        Args:
            updates: the updates of the round that has just ended, by client.
            gone_for_good: clients that have left, and would return under another name.
        """
        turns = {name: update.turn for name, update in updates.items() if update.turn is not None}
        lost = [name for name, turn in turns.items() if turn != self._turns.get(name, 0)]
        self._turns |= {name: turn + 1 for name, turn in turns.items()}
        if lost := lost or [name for name in gone_for_good if name in self._turns]:
            logger.warning(
                "client %r has lost what %s remembers on it, so all clients begin without memory: give it state=",
                lost[0],
                self._strategy,
            )
            self.resume(self.memory)

    def resume(self, memory: Mapping[str, Any]) -> None:
        """Continue with this memory of the server, and with clients that remember nothing."""
        self.memory, self._turns, self.training = dict(memory), {}, secrets.token_hex(8)
        self._strategy.resume(self.memory)

    def _step(
        self,
        strategy: FederatedStrategy,
        updates: Sequence[Update],
        center: Tensor | float,
        round_number: int,
        population: int,
    ) -> None:
        count = self.layout.num_parameters
        weights = strategy.apply(self.weights, updates, self.memory, parameters=count, population=population)
        weights = self._statistics.finish(weights.to(self.layout.dtype), self.weights, center)
        if not is_finite(weights):
            raise Diverged(
                f"the common weights are no longer finite after round {round_number}: lower the learning rates, or use "
                "a robust aggregation such as median"
            )
        self.weights = weights

    def _discount(self, update: Update, round_number: int) -> Update:
        """Let an update count less if the weights have changed since its client began.

        Buffers move towards those of the client. To add their change to what others have changed would go too far, and
        batch norm could get a variance of zero.
        """
        age = round_number - update.round
        if age <= 0:
            return update
        change, count = update.change.clone(), self.layout.num_parameters
        change[count:] += self._past_buffers[update.round] - self.weights[count:]
        discounted = self._statistics.add_distances(change.double()) * (1 + age) ** -0.5
        return replace(update, change=self._statistics.subtract_distances(discounted).to(change.dtype))
