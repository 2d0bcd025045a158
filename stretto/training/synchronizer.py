"""The base class of all synchronizers, through which an agent uses them whatever its strategy is."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any, ClassVar

from torch import Tensor
from torch.optim import Optimizer

from stretto.core import Schedule
from stretto.core.round import BACKWARD
from stretto.hooks.shared.manual_edits import ManualEdits
from stretto.strategies.schedules import Every
from stretto.training.buckets.bucket import Bucket
from stretto.training.buckets.model_buffers import BufferAverage, ModelBuffers
from stretto.training.interface import NO_ACCUMULATION, Accumulation


@dataclass(frozen=True, slots=True)
class Handover:
    """What a strategy with local training leaves to the next strategy.

    Attributes:
        steps: the number of steps, if batches are not drawn from ``agent.shard()``.
        momentum: the momentum of the outer optimizer, by the ``id`` of parameters.
        schedule: the schedule for which that momentum was accumulated.
    """

    steps: int = 0
    momentum: Mapping[int, Tensor] = field(default_factory=dict)
    schedule: Schedule = Every()  # noqa: RUF009


class Synchronizer:
    """The part of a strategy that runs in the training process.

    All methods have defaults, which do nothing: they are right for a strategy in which all agents always have equal
    weights, and no exchange is in progress between two steps. So an instance of this class exchanges nothing, which is
    all that an agent needs to train alone. Coroutines run without autograd.

    Attributes:
        stored_as: the name of the class in checkpoints. It must never change.
        exchanges_between_steps: whether the coroutines have anything to do. If not, an exchange ends with its backward.
        regular_call: what error messages call the exchange of each step.
        uses_servers: whether parameter servers hold the weights.
        saves_within_step: whether a checkpoint leaves out the open batches, and so need not wait for their step.
        keeps_weights_equal: whether all agents have equal weights after each step of the optimizer.
        averages_gradients: whether ``.grad`` is a mean over agents after ``backward()``.
        synchronous: whether agents wait for each other in every step.
        asynchronous: whether agents make different numbers of steps between two synchronizations.
        has_open_pass: whether the last pass has ended within a step whose samples this strategy still holds.
        accumulation: with local steps, what the agents have said about it in the latest exchange.
        buckets: the buckets that are exchanged; empty with parameter servers, which have others.
        model_buffers: the model buffers that are exchanged.
        weight: the weight of this agent's next gradients in the mean.
        accumulated_share: the mean weight of their batches, if they were accumulated over several.
        backward_ran: set to True when backward reaches a parameter.
        sends_after_backward: returns whether buckets wait for the end of backward, which makes other exchanges.
    """

    stored_as: ClassVar[str] = "NoneType"
    exchanges_between_steps: ClassVar[bool] = False
    regular_call: ClassVar[str] = BACKWARD
    uses_servers: ClassVar[bool] = False
    saves_within_step: ClassVar[bool] = False
    keeps_weights_equal: ClassVar[bool] = True
    averages_gradients: ClassVar[bool] = False
    synchronous: bool = False
    asynchronous: bool = False
    has_open_pass: bool = False
    accumulation: Accumulation = NO_ACCUMULATION
    buckets: Sequence[Bucket] = ()
    model_buffers: ModelBuffers | BufferAverage | None = None
    weight: float = 1.0
    accumulated_share: float | None = None
    backward_ran: bool = False
    sends_after_backward: Callable[[], bool] = staticmethod(lambda: False)

    @property
    def in_sync(self) -> bool:
        """Whether all agents have equal weights, and no exchange is in progress."""
        return True

    @property
    def is_consistent(self) -> bool:
        """Whether all state of this agent belongs to the same point of the training, so that it can be saved."""
        return True

    @property
    def weights_differ(self) -> bool:
        """Whether agents may have trained different weights since they last had equal ones."""
        return False

    @property
    def trains_locally(self) -> bool:
        """Whether the agent's own optimizer updates weights that only this agent has."""
        return False

    @property
    def averages_with_peers_only(self) -> bool:
        """Whether parameters are averaged with some peers only, and never over all agents while they train."""
        return False

    @property
    def edits(self) -> ManualEdits | None:
        """Finds out whether the script has changed weights between two steps, if that matters."""
        return None

    def close(self) -> None:
        """Exchange nothing any more."""

    # In backward

    def exchange_after_backward(self) -> None:
        """Backward has reached a parameter: exchange gradients when it ends, if the strategy does that."""

    def accumulate(self) -> AbstractContextManager[None]:
        """Inside the ``with`` block, backward only accumulates gradients."""
        return nullcontext()

    def release(self) -> None:
        """Exchange the accumulated gradients now, without another backward."""

    def exchange_without_batch(self, *, adds: bool) -> None:
        """The script has skipped a batch: take part in an exchange that the others make in backward.

        Args:
            adds: send the gradients that were accumulated before. Else nothing is sent.
        """

    def exchange_rest(self) -> bool:
        """Take part in the rest of an exchange that an exception in backward has interrupted.

        Returns whether there was one.
        """
        return False

    # Around the optimizer step

    def check_new_optimizer(self, optimizer: Optimizer) -> None:
        """Raise ``UsageError`` if this optimizer cannot take the place of a prepared one."""

    async def before_optimizer_step(self, *, skip: bool = False, end_run: bool = False) -> None:
        """The last optimizer is about to make a step.

        Args:
            skip: its gradients are not finite, and the step is to be skipped.
            end_run: for the same reason all agents are to stop.
        """

    def restore_gradients(self) -> None:
        """The last optimizer has made a step: put back the gradients that were hidden from it."""

    def on_earlier_optimizer_step(self) -> None:
        """Another optimizer than the last one has made a step."""

    async def on_optimizer_step(self) -> None:
        """The last optimizer has made a step."""

    # Between steps

    async def before_batch(self, end: bool) -> None:
        """The next batch is about to be drawn. ``end``: there is none."""

    async def close_pass(self) -> None:
        """All agents go on to other data, although the last pass is open."""

    async def pull(self) -> None:
        """Fetch the weights that are kept elsewhere, whatever the other agents do."""

    async def wait_for_exchange(self) -> None:
        """Wait for the exchange in progress."""

    async def synchronize(self) -> None:
        """Give all agents equal weights. All agents call this after the same batch."""

    def request_full_synchronization(self) -> None:
        """Let all agents take the mean of all weights soon, if the strategy does not do that by itself."""

    async def before_checkpoint(self) -> None:
        """All agents are about to save their parts of a checkpoint after the same batch."""
        return

    # When the strategy changes

    def handover(self) -> Handover | None:
        """Return what the next strategy needs, if anything."""
        return None

    async def take_over(self, handover: Handover) -> None:
        """Continue from the state of the last strategy. All agents have equal weights."""

    # State for joining agents and checkpoints

    def shared_tensors(self) -> dict[int, Tensor]:
        """Return, by the ``id`` of a parameter or buffer, the value that all agents share, where it is another one."""
        return {}

    def shared_state(self) -> list[Any]:
        """Return the state that all agents share, in plain values."""
        return []

    def load_shared_state(self, state: list[Any]) -> None:
        """Load :meth:`shared_state`. The models have the shared weights already."""

    async def local_state(self) -> Any:
        """Return the state of this agent alone, in plain values; None if there is none."""

    def load_local_state(self, state: Any) -> None:
        """Load what :meth:`local_state` returned."""

    async def after_resume(self) -> None:
        """All agents have loaded a checkpoint."""
