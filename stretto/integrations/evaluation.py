"""What an evaluation needs that agents divide: equal models, and each agent's part of a ``DataLoader``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from torch import nn
from torch.utils.data import DataLoader

from stretto.agent.agent import Agent
from stretto.data.own_random_state import OwnRandomState
from stretto.training.model_state import model_digest

_READING_SETTINGS: Final = (
    "collate_fn",
    "num_workers",
    "pin_memory",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "prefetch_factor",
)
"""Arguments of ``DataLoader`` that do not say which samples are read."""


def share_weights(agent: Agent, models: Sequence[nn.Module]) -> None:
    """Give all agents the models of the first one, before they are prepared.

    Without it each agent would evaluate its own random weights, for example those of a new classification layer.
    """
    if len(set(agent.gather(model_digest(models)))) > 1:
        agent.broadcast(*models)


def read_order(loader: DataLoader[Any]) -> list[list[Any]]:
    """Return the indices of each batch. A loader that shuffles gives all agents the same order."""
    random_state = OwnRandomState(loader.batch_sampler)
    with random_state.active():
        random_state.seed(0, 0)
        return [list(batch) for batch in loader.batch_sampler or ()]


def read_batches(loader: DataLoader[Any], batches: list[list[Any]]) -> DataLoader[Any]:
    """Return a loader that reads these batches in the same way."""
    settings = {name: getattr(loader, name) for name in _READING_SETTINGS}
    return DataLoader(loader.dataset, batch_sampler=batches, **settings)


def divide_evenly(order: list[list[Any]], rank: int, size: int) -> list[list[Any]]:
    """Return the batches of one agent. All agents have the same number of them, so they can exchange values in each.

    In each step the first agent has the next batch, and so on. What is left for the last step is divided evenly. An
    agent has a batch less only if there are fewer samples than agents.
    """
    last_step = (len(order) - 1) // size * size
    if last_step and sum(map(len, order[last_step:])) < size:
        last_step -= size
    rest = [index for batch in order[last_step:] for index in batch]
    part = rest[len(rest) * rank // size : len(rest) * (rank + 1) // size]
    return order[rank:last_step:size] + ([part] if part else [])
