"""What ``agent.prepare()`` does: all agents start with the same models, weights and strategy."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import torch
from torch import nn
from torch.optim import Optimizer

from stretto.agent.components import AgentComponents
from stretto.agent.prepare.first_state import copy_first_state, equal_base_weights
from stretto.agent.prepare.validation import check_arguments, check_not_in_ddp
from stretto.agent.split_models import load_split_models
from stretto.agent.strategy_choice import StrategyChoice, parse_requested
from stretto.checkpoint.state_dict import is_dtensor
from stretto.core import Strategy
from stretto.training.base_weights import find_base_weights
from stretto.training.buckets.bucket import BufferRule
from stretto.training.buckets.complex_parameters import RealPairs, with_real_parameters
from stretto.training.buckets.nonfinite import NonFiniteRule, check_rule
from stretto.training.model_state import model_digest, signature

_MODELS: Final = "the models given to prepare()"


class Preparation:
    """Prepares models and optimizers."""

    def __init__(self, components: AgentComponents, strategy_choice: StrategyChoice) -> None:
        self._components, self._strategy_choice = components, strategy_choice

    def prepare(
        self,
        objects: Sequence[Any],
        strategy: Strategy | str,
        buffers: BufferRule,
        grow: Callable[[], object] | None,
        nonfinite: NonFiniteRule,
    ) -> None:
        """Synchronize these objects from now on. See :meth:`stretto.agent.Agent.prepare`."""
        components, requested = self._components, parse_requested(strategy)
        is_first_call = not components.state.prepared
        modules = [o for o in objects if isinstance(o, nn.Module)]
        optimizers = [o for o in objects if isinstance(o, Optimizer)]
        others = [o for o in objects if not isinstance(o, nn.Module)]
        check_arguments(objects, buffers, prepared=components.modules)
        check_not_in_ddp(modules, str(requested), components.position.size)
        check_rule(nonfinite, several=components.replica is not None)
        if components.replica is not None:
            components.replica.before_prepare(modules, optimizers)
        pairs: dict[int, RealPairs] = {}
        models = [with_real_parameters(_with_local_parameters(module), pairs) for module in modules]
        requested = self._strategy_choice.check_first(requested, models)
        components.modules += modules
        rules = buffers if nonfinite == "warn" else f"{buffers}\nnonfinite {nonfinite}"
        description = signature(models, optimizers, str(requested), rules, with_build=components.needs_same_build)
        digest = self._start_from_same_state(models, others, description)
        if isinstance(requested, Strategy):
            chosen = requested
        else:
            chosen = self._strategy_choice.start_auto_strategy(requested, models, optimizers)
        components.consistency_reporter.add_optimizers(optimizers)
        if components.replica is not None:
            components.replica.on_prepared(chosen, models)
        components.synchronizers.add(chosen, models, others, buffers, nonfinite, grow)
        components.optimizer_check.add(optimizers)
        components.loaders.random_numbers.add_models(modules)
        components.loaders.random_numbers.add_optimizers(optimizers)
        components.updates_by_hand.watch()
        components.switcher.on_prepared(str(chosen), str(requested))
        if is_first_call:
            components.metrics_logger.on_prepared(optimizers)
        components.checkpointer.on_prepared()
        components.own_batches.on_prepared()
        components.event_log.event("prepare", strategy=str(chosen), buffers=buffers, digest=digest)

    def _start_from_same_state(self, models: list[nn.Module], others: list[Any], description: str) -> str:
        """Copy the state of the first agent to all, and return the checksum of all weights.

        Raises:
            Disagreement: the agents have different models, optimizers or strategies, which ``description`` lists.
        """
        state, peers = self._components.state, self._components.peers
        base = {} if state.is_split else find_base_weights(models, len(state.models))
        if peers.is_connected:
            peers.check_equal(_MODELS, description, required_to_join=True)
            state.network = self._components.measure_network()
            if not self._components.step.is_set_up_by_script:
                equal = equal_base_weights(base, self._components.position, peers)
                if copy_first_state(models, others, self._components.position, peers, self._components.guesses, equal):
                    self._components.same_samples.common_seed = torch.initial_seed()
        state.base_weights.add(base)
        digest = model_digest([*state.models, *models])
        if peers.is_connected:
            peers.check_equal("the weights after the first agent sent its own", digest)
        return digest


def _with_local_parameters(model: nn.Module) -> nn.Module:
    """Return the model with the parts of its parameters that this process holds, if it is split."""
    is_split = any(is_dtensor(p) for p in model.parameters())
    return load_split_models().with_local_parameters(model) if is_split else model
