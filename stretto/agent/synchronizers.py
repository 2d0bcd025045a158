"""The synchronizers that exchange the prepared models, and what they need to know of the training loop.

Each ``prepare()`` call has a synchronizer of its own (:mod:`stretto.agent.synchronizer_factory`). The training loop
draws batches, accumulates gradients and makes optimizer steps; :class:`Synchronizers` passes that on to all of them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import nn

from stretto.agent.communication import AgentProgress
from stretto.agent.current_step import CurrentStep
from stretto.agent.gradient_weight import GradientWeight
from stretto.agent.mixed_residuals import MixedResiduals
from stretto.agent.optimizer_closures import check_closures
from stretto.agent.optimizer_hooks import OptimizerHooks
from stretto.agent.prepared_models import PreparedModels
from stretto.agent.replaced_optimizers import OptimizerCheck
from stretto.agent.state import AgentState, ExchangedBuffers
from stretto.agent.synchronizer_adapters import OptimizerStepContext
from stretto.agent.synchronizer_factory import SynchronizerFactory, averages_in_backward
from stretto.agent.unexchanged_parameters import choose_hook
from stretto.agent.validation import check_switch
from stretto.codecs import Identity
from stretto.communicator import Communicator
from stretto.core import Strategy
from stretto.core.logging import logger
from stretto.errors import UsageError
from stretto.parameter_server import ServerOptions
from stretto.training.buckets.bucket import BufferRule, exchanged_parameters
from stretto.training.buckets.exchanged_models import ExchangedModels
from stretto.training.buckets.memory import BucketMemory, private_memory
from stretto.training.buckets.nonfinite import NonFiniteCheck, NonFiniteRule
from stretto.training.buckets.parameters import parameter_infos
from stretto.training.buckets.residuals import ResidualGradients
from stretto.training.servers.gradients import ServerGradients
from stretto.training.servers.synchronizer import ParameterServerSynchronizer


class Synchronizers:
    """The synchronizers of one agent.

    Args:
        joining: whether this agent joins a training that has begun.
        on_step_without_shard: called after each optimizer step if the data does not come from ``agent.shard()``.

    Attributes:
        current_step: what the script has done since the last step.
        gradient_weight: the weight of the current batch in the mean over agents.
        is_accumulating: whether ``backward()`` only accumulates gradients now.
        has_replica_group: whether this agent consists of several processes.
        steps_left_out: how many of the next optimizer steps are not exchanged, because the others have made them before
            this agent joined.
        on_new_layout: called after a backward pass in which parameters had gradients that are not exchanged yet.
    """

    def __init__(
        self,
        progress: AgentProgress,
        communicator: Communicator | None,
        state: AgentState,
        *,
        joining: bool,
        on_step_without_shard: Callable[[], None],
    ) -> None:
        self._progress, self._communicator, self._state = progress, communicator, state
        self._joins_late, self._on_step_without_shard = joining, on_step_without_shard
        self._prepared: list[PreparedModels] = []
        self.current_step = CurrentStep(state)
        self.gradient_weight = GradientWeight(self._prepared, self.current_step, state)
        self.is_accumulating = self.has_replica_group = False
        self.steps_left_out = 0
        self.on_new_layout: Callable[[PreparedModels], None] = lambda prepared: None
        self._factory = SynchronizerFactory(
            progress,
            communicator,
            state,
            self.current_step,
            self.gradient_weight,
            self._report_new_layout,
        )
        self._optimizer_check = OptimizerCheck(self._prepared, state, lambda: not self.is_alone)
        self._mixed_residuals = MixedResiduals(self._prepared, lambda: progress.rank == 0)
        state.exchanged_buffers = self._get_exchanged_buffers

    def _report_new_layout(self, prepared: PreparedModels) -> None:
        self.on_new_layout(prepared)

    # When models are prepared, or the strategy changes

    def add(
        self,
        strategy: Strategy,
        models: list[nn.Module],
        others: list[Any],
        buffers: BufferRule,
        nonfinite: NonFiniteRule = "warn",
    ) -> None:
        """Exchange the objects of a ``prepare()`` call from now on.

        Args:
            others: the optimizers and the other objects that are not models.

        Raises:
            UsageError: the strategy of this call or of an earlier one allows only one call.
        """
        uses_servers = isinstance(strategy.exchange, ServerOptions) and strategy.signal == "gradient"
        allows_several = averages_in_backward(strategy) or (uses_servers and self.is_alone)
        if self._state.synchronizer is not None or (self._prepared and not allows_several):
            raise UsageError(
                f"{strategy}: with this strategy models are prepared once: give prepare() all at once, or train each "
                "in a run of its own"
            )
        memory = BucketMemory(models, self._communicator.allocate if self._communicator is not None else private_memory)
        residuals = ResidualGradients(exchanged_parameters(models), lambda: self.gradient_weight.value)
        nonfinite_check = NonFiniteCheck(nonfinite, models, lambda: parameter_infos(models), self._get_agent_and_step)
        prepared = PreparedModels(
            len(self._prepared), ExchangedModels(models), others, buffers, memory, residuals, strategy, nonfinite_check
        )
        self._prepared.append(prepared)
        self._state.exchanged_models.append(prepared.models)
        self._state.record_param_groups()
        self._state.residuals = self._prepared[0].residuals
        self.start(prepared, strategy, joining=self._joins_late)
        self._optimizer_check.add(prepared.optimizers)
        prepared.optimizer_hooks = OptimizerHooks(
            prepared.optimizers, nonfinite_check, OptimizerStepContext(self, prepared)
        )

    def start(self, prepared: PreparedModels, strategy: Strategy, *, joining: bool) -> None:
        """Start to exchange ``prepared`` with this strategy.

        Args:
            joining: whether this agent joins the others at its next full synchronization.
        """
        check_closures(strategy, prepared.optimizers)
        prepared.nonfinite_check.sends_zeros = prepared.nonfinite_check.rule != "warn" or (
            bool(prepared.scalers) and strategy.codec != Identity()
        )
        prepared.strategy, each_backward = strategy, averages_in_backward(strategy)
        self._state.switch_request.parameters_changed = (
            (lambda: False) if each_backward else (lambda: prepared.models.changed)
        )
        self._factory.create(prepared, strategy, joining=joining)
        if self._communicator is not None or strategy.signal == "pseudo_gradient":
            on_gradient = choose_hook(
                prepared,
                self.gradient_weight,
                each_backward=each_backward,
                has_replica_group=self.has_replica_group,
            )
            prepared.on_stop.callback(prepared.models.on_unexchanged_gradient(on_gradient))

    def stop(self, prepared: PreparedModels) -> None:
        """Stop to exchange ``prepared``, and remove all hooks."""
        for p in exchanged_parameters(prepared.models):  # (they may be views of memory that the next strategy uses)
            p.grad = p.grad.clone() if p.grad is not None else None
        if prepared.synchronizer is not None:
            prepared.synchronizer.close()
        prepared.on_stop.close()
        prepared.synchronizer = prepared.parameter_server = prepared.gradient_changes = None
        prepared.initial_values = {}
        self._state.synchronizer, self._state.local_parts = None, []
        prepared.memory.clear()

    def check_switch(self, strategy: Strategy) -> None:
        """Check that the agents can change to this strategy now.

        Raises:
            UsageError: they cannot.
        """
        check_switch(strategy, self.only_prepared, self._state.shards)

    def exchange_new_parameters(self, prepared: PreparedModels, previously_exchanged: Collection[int]) -> None:
        """Exchange the current gradients of parameters that were not exchanged before.

        Args:
            previously_exchanged: the ``id`` s of the parameters whose gradients were already exchanged in this step.
        """
        assert prepared.synchronizer is not None
        gradients = [(p, p.grad) for key, p in prepared.models.exchanged.items() if key in previously_exchanged]
        for p, _ in gradients:
            p.grad = None
        self.current_step.continue_exchange()
        prepared.synchronizer.release()
        self.current_step.exchanged.pop()
        for p, gradient in gradients:
            p.grad = gradient

    # What is prepared

    @property
    def prepared(self) -> Sequence[PreparedModels]:
        """The objects of each ``prepare()`` call."""
        return self._prepared

    @property
    def only_prepared(self) -> PreparedModels:
        """The objects of the only ``prepare()`` call.

        Raises:
            UsageError: there was no call, or more than one.
        """
        if len(self._prepared) != 1:
            raise UsageError(
                f"prepare() was called {len(self._prepared)} times, and the strategy can be changed only if it was "
                "called once: give it all models and optimizers together"
            )
        return self._prepared[0]

    @property
    def parameter_server(self) -> ParameterServerSynchronizer | None:
        """The synchronizer for parameter servers, if the strategy uses them."""
        return self._prepared[0].parameter_server if self._prepared else None

    @property
    def is_alone(self) -> bool:
        """Whether there are no other agents."""
        return self._communicator is None

    @property
    def settled(self) -> bool:
        """Whether, between two steps, all agents have equal weights and no exchange is in progress."""
        return not self.current_step.has_accumulated and (
            self._state.synchronizer is None or self._state.synchronizer.in_sync
        )

    @property
    def weights_differ(self) -> bool:
        """Whether the agents have different weights, because they have trained since the last exchange."""
        synchronizer = self._state.synchronizer
        if self._communicator is None or self._progress.size == 1 or synchronizer is None:
            return False
        return synchronizer.weights_differ

    @property
    def weighs_gradients(self) -> bool:
        """Whether all agents make each step together, so that their gradients need weights."""
        synchronizer, parameter_server = self._state.synchronizer, self.parameter_server
        trains_locally = synchronizer is not None and synchronizer.trains_locally
        return not trains_locally and (parameter_server is None or not parameter_server.weights_differ)

    def _get_exchanged_buffers(self) -> list[ExchangedBuffers]:
        """Return all model buffers that are exchanged."""
        buffers = [
            prepared.synchronizer.model_buffers for prepared in self._prepared if prepared.synchronizer is not None
        ]
        return [found for found in buffers if found is not None]

    def _get_agent_and_step(self) -> tuple[int, int]:
        """Return the label of this agent, and the current step."""
        batches, world, rank = self._progress.batches_drawn, self._progress.world, self._progress.rank
        return world.labels[rank], batches if batches is not None else self._progress.steps

    # In the training loop

    def set_weight(self, weight: float) -> None:
        """Set the weight of the next gradients. Gradients that are already accumulated keep their weight."""
        self.gradient_weight.set(weight)

    @property
    def backward_ran(self) -> bool:
        """Whether a backward pass has reached any parameter since the last :meth:`begin_batch`."""
        return any(
            prepared.synchronizer is not None and prepared.synchronizer.backward_ran for prepared in self._prepared
        )

    def begin_batch(self) -> None:
        """A batch is about to be drawn."""
        self.current_step.exchanged.clear()
        for prepared in self._prepared:
            if prepared.synchronizer is not None:
                prepared.synchronizer.backward_ran = False

    def exchange_zeros(self, indices: Sequence[int], *, send_accumulated: bool) -> None:
        """Take part in the gradient exchange of the others without a batch of one's own.

        Args:
            indices: the ``prepare()`` calls that are exchanged, in this order.
            send_accumulated: send the gradients that were accumulated before, instead of nothing.
        """
        for index in indices:
            synchronizer = self._prepared[index].synchronizer
            if synchronizer is not None:
                synchronizer.exchange_without_batch(adds=send_accumulated)

    def exchange_rest(self) -> bool:
        """If an exception has ended backward, take part in the rest of its exchange. Returns whether that was so."""
        return any([one.synchronizer is not None and one.synchronizer.exchange_rest() for one in self._prepared])

    def on_shard_created(self) -> None:
        """From now on the data comes from ``agent.shard()``."""
        self.current_step.on_shard_created()

    def on_batch_drawn(self) -> None:
        """A batch was drawn."""
        self.current_step.on_batch_drawn()
        if not any(prepared.optimizers for prepared in self._prepared):  # (no optimizer step will tell)
            self._state.data.on_batch_used()

    @contextmanager
    def accumulate(self, *, exchanged_later: bool = True) -> Iterator[None]:
        """Only accumulate gradients inside the context.

        Args:
            exchanged_later: whether they are exchanged later; not so for a backward pass that is not for training.
        """
        if exchanged_later:
            self.current_step.on_gradients_accumulated()
        before, self.is_accumulating = self.is_accumulating, True
        synchronizers = [prepared.synchronizer for prepared in self._prepared if prepared.synchronizer is not None]
        backward_ran = [synchronizer.backward_ran for synchronizer in synchronizers]
        try:
            with ExitStack() as stack:
                for synchronizer in synchronizers:
                    stack.enter_context(synchronizer.accumulate())
                yield
        finally:
            self.is_accumulating = before
            if not exchanged_later:
                for synchronizer, ran in zip(synchronizers, backward_ran, strict=True):
                    synchronizer.backward_ran = ran

    def release(self) -> None:
        """Exchange accumulated gradients without another backward pass."""
        for prepared in self._prepared:
            if prepared.synchronizer is not None:
                prepared.synchronizer.release()

    def average(self, numbers: list[float]) -> list[float]:
        """Return the means of some numbers over all agents. All agents call it at the same point."""
        if self._communicator is None:
            return numbers
        return self._communicator.average_numbers(numbers, "optimizer.step(closure)")[0]

    def before_step(self, *, skip: bool, end_run: bool) -> None:
        """The last optimizer is about to make a step.

        Args:
            skip: its gradients are not finite, and the step is to be skipped.
            end_run: for the same reason all agents are to stop.

        Raises:
            UsageError: the script has changed weights that are held by parameter servers.
        """
        self._state.data.on_batch_used()
        if self.parameter_server is not None and self.parameter_server.gradients.edits.pop_changed():
            raise UsageError(
                f"{self._prepared[0].strategy}: the script has changed weights since the last step. Servers hold the "
                "weights, so the change would be lost: load weights before prepare(); to clamp or replace them during "
                "training use a strategy without servers, such as allreduce()"
            )
        if self.parameter_server is not None and isinstance(self.parameter_server.gradients, ServerGradients):
            self.parameter_server.diverged |= end_run
            gradient_changes = self._prepared[0].gradient_changes
            if (
                gradient_changes is not None
                and not skip  # (then Stretto has set them to zero)
                and gradient_changes.found_before_step()
                and self._progress.rank == 0
                and self._progress.size > 1
            ):
                logger.warning(
                    "the script changes gradients before optimizer.step(). With parameter servers these are the "
                    "gradients of one agent, not their mean: to clip the norm of the whole batch's gradient take "
                    "allreduce()"
                )
            self._progress.run_exchange(self.parameter_server.on_optimizer_step(skip=skip))

    def after_step(self) -> None:
        """The last optimizer has made a step."""
        self.gradient_weight.end_step()
        self.current_step.end()
        if self.parameter_server is not None and isinstance(self.parameter_server.gradients, ServerGradients):
            self.parameter_server.gradients.restore_gradients()
        elif self.steps_left_out:
            self.steps_left_out -= 1
        elif self._state.synchronizer is not None:
            self._progress.run_exchange(self._state.synchronizer.on_optimizer_step())
        if self._state.batches_drawn is None:
            self._on_step_without_shard()
