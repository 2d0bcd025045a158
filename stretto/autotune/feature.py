"""What ``strategy="auto"`` provides to an agent: see :data:`stretto.agent.strategy_choice.StartAuto`."""

from __future__ import annotations

from typing import Final

from torch import nn
from torch.optim import Optimizer

from stretto.agent.components import AgentComponents
from stretto.agent.peers import Connected
from stretto.agent.strategy_choice import AutoSettings, StartAuto
from stretto.autotune.auto import Auto
from stretto.autotune.auto_strategy import AutoStrategy
from stretto.core import Strategy
from stretto.core.logging import logger
from stretto.core.registry import parse


def _start(
    auto: AutoSettings, components: AgentComponents, models: list[nn.Module], optimizers: list[Optimizer]
) -> Strategy:
    assert isinstance(auto, Auto) and isinstance(components.peers, Connected)
    auto_strategy = AutoStrategy(
        auto,
        components.position,
        components.state,
        components.peers,
        components.event_log,
        logger.info,
        step=components.step,
        processes=components.replica.size if components.replica is not None else 1,
    )
    strategy: Strategy = parse(auto_strategy.choose_first(models, components.link), "strategy")
    if optimizers:
        optimizers[-1].register_step_post_hook(auto_strategy.on_step)
    components.state.switch_request.chooser = auto_strategy
    components.loaders.meters.append(auto_strategy.meter)
    components.loss_observers.append(auto_strategy.observe_loss)
    return strategy


FEATURE: Final[StartAuto] = _start
