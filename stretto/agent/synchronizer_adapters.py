"""Adapters through which optimizer hooks and synchronizers reach the rest of the agent.

* :class:`OptimizerStepContext` tells the hooks of an optimizer how its gradients are exchanged.
* :class:`LossScale` tells the synchronizer of delayed gradients the scale of the current loss.
* :class:`BackwardAdapter` exchanges gradients during backward.
* :class:`GradientCheckingAdapter` looks for NaN and infinity in gradients that are exchanged with a delay.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator, Sequence
from typing import Any, Protocol

from torch.optim import Optimizer

from stretto.agent.communication import AgentProgress, CommunicatorAdapter, with_step_number
from stretto.agent.current_step import CurrentStep
from stretto.agent.gradient_weight import GradientWeight
from stretto.agent.prepared_models import PreparedModels
from stretto.communicator import Communicator
from stretto.core import Strategy
from stretto.core.round import RoundResult
from stretto.errors import UsageError
from stretto.training.buckets.bucket import Bucket, Requests
from stretto.training.buckets.manual_edits import ManualEdits
from stretto.training.buckets.nonfinite import NonFiniteParameters
from stretto.training.interface import BucketExchange


class StepObserver(Protocol):
    """What all synchronizers of an agent do around a step; implemented by
    :class:`stretto.agent.synchronizers.Synchronizers`.
    """

    @property
    def current_step(self) -> CurrentStep: ...
    @property
    def gradient_weight(self) -> GradientWeight: ...
    @property
    def is_alone(self) -> bool: ...
    @property
    def is_accumulating(self) -> bool: ...
    def average(self, numbers: list[float]) -> list[float]: ...
    def before_step(self, *, skip: bool, end_run: bool) -> None: ...
    def after_step(self) -> None: ...


class OptimizerStepContext:
    """How the parameters of one ``prepare()`` call are exchanged now.

    Implements :class:`stretto.agent.optimizer_hooks.StepContext`.
    """

    def __init__(self, synchronizers: StepObserver, prepared: PreparedModels) -> None:
        self._synchronizers, self._prepared = synchronizers, prepared
        self.average, self.on_closure_called, self.after_step = (
            synchronizers.average,
            synchronizers.current_step.on_closure_called,
            synchronizers.after_step,
        )

    @property
    def is_alone(self) -> bool:
        return self._synchronizers.is_alone

    @property
    def gradients_averaged(self) -> bool:
        synchronizer = self._prepared.synchronizer
        return synchronizer is not None and synchronizer.averages_gradients

    @property
    def agents_in_step(self) -> bool:
        synchronizer = self._prepared.synchronizer
        return synchronizer is not None and synchronizer.synchronous

    @property
    def batch_weight(self) -> float:
        return self._synchronizers.gradient_weight.value

    @property
    def manual_edits(self) -> ManualEdits | None:
        synchronizer = self._prepared.synchronizer
        return synchronizer.edits if synchronizer is not None else None

    @property
    def step_share(self) -> float:
        synchronizer = self._prepared.synchronizer
        trains_locally = synchronizer is not None and synchronizer.trains_locally
        return self._synchronizers.gradient_weight.step_share if trains_locally else 1.0

    def exchange_own_gradients(self, optimizer: Optimizer) -> None:
        synchronizer = self._prepared.synchronizer
        if synchronizer is None or synchronizer.backward_ran or self._synchronizers.is_accumulating or self.is_alone:
            return
        if not any(p.requires_grad and p.grad is not None for group in optimizer.param_groups for p in group["params"]):
            return
        if synchronizer.averages_gradients:
            synchronizer.release()
        else:
            synchronizer.backward_ran = True  # (the batch is trained, though without a backward pass)

    def before_step(self, *, nonfinite: bool) -> None:
        rule = self._prepared.nonfinite_check.rule
        self._synchronizers.before_step(skip=nonfinite and rule != "warn", end_run=nonfinite and rule == "raise")


class LossScale:
    """The scale of the ``GradScaler`` that was given to ``prepare()``, and the check for gradients that are not finite.

    Implements :class:`stretto.training.gradients.delayed.GradientContext`.

    Raises:
        UsageError: ``prepare()`` was given several scalers.
    """

    def __init__(self, prepared: PreparedModels, strategy: Strategy) -> None:
        scalers = prepared.scalers
        if len(scalers) > 1:
            raise UsageError(
                f"{strategy}: prepare() was given {len(scalers)} GradScalers, and gradients that are applied one step "
                "late can follow the scale of only one: use one GradScaler for all losses, or the strategy allreduce"
            )
        self._scalers, self._nonfinite_check, self.set_non_finite = (
            scalers,
            prepared.nonfinite_check,
            prepared.nonfinite_check.set_found,
        )

    @property
    def loss_scale(self) -> float:
        return self._scalers[0].get_scale() if self._scalers else 1.0

    @property
    def non_finite(self) -> NonFiniteParameters:
        return self._nonfinite_check.found


class BackwardAdapter(CommunicatorAdapter):
    """Connects a :class:`stretto.training.gradients.allreduce.GradientSynchronizer` with the communicator.

    It also looks for NaN and infinity in the gradients, before they are sent and when their mean has arrived.

    Args:
        on_new_layout: called after a backward pass in which parameters had gradients that are not exchanged yet.
    """

    def __init__(
        self,
        current_step: CurrentStep,
        on_new_layout: Callable[[PreparedModels], None],
        progress: AgentProgress,
        communicator: Communicator | None,
        prepared: PreparedModels,
    ) -> None:
        super().__init__(progress, communicator, prepared.index)
        self._current_step, self._on_new_layout, self._prepared = current_step, on_new_layout, prepared
        self._is_barrier = self._needs_new_layout = False

    def requests(self) -> Requests:
        return self._progress.requests()._replace(parameters_changed=self._prepared.models.changed)

    def all_reduce_bucket(self, index: int, count: int, bucket: Bucket) -> Callable[[], RoundResult | None]:
        assert self._communicator is not None
        if index == 0:
            self._is_barrier = self._current_step.on_gradients_sent(self._group)
            self._prepared.gradient_exchanges += 1
        check = self._prepared.nonfinite_check
        check.before_send(index, bucket)
        wait = self._communicator.all_reduce(
            self._group, bucket.flat, bucket.mean, index=index, count=count, barrier=self._is_barrier
        )

        def wait_and_check() -> RoundResult | None:
            result = with_step_number(self._progress.steps, wait)
            check.after_receive(index, bucket)
            return result

        return wait_and_check

    def on_gradients_averaged(self, result: RoundResult, requests: Requests) -> None:
        self._needs_new_layout = requests.parameters_changed
        self._progress.on_gradients_exchanged(result, requests, first=self._is_barrier)

    def on_gradients_set(self) -> None:
        if self._needs_new_layout:
            self._needs_new_layout = False
            self._on_new_layout(self._prepared)


class GradientCheckingAdapter(CommunicatorAdapter):
    """Looks for NaN and infinity in the gradients before they are sent and when their mean has arrived."""

    def __init__(
        self, progress: AgentProgress, communicator: Communicator | None, index: int, prepared: PreparedModels
    ) -> None:
        super().__init__(progress, communicator, index)
        self._prepared = prepared

    def all_reduce(self, exchanges: Sequence[BucketExchange], *, barrier: bool) -> Awaitable[RoundResult]:
        check, buckets = self._prepared.nonfinite_check, self._prepared.buckets
        for exchange in exchanges[1:]:
            check.before_send(exchange.bucket, buckets[exchange.bucket])

        def check_means() -> None:
            for exchange in exchanges[1:]:
                check.after_receive(exchange.bucket, buckets[exchange.bucket])

        return _WithCallback(super().all_reduce(exchanges, barrier=barrier), check_means)


class _WithCallback:
    """Awaits an exchange, then calls a function."""

    def __init__(self, synchronizer: Awaitable[RoundResult], callback: Callable[[], object]) -> None:
        self._exchange, self._callback = synchronizer, callback

    def __await__(self) -> Generator[Any, None, RoundResult]:
        result = yield from self._exchange.__await__()
        self._callback()
        return result
