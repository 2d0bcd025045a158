"""Creates the synchronizer for the objects of a ``prepare()`` call. Its kind depends on the strategy:

* gradients, after each backward pass: :class:`~stretto.training.gradients.allreduce.GradientSynchronizer`
* gradients that are applied one step later:
  :class:`~stretto.training.gradients.delayed.DelayedGradientSynchronizer`
* weights, after several local steps:
  :class:`~stretto.training.local.synchronizer.LocalTrainingSynchronizer`
* parameter servers: :class:`~stretto.training.servers.synchronizer.ParameterServerSynchronizer`
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from stretto.agent.communication import AgentProgress, CommunicatorAdapter, run_blocking
from stretto.agent.current_step import CurrentStep
from stretto.agent.gradient_weight import GradientWeight
from stretto.agent.prepared_models import PreparedModels
from stretto.agent.server_connection import create_server_synchronizer, start_serving
from stretto.agent.state import AgentState
from stretto.agent.synchronizer_adapters import BackwardAdapter, GradientCheckingAdapter, LossScale
from stretto.agent.validation import uses_native_allreduce
from stretto.codecs import Identity
from stretto.collectives import AllReduce
from stretto.communicator import Communicator
from stretto.core import Strategy
from stretto.core.round import BucketLayout
from stretto.parameter_server.options import ServerOptions
from stretto.training.buckets.bucket import BucketOptions, bucket_layouts
from stretto.training.buckets.exchanged_models import unfrozen
from stretto.training.buckets.parameters import parameter_infos
from stretto.training.gradients.allreduce import GradientSynchronizer
from stretto.training.gradients.delayed import DelayedGradientSynchronizer
from stretto.training.interface import status_tensors
from stretto.training.local.pseudo_gradients import PseudoGradients
from stretto.training.local.synchronizer import LocalTrainingSynchronizer
from stretto.training.synchronizer import Synchronizer


def averages_in_backward(strategy: Strategy) -> bool:
    """Whether the strategy averages gradients at the end of each backward pass."""
    return (
        strategy.signal == "gradient"
        and not strategy.landing.behind
        and not isinstance(strategy.exchange, ServerOptions)
    )


def is_plain_allreduce(strategy: Strategy) -> bool:
    """Whether gradients are summed as they are, so that the communicator can write the mean into other memory."""
    return averages_in_backward(strategy) and isinstance(strategy.exchange, AllReduce) and strategy.codec == Identity()


class SynchronizerFactory:
    """Creates synchronizers, and tells the communicator how their buckets are laid out.

    Args:
        on_new_layout: called after a backward pass in which parameters had gradients that are not exchanged yet.
    """

    def __init__(
        self,
        progress: AgentProgress,
        communicator: Communicator | None,
        state: AgentState,
        current_step: CurrentStep,
        weight: GradientWeight,
        on_new_layout: Callable[[PreparedModels], None],
    ) -> None:
        self._progress, self._communicator, self._state = progress, communicator, state
        self._current_step, self._weight, self._on_new_layout = current_step, weight, on_new_layout
        self._backward_queue: deque[GradientSynchronizer] = deque()

    def create(self, prepared: PreparedModels, strategy: Strategy, *, joining: bool) -> None:
        """Create the synchronizer of ``prepared``. An agent alone needs none if only gradients would be exchanged.

        Args:
            joining: whether this agent joins the others at its next full synchronization.
        """
        communicator = self._communicator
        server = strategy.exchange if isinstance(strategy.exchange, ServerOptions) else None
        if communicator is None and (averages_in_backward(strategy) or (server and strategy.signal == "gradient")):
            return
        options = BucketOptions(
            prepared.memory.allocate,
            separate_mean=communicator is not None
            and (communicator.needs_separate_output or is_plain_allreduce(strategy)),
            buffer_rule=prepared.buffers,
            is_first_agent=lambda: self._progress.rank == 0,
            gradient_noise=self._state.gradient_noise,
        )
        if communicator is not None:
            communicator.has_peer_exchanges = strategy.beside is not None or server is not None
            communicator.peers_in_step = server is None or server.staleness == 0
            if server is not None:
                self._state.local_parts = prepared.local_parts if strategy.signal == "pseudo_gradient" else []
                prepared.parameter_server = parameter_server = create_server_synchronizer(
                    prepared, strategy, options, communicator, self._progress, joining=joining
                )
                prepared.synchronizer = self._state.synchronizer = parameter_server
                start_serving(prepared, strategy, parameter_server, communicator, self._progress)
                return
        with unfrozen(prepared.models.exchanged.values()):
            prepared.synchronizer = synchronizer = self._create(prepared, strategy, options, joining=joining)
        synchronizer.weight = self._weight.value
        if communicator is not None:
            prepared.layouts = bucket_layouts(synchronizer.buckets, parameter_infos(prepared.models))
            status_layout = [] if averages_in_backward(strategy) else [BucketLayout(0)]
            native = communicator.needs_separate_output and uses_native_allreduce(strategy)
            communicator.configure_group(
                prepared.index, str(strategy), [*prepared.layouts, *status_layout], native=native, reset=True
            )

    def _create(
        self, prepared: PreparedModels, strategy: Strategy, options: BucketOptions, *, joining: bool
    ) -> Synchronizer:
        """Create a synchronizer for a strategy without parameter servers."""
        if averages_in_backward(strategy):
            adapter = BackwardAdapter(
                self._current_step, self._on_new_layout, self._progress, self._communicator, prepared
            )
            return GradientSynchronizer(prepared.models, options, adapter, order=self._backward_queue)
        if strategy.signal == "gradient":
            synchronizer = self._create_delayed(prepared, strategy, options, joining=joining)
        else:
            synchronizer = self._create_local_training(prepared, strategy, options, joining=joining)
        self._state.synchronizer = synchronizer
        return synchronizer

    def _create_delayed(
        self, prepared: PreparedModels, strategy: Strategy, options: BucketOptions, *, joining: bool
    ) -> Synchronizer:
        """Create a synchronizer for gradients that are applied one step late."""
        return DelayedGradientSynchronizer(
            prepared.models,
            options,
            status_tensors(options),
            GradientCheckingAdapter(self._progress, self._communicator, prepared.index, prepared),
            self._progress,
            joining=joining,
            on_backward_end=partial(self._run_delayed_exchange, prepared),
            context=LossScale(prepared, strategy),
        )

    def _run_delayed_exchange(self, prepared: PreparedModels, synchronizer: DelayedGradientSynchronizer) -> None:
        """Runs at the end of each backward pass if gradients are applied one step late."""
        self._current_step.on_all_sent()
        prepared.gradient_exchanges += self._communicator is not None
        run_blocking(synchronizer.exchange())

    def _create_local_training(
        self, prepared: PreparedModels, strategy: Strategy, options: BucketOptions, *, joining: bool
    ) -> Synchronizer:
        """Create a synchronizer for local steps."""
        status = status_tensors(options)
        pseudo_gradients = PseudoGradients(prepared.models, strategy, options)
        pseudo_gradients.edits.record()
        self._state.local_parts = prepared.local_parts
        return LocalTrainingSynchronizer(
            strategy,
            pseudo_gradients,
            status,
            CommunicatorAdapter(self._progress, self._communicator, prepared.index),
            self._progress,
            joining=joining,
            several_optimizers=len(prepared.optimizers) > 1,
        )
