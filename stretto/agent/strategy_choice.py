"""Which strategy is used: the one that the script asks for, or one that the agents choose (``strategy="auto"``)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, Self

from torch import nn
from torch.optim import Optimizer

from stretto.agent.components import AgentComponents
from stretto.agent.peers import Connected
from stretto.agent.prepare.validation import (
    check_models,
    check_native_allreduce,
    check_parameter_patterns,
    check_switch,
)
from stretto.core import Strategy
from stretto.core.features import load_feature
from stretto.core.logging import logger
from stretto.core.registry import parse, parse_or_check
from stretto.errors import UsageError
from stretto.strategies import allreduce
from stretto.strategies.traits import requested_kind, uses_servers


class AutoSettings(Protocol):
    """The settings of ``strategy="auto"``: :class:`stretto.autotune.Auto`."""

    def without_servers(self) -> Self: ...


type StartAuto = Callable[[AutoSettings, AgentComponents, list[nn.Module], list[Optimizer]], Strategy]
"""Lets the agents choose strategies from now on, and returns the first. :mod:`stretto.autotune.feature` provides it."""


def parse_requested(strategy: object) -> Strategy | AutoSettings:
    """Return the strategy that a script asks for, as a value or as text."""
    requested: Strategy | AutoSettings = parse_or_check(strategy, requested_kind(strategy))
    return requested


class StrategyChoice:
    """Checks the strategies that the script asks for, and starts the automatic choice."""

    def __init__(self, components: AgentComponents) -> None:
        self._components = components

    @property
    def current(self) -> Strategy:
        """The strategy that all agents use now."""
        text = self._components.state.switch_request.strategy
        if not text:
            raise UsageError("agent.strategy: there is no strategy before agent.prepare() is called")
        strategy: Strategy = parse(text, "strategy")
        return strategy

    # For prepare()

    def check_first(self, requested: Strategy | AutoSettings, models: list[nn.Module]) -> Strategy | AutoSettings:
        """Return the strategy that ``prepare()`` was given, adapted to the processes of this agent.

        Raises:
            UsageError: it cannot train these models here.
        """
        if (replica := self._components.replica) is not None:
            requested = (
                replica.adapt_strategy(requested) if isinstance(requested, Strategy) else requested.without_servers()
            )
            replica.track_copies(models, differ=not isinstance(requested, Strategy) or uses_servers(requested))
        if isinstance(requested, Strategy):
            self._check_strategy(requested, models)
        return requested

    def _check_strategy(self, strategy: Strategy, models: list[nn.Module]) -> None:
        """Raise UsageError if the strategy cannot train these models here."""
        components = self._components
        check_models(strategy, models, components.link, components.position.size)
        if components.server_count and components.position.rank == 0 and not uses_servers(strategy):
            logger.warning(
                f"{strategy} does not use the run's servers ({components.server_count}); use bsp(), ssp(4) or asp(), "
                "or start the run without servers"
            )

    def start_auto_strategy(self, auto: AutoSettings, models: list[nn.Module], optimizers: list[Optimizer]) -> Strategy:
        """Let the agents choose strategies from now on, and return the first one.

        The first process of an agent chooses for its other processes.
        """
        replica = self._components.replica
        if replica is None:
            return self._choose_first(auto, models, optimizers)
        text = str(self._choose_first(auto, models, optimizers)) if replica.leads else ""
        strategy: Strategy = parse(replica.broadcast_text(text), "strategy")
        return strategy

    def _choose_first(self, auto: AutoSettings, models: list[nn.Module], optimizers: list[Optimizer]) -> Strategy:
        """Start the automatic choice, and return the first strategy. An agent alone needs no other than allreduce."""
        components = self._components
        if not isinstance(components.peers, Connected):
            return allreduce()
        start: StartAuto = load_feature("auto")
        return start(auto, components, models, optimizers)

    # For switch()

    def request_switch(self, strategy: Strategy | str) -> None:
        """Ask all agents to change to this strategy. See :meth:`stretto.agent.Agent.switch`."""
        components = self._components
        if components.state.switch_request.chooser is not None:
            raise UsageError(
                "agent.switch() cannot be used with strategy='auto', where the agents choose: give prepare() another "
                "strategy"
            )
        chosen = parse_requested(strategy)
        if not isinstance(chosen, Strategy):
            raise UsageError(f"agent.switch(): {chosen} cannot begin during the training: give it to prepare()")
        if components.replica is not None and uses_servers(chosen):
            raise UsageError(
                f"{chosen}: an agent of several processes cannot change to parameter servers during the training: give "
                "this strategy to prepare()"
            )
        check_switch(chosen, components.state.only_prepared, components.position.data.shards)
        check_native_allreduce(chosen, components.link, components.position.size)
        check_parameter_patterns(chosen, components.state.models)
        components.switcher.request(str(chosen))
