"""Starts and stops the synchronizer of each ``prepare()`` call. Its class depends on the strategy."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final

from torch import nn

from stretto.agent.prepare.optimizer_hooks import register_hooks
from stretto.agent.prepare.unexchanged_parameters import choose_hook
from stretto.agent.prepare.validation import uses_native_allreduce
from stretto.agent.servers import load_servers
from stretto.codecs import Identity
from stretto.collectives import AllReduce
from stretto.collectives.allreduce import keeps_mean_encoded
from stretto.communicator import Communicator
from stretto.core import Network, Strategy
from stretto.core.allocator import release_freed_memory
from stretto.core.devices import CPU
from stretto.core.round import BucketLayout
from stretto.errors import UsageError
from stretto.strategies import allreduce
from stretto.strategies.traits import averages_in_backward, uses_servers
from stretto.training.buckets.bucket import (
    MIN_ROUND_BYTES,
    BucketOptions,
    BufferRule,
    bucket_layouts,
    exchanged_parameters,
)
from stretto.training.buckets.exchanged_models import ExchangedModels, unfrozen
from stretto.training.buckets.memory import BucketMemory, private_memory
from stretto.training.buckets.nonfinite import NonFiniteCheck, NonFiniteParameters, NonFiniteRule
from stretto.training.buckets.parameters import parameter_infos
from stretto.training.buckets.residuals import ResidualGradients
from stretto.training.closures import check_closures
from stretto.training.exchanges import Exchanges
from stretto.training.gradients.allreduce import GradientSynchronizer
from stretto.training.gradients.delayed import DelayedGradientSynchronizer
from stretto.training.interface import status_tensors
from stretto.training.local.pseudo_gradients import PseudoGradients
from stretto.training.local.synchronizer import LocalTrainingSynchronizer
from stretto.training.peers import Peers
from stretto.training.position import Position
from stretto.training.prepared_models import PreparedModels
from stretto.training.state import TrainingState
from stretto.training.step import Step
from stretto.training.step_unit import step_unit
from stretto.training.synchronizer import Synchronizer

_LARGE_MODEL_BYTES: Final = 32 << 20


class Synchronizers:
    """Creates the synchronizers of one agent, and tells the communicator how their buckets are laid out.

    Args:
        communicator: None if the agent trains alone.
        bucket_bytes: the size of a bucket.

    Attributes:
        device: where local strategies compute the exchanges of parameters that are in CPU memory.
    """

    def __init__(
        self,
        position: Position,
        state: TrainingState,
        peers: Peers,
        step: Step,
        communicator: Communicator | None,
        bucket_bytes: int,
    ) -> None:
        self._position, self._state, self._peers, self._step = position, state, peers, step
        self._communicator, self._bucket_bytes = communicator, bucket_bytes
        self._joins_late, self.device = position.is_waiting, CPU
        self.has_idle_agents = False
        self.min_round_bytes: int | None = None
        self._backward_queue: deque[GradientSynchronizer] = deque()

    def add(
        self,
        strategy: Strategy,
        models: list[nn.Module],
        others: list[Any],
        buffers: BufferRule,
        nonfinite: NonFiniteRule,
        grow: Callable[[], object] | None,
    ) -> None:
        """Exchange the objects of a ``prepare()`` call from now on.

        Args:
            others: the optimizers and the other objects that are not models.

        Raises:
            UsageError: the strategy of this call or of an earlier one allows only one call.
        """
        state, communicator = self._state, self._communicator
        allows_several = averages_in_backward(strategy) or self._needs_no_exchange(strategy)
        if state.synchronizer.exchanges_between_steps or (state.prepared and not allows_several):
            raise UsageError(
                f"{strategy}: with this strategy models are prepared once: give prepare() all at once, or train each "
                "in a run of its own"
            )
        memory = _reserve_memory(models, communicator)
        residuals = ResidualGradients(exchanged_parameters(models), lambda: self._step.weight.value)
        nonfinite_check = NonFiniteCheck(
            nonfinite,
            models,
            lambda: parameter_infos(models),
            self._get_agent_and_step,
            lambda count: step_unit(count, self._position),
        )
        prepared = PreparedModels(
            len(state.prepared), ExchangedModels(models), others, buffers, memory, residuals, strategy, nonfinite_check
        )
        state.add(prepared, grow)
        self.start(prepared, strategy, joining=self._joins_late)
        register_hooks(self._step, prepared)
        release_freed_memory()

    def _get_agent_and_step(self) -> tuple[int, int]:
        """Return the label of this agent, and the current step."""
        position = self._position
        return position.world.labels[position.rank], position.batches_drawn or position.committed_steps

    def _needs_no_exchange(self, strategy: Strategy) -> bool:
        """Whether this agent trains alone, and the strategy would only average its gradients."""
        pushes_gradients = uses_servers(strategy) and strategy.signal == "gradient"
        return self._peers.is_alone and (averages_in_backward(strategy) or pushes_gradients)

    def start(self, prepared: PreparedModels, strategy: Strategy, *, joining: bool) -> None:
        """Start to exchange ``prepared`` with this strategy.

        Args:
            joining: whether this agent joins the others at its next full synchronization.
        """
        check_closures(strategy, prepared.optimizers)
        prepared.nonfinite_check.sends_zeros = prepared.nonfinite_check.rule != "warn" or (
            bool(prepared.scalers) and strategy.codec != Identity()
        )
        prepared.strategy = strategy
        if not self._needs_no_exchange(strategy):
            self._connect(prepared, joining=joining)
        if not self._peers.is_alone or strategy.signal == "pseudo_gradient":
            on_gradient = choose_hook(prepared, self._step.weight, is_split=self._state.is_split)
            prepared.on_stop.callback(prepared.models.on_unexchanged_gradient(on_gradient))

    def stop(self, prepared: PreparedModels) -> None:
        """Stop to exchange ``prepared``, and remove all hooks of its parameters."""
        for p in exchanged_parameters(prepared.models):  # (they may be views of memory that the next strategy uses)
            p.grad = p.grad.clone() if p.grad is not None else None
        prepared.synchronizer.close()
        prepared.on_stop.close()
        prepared.synchronizer, prepared.initial_values = Synchronizer(), {}
        prepared.memory.clear()

    def stop_compressing(self, prepared: PreparedModels) -> None:
        """Let the communicator send the buckets of ``prepared`` as they are. Its codecs keep their residuals."""
        if self._communicator is not None:
            self._communicator.configure_group(prepared.index, str(allreduce()), prepared.layouts)

    def _connect(self, prepared: PreparedModels, *, joining: bool) -> None:
        """Create the synchronizer, and configure the communicator for it."""
        strategy, communicator, step = prepared.strategy, self._communicator, self._step
        options = BucketOptions(
            prepared.memory.allocate,
            separate_mean=communicator is not None and (self._state.is_split or _writes_apart(prepared, communicator)),
            buffer_rule=prepared.buffers,
            is_first_agent=lambda: self._position.rank == 0,
            gradient_noise=self._state.gradient_noise,
            # (All parts of a split model need equally many rounds.)
            min_round_bytes=0 if self._state.is_split else self.min_round_bytes or MIN_ROUND_BYTES,
            network=self._network_between_hosts,
            hosts=lambda: self._position.world.agents.hosts,
            device=self.device,
            has_idle_agents=self.has_idle_agents,
            has_stand_ins=step.is_set_up_by_script,
        )
        exchanges = Exchanges(step, self._peers, prepared)
        if communicator is not None:
            if uses_servers(strategy):
                servers = load_servers()
                servers.start(prepared, options, self._bucket_bytes, communicator, exchanges, step, joining=joining)
                return
            communicator.has_peer_exchanges, communicator.peers_in_step = strategy.beside is not None, True
        with unfrozen(prepared.models.exchanged.values()):
            prepared.synchronizer = self._create(prepared, options, exchanges, joining=joining)
        prepared.synchronizer.weight = step.weight.value
        if communicator is not None:
            prepared.layouts = bucket_layouts(prepared.buckets, parameter_infos(prepared.models))
            status_layout = [] if averages_in_backward(strategy) else [BucketLayout(0)]
            native = communicator.needs_separate_output and uses_native_allreduce(strategy)
            communicator.configure_group(
                prepared.index, str(strategy), [*prepared.layouts, *status_layout], native=native, reset=True
            )

    def _network_between_hosts(self) -> Network | None:
        """Return None on one host, where a measured delay only says that the host was busy."""
        shares_memory = self._communicator is None or self._communicator.needs_separate_output
        return None if shares_memory or len(set(self._position.world.agents.hosts)) == 1 else self._state.network

    def _create(
        self, prepared: PreparedModels, options: BucketOptions, exchanges: Exchanges, *, joining: bool
    ) -> Synchronizer:
        """Return the synchronizer for a strategy without parameter servers."""
        strategy, models, max_bytes = prepared.strategy, prepared.models, self._bucket_bytes
        if averages_in_backward(strategy):
            return GradientSynchronizer(models, options, exchanges, order=self._backward_queue, max_bytes=max_bytes)
        status = status_tensors(options)
        if strategy.signal == "gradient":
            return DelayedGradientSynchronizer(
                models,
                options,
                status,
                exchanges,
                self._step,
                joining=joining,
                on_backward_end=exchanges.exchange_delayed,
                max_bytes=max_bytes,
                context=LossScale(prepared),
            )
        pseudo_gradients = PseudoGradients(models, strategy, options, max_bytes)
        synchronizer = LocalTrainingSynchronizer(
            strategy,
            pseudo_gradients,
            status,
            exchanges,
            self._step,
            joining=joining,
            agents=self._peers,
            optimizers=lambda: prepared.optimizers,
        )
        synchronizer.edits.record()
        return synchronizer


def _reserve_memory(models: list[nn.Module], communicator: Communicator | None) -> BucketMemory:
    if communicator is None:
        return BucketMemory(models, private_memory)
    shares_memory = communicator.needs_separate_output
    return BucketMemory(models, communicator.allocate, None if shares_memory else communicator.allocate_local)


def _writes_apart(prepared: PreparedModels, communicator: Communicator) -> bool:
    """Whether the communicator is to write the mean into other memory, and keep no copy of it.

    Then agents wait once more for each other. With a codec or with local steps that only pays for a large model.
    """
    strategy = prepared.strategy
    if keeps_mean_encoded(strategy):
        return False
    is_large = sum(p.nbytes for p in prepared.models.exchanged.values()) > _LARGE_MODEL_BYTES
    if averages_in_backward(strategy):
        pays = is_large or strategy.codec == Identity()
    else:
        pays = is_large and strategy.signal == "pseudo_gradient" and strategy.beside is None
    return communicator.needs_separate_output or (pays and isinstance(strategy.exchange, AllReduce))


class LossScale:
    """The :class:`stretto.training.gradients.delayed.GradientContext` of a ``prepare()`` call.

    Raises:
        UsageError: ``prepare()`` was given several scalers.
    """

    def __init__(self, prepared: PreparedModels) -> None:
        self._scalers, self._nonfinite_check = prepared.scalers, prepared.nonfinite_check
        if len(self._scalers) > 1:
            raise UsageError(
                f"{prepared.strategy}: prepare() was given {len(self._scalers)} GradScalers, and gradients that are "
                "applied one step late can follow the scale of only one: use one GradScaler for all losses, or the "
                "strategy allreduce"
            )

    @property
    def loss_scale(self) -> float:
        return self._scalers[0].get_scale() if self._scalers else 1.0

    @property
    def non_finite(self) -> NonFiniteParameters:
        return self._nonfinite_check.found

    def set_non_finite(self, found: NonFiniteParameters) -> None:
        self._nonfinite_check.set_found(found)
