"""Lets each agent train on the rollouts of all agents, so that they exchange no gradients.

Many networks of reinforcement learning are so small that a step takes hardly longer with the samples of all agents than
with a part of them. Then it is quicker to exchange what was seen, once in each update, than gradients in each of its
steps. All agents draw the same minibatches, and compute the same steps.

On one machine only the first agent computes them, and the others copy the result. So they do not take processor time
from it.

Where processors round differently, weights drift apart. So each rollout comes with a checksum of the policy that has
acted and of its optimizer. If these differ, all agents continue with those of the first one.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import numpy as np
import torch
from stable_baselines3 import A2C, PPO
from stable_baselines3.common.buffers import RolloutBuffer
from stable_baselines3.common.on_policy_algorithm import OnPolicyAlgorithm

from stretto.agent.agent import Agent
from stretto.errors import Diverged
from stretto.rl.rows import gather_rows
from stretto.rl.sb3.normalizer import NormalizerStatistics
from stretto.rl.sb3.policy_state import OptimizerState, checksum, copy_from_first, flat_weights
from stretto.rl.sb3.rollout import SharedRollout
from stretto.rl.updates import Updates

_TRAINED: Final = ("observations", "actions", "values", "log_probs", "advantages", "returns")
"""The arrays of a rollout buffer with which a policy is trained."""
_PRESENT, _NEEDS_GRADIENTS, _TAKES_COPIES, _SEED, _CHECKSUM, _UPDATES = range(6)
"""The numbers before the rollout of each agent: 1; whether it needs an update that exchanges gradients; whether another
agent can train for it; a random number; a checksum of its policy and optimizer; and how often it has passed over a
rollout, which PPO may end early."""


class JointRollout:
    """The rollouts of all agents.

    Args:
        statistics: of ``VecNormalize``, if it is used. They are combined in the same exchange.
        needs_exchange: returns whether this agent has something to tell the others for which they must exchange
            gradients: a wish to save a checkpoint, to end the training, or to change the strategy. Agents that wait
            join then, too.
    """

    def __init__(
        self,
        model: OnPolicyAlgorithm,
        agent: Agent,
        statistics: NormalizerStatistics | None,
        needs_exchange: Callable[[], bool],
    ) -> None:
        self._model, self._agent, self._statistics, self._needs_exchange = model, agent, statistics, needs_exchange
        self._has_usual_update = type(model).train in (PPO.train, A2C.train)  # (others may change more than the policy)

    def train(self, updates: Updates, train: Callable[[], None]) -> bool:
        """Call ``train``, the method of the algorithm, with the rollouts of all agents and without exchanges.

        Returns:
            False if the agents are to exchange gradients in this update. Then nothing is done.

        Raises:
            Diverged: the weights are not finite after the update.
        """
        model = self._model
        rows = None if self._agent.is_waiting or self._agent.is_catching_up else self._exchange()
        if rows is None:
            return False
        with updates.without_exchanges():
            if all(row.numbers[_TAKES_COPIES] for row in rows):
                self._let_first_train(updates, lambda: self._train(rows, train))
            else:
                self._train(rows, train)
        if not flat_weights(model).isfinite().all():
            raise Diverged(f"environment step {model.num_timesteps:,}: the weights of the policy are not finite")
        return True

    def _train(self, rows: Sequence[Row], train: Callable[[], None]) -> None:
        """Train on the rollouts of all agents."""
        model, before = self._model, self._model.rollout_buffer
        with same_random_numbers(int(rows[0].numbers[_SEED]), model.device):
            batch_size = getattr(model, "batch_size", None)
            model.rollout_buffer = SharedRollout(
                join_rollouts(before, [row.arrays for row in rows]),
                self._agent,
                batch_size and batch_size * len(rows),
                getattr(model, "n_epochs", 1),
                normalizes=False,
            )
            try:
                train()
            finally:
                model.rollout_buffer = before

    def _let_first_train(self, updates: Updates, train: Callable[[], None]) -> None:
        """Call ``train`` on the first agent only, and copy the result to the others. If it dies, the next one trains.

        On one machine this leaves the processor to it, where all would compute the same.
        """
        model, agent, has_trained, is_complete = self._model, self._agent, False, False
        while not is_complete and not agent.is_waiting:
            if agent.rank == 0 and not has_trained:
                train()
                has_trained = True
            counts = torch.tensor([model._n_updates, updates.steps])
            with agent.loop.waiting():
                is_complete = copy_from_first(agent, model, counts, is_new=has_trained)
        if is_complete and not has_trained:
            model._n_updates, steps = counts.tolist()
            updates.add_steps(steps)
            model._update_learning_rate(model.policy.optimizer)

    def _exchange(self) -> list[Row] | None:
        """Return the rollout of each agent; None if the agents are to exchange gradients instead."""
        model, buffer = self._model, self._model.rollout_buffer
        needs_exchange = self._needs_exchange() or buffer.generator_ready  # (a callback has rearranged the arrays)
        can_copy = self._has_usual_update and OptimizerState(model.policy.optimizer).is_complete
        takes_copies = can_copy and self._agent.link == "shm"
        numbers = [1, needs_exchange, takes_copies, np.random.randint(1 << 31), checksum(model), model._n_updates]
        buffers = [] if self._statistics is None else [b.numpy() for b in self._statistics.buffers()]
        own = [np.array(numbers, dtype=np.int64), *buffers, *arrays_of(buffer)]
        with self._agent.loop.waiting():
            rows = [Row(parts, len(buffers)) for parts in gather_rows(self._agent, own) if parts[0][_PRESENT]]
        if len({tuple(row.numbers[_CHECKSUM:]) for row in rows}) > 1:
            self._agent.broadcast(model.policy, OptimizerState(model.policy.optimizer))
            model._n_updates = int(rows[0].numbers[_UPDATES])
        if not rows or any(row.numbers[_NEEDS_GRADIENTS] for row in rows):
            return None
        if self._statistics is not None:
            for b, *values in zip(self._statistics.buffers(), *(row.statistics for row in rows), strict=True):
                b.copy_(torch.as_tensor(np.mean(values, axis=0)))
            self._agent.loop.mark_buffers_as_common()
        return rows


class Row:
    """What one agent has sent."""

    def __init__(self, parts: Sequence[np.ndarray[Any, Any]], statistics: int) -> None:
        self.numbers, self.statistics, self.arrays = parts[0], parts[1 : 1 + statistics], parts[1 + statistics :]


def arrays_of(buffer: RolloutBuffer) -> list[np.ndarray[Any, Any]]:
    """Return the arrays with which a policy is trained, of shape [steps, environments, ...]."""
    found = [getattr(buffer, name) for name in _TRAINED]
    return [x for one in found for x in (one.values() if isinstance(one, dict) else [one])]


def join_rollouts(buffer: RolloutBuffer, rollouts: Sequence[Sequence[np.ndarray[Any, Any]]]) -> RolloutBuffer:
    """Return a buffer with the rollouts of all agents, as if one process had all environments.

    Args:
        buffer: that of this agent, which stays as it is.
        rollouts: what :func:`arrays_of` returns for each agent.
    """
    joint, arrays = copy.copy(buffer), iter([np.concatenate(parts, axis=1) for parts in zip(*rollouts, strict=True)])
    joint.n_envs = buffer.n_envs * len(rollouts)
    for name in _TRAINED:
        before = getattr(buffer, name)
        setattr(joint, name, {key: next(arrays) for key in before} if isinstance(before, dict) else next(arrays))
    return joint


@contextmanager
def same_random_numbers(seed: int, device: torch.device) -> Iterator[None]:
    """Let all agents draw the same random numbers inside the context: minibatches, and what is dropped out."""
    before = np.random.get_state()
    with torch.random.fork_rng([] if device.type == "cpu" else [device], device_type=device.type):
        np.random.seed(seed)
        torch.manual_seed(seed)
        try:
            yield
        finally:
            np.random.set_state(before)
