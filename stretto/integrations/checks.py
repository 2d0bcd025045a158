"""What the integrations of all frameworks have in common."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import nn

from stretto.agent.agent import Agent
from stretto.autotune import Auto
from stretto.autotune.auto import parse_strategy_or_auto
from stretto.core import Strategy
from stretto.errors import UsageError
from stretto.strategies.server_options import ServerOptions


def check_strategy(strategy: Strategy | str) -> None:
    """Check that a framework's own training loop can use this strategy.

    Raises:
        UsageError: It uses parameter servers.
    """
    parsed = parse_strategy_or_auto(strategy)
    if isinstance(parsed, Strategy) and isinstance(parsed.exchange, ServerOptions):
        raise UsageError(
            f"{strategy}: parameter servers make the optimizer's steps, and frameworks make their own: take allreduce "
            "or diloco, or write the training loop yourself with agent.shard()"
        )


def prepare(agent: Agent, objects: Sequence[Any], strategy: Strategy | str) -> None:
    """Synchronize these objects from now on.

    Scripts train a model several times with new optimizers, for example first the last layer and then all. The agent
    knows the model then, and lets the new optimizer take the place of the earlier one.
    """
    known, requested = agent.loop.models, parse_strategy_or_auto(strategy)
    if any(not any(one is other for other in known) for one in objects if isinstance(one, nn.Module)):
        agent.prepare(*objects, strategy=strategy)
        return
    choose_already = isinstance(requested, Auto) and str(requested) == agent.loop.requested_strategy
    if not choose_already and str(requested) != str(agent.strategy):
        agent.switch(strategy)
