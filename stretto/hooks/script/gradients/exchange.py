"""Does to a rank's gradients what the controller of its step decides."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, partial
from statistics import median_high
from typing import Any, Final, cast
from zlib import crc32

import torch
from torch import Tensor
from torch.optim import Optimizer

from ...data.rank_data import RankData
from ...intercept.patch import Function
from ...messages.gradients import Gradients, Proceed, Reply, ScalerState, SumPlan
from ...shared.generator_states import NoiseSource
from ...shared.reasons import Cause, because
from ...shared.torch_internals import (
    count_ranks,
    has_process_group,
    local_tensor,
    multiply_all,
    without_dispatch_modes,
)
from ...shared.unrecorded import unrecorded
from ...step.values import Contribution
from ..link.connection import MachineConnection
from ..optimizers.momentum import orthogonalizes
from ..timing import WorkClock
from .early_send import EarlySend, OrderWatch
from .measures import measure_summand
from .noise import NoiseScale
from .overflows import Overflows
from .parameters import TrainedParameters, parameters_of
from .summand import GradientSummand
from .sums import Sums
from .transfer import Transfer

_FIRST_PAUSE: Final = 2
"""So many all-reduces are not overlapped: the first steps may compile. The last one shows the order of the pass."""
_RECENT_STEPS: Final = 8
_NOISE_PAUSE: Final = 4
"""One in so many all-reduces measures the gradient noise, which takes a pass over the gradients."""
_SMALLEST_SCALE: Final = 2.0**-100
"""The scale of a training that keeps overflowing sinks to 0."""


def _find_scale(scaler: ScalerState | None) -> float:
    return 1.0 if scaler is None else max(scaler.scale, _SMALLEST_SCALE)


def _summand_of(transfer: Transfer) -> GradientSummand:
    assert isinstance(transfer.summand, GradientSummand)
    return transfer.summand


def _is_closure(x: object) -> bool:
    return callable(x) and not isinstance(x, torch.nn.Module)


def has_closure(args: Any, kwargs: Any) -> bool:
    """Return whether these arguments of an optimizer's ``step()`` have one."""
    return any(map(_is_closure, (*args[1:], *kwargs.values())))


class GradientExchange:
    """A rank's side of the all-reduce: it offers the gradients, and puts the result in their place.

    Args:
        find_plan: returns the number with which the plan of the all-reduces goes on.
    """

    def __init__(
        self,
        data: RankData,
        optimizers: Iterable[Optimizer],
        overflows: Overflows,
        clock: WorkClock,
        connect: Callable[[], MachineConnection],
        find_plan: Callable[[], int],
    ) -> None:
        self._data = data
        self._controller = data.controller
        self._optimizers = optimizers
        self._overflows = overflows
        self._clock = clock
        self._connect = connect
        self._find_plan = find_plan
        self._reduced: set[int] | None = None
        """The ``id`` of each parameter whose gradient was in an all-reduce; None before the first one."""
        self._early: EarlySend | None = None
        self._watch: OrderWatch | None = None
        self._order: tuple[object, tuple[int, ...]] = None, ()
        """Some parameters, and the order in which a backward pass has finished their gradients."""
        self._seed: int | None = None
        self._pause = self._pause_left = _FIRST_PAUSE
        self._all_reduces: dict[int, int] = {}
        """The all-reduces of each recent step."""
        self._noise_source = NoiseSource()
        self._withheld: list[tuple[Tensor, Tensor | None]] = []
        self.noise = NoiseScale()
        self._noise_pause = 0
        self.attachments: list[bytes] = []
        self.compute_whole_batch: Callable[[], float | None] = lambda: None

    @property
    def has_gradients(self) -> bool:
        """Whether there are gradients to all-reduce.

        Equal on all ranks, although a rank may have no shard with a gradient.
        """
        return any(p.grad is not None or has_process_group() for p in parameters_of(self._optimizers))

    @property
    def seed(self) -> int | None:
        """Equal on all machines, and new after each all-reduce; None while each machine has its own gradients."""
        controller = self._controller
        return self._seed if controller.all_reduce.is_enabled and not controller.training.is_alone else None

    @property
    def is_sending(self) -> bool:
        return self._early is not None

    @cached_property
    def _sums(self) -> Sums:
        return Sums(self._connect())

    @unrecorded
    def begin_backward(self) -> None:
        """Send early, if this pass is likely the last. Several ranks would yet average their gradients among them."""
        if self._early or self._watch or count_ranks() > 1:
            return
        if (contribution := self._controller.work.foresee_contribution()) is None:
            return
        trained = TrainedParameters(self._optimizers)
        transfer = self._begin_transfer(trained)
        if self._pause_left > 1 or not trained.can_be_watched:
            return
        if self._pause_left or self._order[0] != (trained.sizes, trained.positions):
            self._order = (trained.sizes, trained.positions), ()
            self._watch = OrderWatch(trained.parameters)
        elif transfer is not None and not transfer.written and _summand_of(transfer).layout.finished_buckets:
            self._early = EarlySend(
                transfer, _summand_of(transfer), partial(self._find_weight, contribution), self._clock
            )

    def _begin_transfer(self, trained: TrainedParameters) -> Transfer | None:
        """Return the next all-reduce, if there is a plan for these parameters."""
        sums = self._sums
        sums.renew(self._find_plan())
        plan = sums.plan
        fits = plan is not None and (plan.sizes, plan.positions) == (trained.sizes, trained.positions)
        has_same_parameters = sums.transfer is None or _summand_of(sums.transfer).trained.equals(trained)
        if plan is None or not (fits and has_same_parameters) or self._connect().is_closed:
            sums.drop_plan()
            return None
        return sums.transfer or sums.begin(GradientSummand(trained, plan.order, plan.precision))

    def exchange_early(self, attachment: bytes) -> list[bytes] | None:
        """Return that of each machine, before the backward pass. None if there is no plan that brings them."""
        transfer = self._begin_transfer(TrainedParameters(self._optimizers))
        if transfer is None or not transfer.may_send_early:
            return None
        connection = self._connect()
        with self._clock.stopped(), connection.closing_on_error():
            for _ in transfer.send_early(attachment):
                connection.wait_for_communicator(0.0)
        return None if transfer.early is None else [attachment, *transfer.early]

    def before_sync(self) -> None:
        """A round may free the memory of what is written."""
        self._sums.transfer = None

    def _find_weight(self, contribution: Contribution) -> float:
        return contribution.weight / _find_scale(self._overflows.describe())

    @property
    def _is_before_division(self) -> bool:
        """Whether the script makes its first steps alone, which must show whether an all-reduce would serve it."""
        training = self._controller.training
        return not self._controller.syncs.has_synced and training.is_alone and not training.has_begun_alone

    def _note_reached(self, parameters: Sequence[Tensor]) -> None:
        self._reduced = (self._reduced or set()) | {id(p) for p in parameters if p.grad is not None}

    def end_backward(self) -> None:
        if self._is_before_division:
            self._note_reached(parameters_of(self._optimizers))
        if self._watch is not None:
            self._order = self._order[0], self._watch.stop()
            self._watch = None
        if self._early is not None:
            try:
                with self._connect().closing_on_error():
                    self._early.stop()
                if self._early.has_failed:
                    self._discard_transfer()
            finally:
                self._early = None

    def _write(self, trained: TrainedParameters, weight: float, *, has_samples: bool) -> GradientSummand | None:
        """With a plan, write all buckets that have not left yet, and return them."""
        self._pause_left = max(0, self._pause_left - 1)
        if (transfer := self._begin_transfer(trained)) is None:
            return None
        summand = _summand_of(transfer)
        has_same_weight = not transfer.written or summand.weight == weight
        if has_same_weight:
            summand.weight = weight
            summand.has_samples = has_samples
            transfer.write_rest()
        if has_same_weight and not summand.has_changed:
            return summand
        self._discard_transfer()
        return None

    def _discard_transfer(self) -> None:
        """The gradients must then travel twice, so early sends are tried ever more rarely."""
        self._pause = self._pause_left = 4 * self._pause
        self._sums.drop_plan()

    def _offer(self, offer: Gradients, trained: TrainedParameters, weight: float, attachment: bytes) -> Proceed:
        """Wait for the communicator and for the machine process, until the gradients are those of the answer."""

        def make_summand(plan: SumPlan) -> GradientSummand:
            summand = GradientSummand(trained, plan.order, plan.precision)
            if plan.machines[plan.position] in plan.summands:
                summand.weight = weight
                summand.has_samples = self._has_samples(offer.fraction)
            return summand

        connection = self._connect()
        steps = self._sums.complete(offer, make_summand, partial(measure_summand, trained, weight), attachment)
        reply: Reply | None = None
        while True:
            try:
                request = steps.send(reply)
            except StopIteration as end:
                return cast("Proceed", end.value)
            if request is None:
                connection.wait_for_communicator(offer.seconds)
            reply = None if request is None else connection.offer(request)

    @unrecorded
    def complete(
        self,
        loss: Tensor | float = 0.0,
        compute: Callable[[Sequence[int]], Tensor] | None = None,
        inputs: tuple[float, ...] = (),
        attach: Callable[[], bytes] = bytes,
    ) -> Tensor | float:
        """Turn the accumulated gradients into those that the optimizer applies, and return the loss of the step.

        Args:
            loss: the sum of this rank's scaled losses.
            compute: computes further micro-batches, and returns the sum of their losses.
            inputs: see :class:`~stretto.hooks.messages.gradients.Gradients`.
            attach: returns what the other machines then have in ``attachments``.
        """
        self.attachments = []
        controller = self._controller
        if not controller.all_reduce.is_needed:
            factor = controller.finish_locally()
            self._multiply(factor)
            return loss * factor
        is_sliced = self._data.slices.latest is not None
        can_recompute = is_sliced if controller.work.plan is None else compute is not None and not is_sliced
        while True:
            with controller.interruptible():
                contribution = controller.contribute(can_recompute=can_recompute)
                answer = self._all_reduce(contribution, float(loss) * controller.work.summed_steps, inputs, attach())
                self._multiply(controller.on_reduced(contribution, answer))
            if not answer.recompute:
                return answer.loss if answer.is_reduced else loss * contribution.mean_factor
            if compute is not None:
                loss = loss + compute(answer.recompute)
            elif (whole_loss := self.compute_whole_batch()) is not None:
                loss = whole_loss
                controller.work.take_whole_batch()

    @without_dispatch_modes()  # (the test of the loss would take the buckets for tensors of the loop)
    def _all_reduce(
        self, contribution: Contribution, loss: float, inputs: tuple[float, ...], attachment: bytes
    ) -> Proceed:
        connection = self._connect()
        trained = TrainedParameters(self._optimizers)
        scaler = self._overflows.describe()
        scale = _find_scale(scaler)
        weight = contribution.weight / scale
        with torch.no_grad(), self._clock.stopped(), connection.closing_on_error():
            written = self._write(trained, weight, has_samples=self._has_samples(contribution.fraction))
            offer = contribution.to_message(
                rank=connection.rank,
                ranks=connection.ranks,
                all_reduces=self._count_all_reduces(contribution),
                sizes=(trained.sizes,),
                order=self._order[1] if self._order[0] == (trained.sizes, trained.positions) else (),
                is_double=trained.is_double,
                orthogonalizes=any(map(orthogonalizes, self._optimizers)),
                positions=trained.positions,
                norm=self._mask_norm(trained.measure_norm() if written is None else written.norm) / scale,
                scaler=scaler,
                is_sent=written is not None and 2 * written.early_buckets >= len(written.tiles),
                loss=loss * contribution.weight if contribution.weight else 0.0,
                deviation=self._controller.training.deviation,
                inputs=inputs,
                noise_source=self._noise_source.find(contribution.global_step) if inputs else "",
                can_go_alone=self._controller.training.runs_whole_loop and not self._controller.syncs.has_synced,
                seed=self._data.streams.seed_of_script,
                **self._describe_samples(),
                seconds=self._clock.lap(),
                origin=self._find_origin(trained),
                content=trained.digest_gradients() if connection.ranks > 1 else 0,
            )
            answer = self._offer(offer, trained, weight, attachment)
            self.attachments = self._sums.attachments if answer.is_reduced else []
            if answer.is_reduced and not (answer.recompute or offer.ordinal or offer.is_whole):
                self._measure_noise(offer, _find_scale(answer.scaler))
        self._seed = answer.seed
        if answer.scaler is not None and answer.scaler != scaler:
            has_moved_scheduler = self._overflows.adopt(answer.scaler)
            if has_moved_scheduler:
                self._controller.orders.use_own_rates()
        if not answer.recompute:
            self._note_reached(trained.parameters)
        return answer

    def _measure_noise(self, offer: Gradients, scale: float) -> None:
        """Compare this machine's gradients with the mean of all, which has just replaced them."""
        orders = self._controller.orders
        self._noise_pause = (self._noise_pause + 1) % _NOISE_PAUSE
        if self._noise_pause or not (orders.latest.measures_noise or orders.turn):
            return
        recipe = self._controller.training.recipe
        is_micro_batch = self._data.slices.are_cut and not (orders.has_whole_steps or recipe.framework)
        batches = offer.steps / (recipe.micro_batches if is_micro_batch else 1)
        norm = TrainedParameters(self._optimizers).measure_norm() / scale
        self.noise.add(offer.global_step, (offer.fraction * batches, offer.norm), (batches, norm))

    def _has_samples(self, fraction: float) -> bool:
        """If all turns of a short cycle are lost, the gradients must be zero. A ``GradScaler`` refuses None."""
        return fraction > 0 or self._controller.orders.turn is not None

    def _describe_samples(self) -> dict[str, Any]:
        orders = self._controller.orders
        if orders.has_whole_steps:
            return {"is_whole": True} if orders.turn is None else {"steps": orders.turn.length}
        if not self._data.slices.are_cut:
            return {}
        work = self._controller.work
        groups = (group for optimizer in self._optimizers for group in optimizer.param_groups)
        sliced = self._data.slices.latest if work.plan is None else work.sliced
        return {
            "is_whole": work.has_whole_batch or sliced is None,
            "rates": tuple(float(group.get("lr") or 0) for group in groups),
            "factors": work.factors,
        }

    def _count_all_reduces(self, contribution: Contribution) -> int:
        """Return the usual number. A single step may have many backward passes, as for a Fisher matrix."""
        self._all_reduces[contribution.global_step] = contribution.ordinal + 1
        if len(self._all_reduces) > _RECENT_STEPS:
            del self._all_reduces[next(iter(self._all_reduces))]
        return median_high(self._all_reduces.values())

    def _mask_norm(self, norm: float) -> float:
        """A rare reward gives a large gradient that no other machine could confirm. There, only NaN is suspect."""
        return norm * (0.0 if self._controller.training.recipe.generates else 1.0)

    def _find_origin(self, trained: TrainedParameters) -> tuple[float, ...]:
        return (crc32(self._data.recipe.shape.encode()), *trained.sketch_weights()) if self._reduced is None else ()

    @torch.no_grad()
    def _multiply(self, factor: float) -> None:
        if factor != 1:
            multiply_all([local_tensor(p.grad) for p in parameters_of(self._optimizers) if p.grad is not None], factor)

    def check(self, optimizer: Optimizer) -> None:
        """After a step, check that the optimizer has used only gradients that the all-reduce reaches."""
        all_reduce = self._controller.all_reduce
        training = self._controller.training
        stays_alone = training.is_alone and not self._is_before_division
        if not all_reduce.is_enabled or all_reduce.skips_update or stays_alone:
            return
        parameters = parameters_of([optimizer])
        used = {id(p) for p in parameters if p.grad is not None}
        # Opacus replaces .grad by what it makes of the gradients of single samples.
        has_sample_gradients = any(hasattr(p, "grad_sample") for p in parameters)
        if has_sample_gradients or not used.issubset(self._reduced or ()):
            all_reduce.give_up(type(optimizer).__name__)
        elif used and all_reduce.is_owed:
            training.note_deviation(because(Cause.UNREDUCED_STEP, self._controller.counter.current_step))

    def clip(self, proceed: Function, /, parameters: Any, *args: Any, **kwargs: Any) -> Any:
        """Check that the norm by which the script clips covers only gradients that the all-reduce reaches."""
        parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        used = {id(p) for p in parameters if p.grad is not None}
        if self._controller.all_reduce.is_needed and not used <= set(map(id, parameters_of(self._optimizers))):
            self._controller.training.note_deviation(because(Cause.CLIPS_UNTRAINED))
        return proceed(parameters, *args, **kwargs)

    def withhold(self, optimizer: Optimizer) -> None:
        """Hide an optimizer's gradients until :meth:`give_back`.

        Without gradients, an optimizer changes neither the weights nor its state.
        """
        for p in parameters_of([optimizer]):
            self._withheld.append((p, p.grad))
            p.grad = None

    def after_gradients(
        self, optimizer: Optimizer, args: Any, kwargs: Any, act: Callable[[Optimizer], None]
    ) -> tuple[Any, Any]:
        """Call ``act`` once a step has its gradients: now, or after its closure. Return the arguments of the step."""

        def compute_and_act(closure: Function, /, *args: Any, **kwargs: Any) -> Any:
            self.give_back()
            loss = closure(*args, **kwargs)
            act(optimizer)
            return loss

        def wrap(x: Any) -> Any:
            return partial(compute_and_act, x) if _is_closure(x) else x

        if not has_closure(args, kwargs):
            act(optimizer)
        return (*args[:1], *map(wrap, args[1:])), {key: wrap(x) for key, x in kwargs.items()}

    def give_back(self) -> None:
        while self._withheld:
            p, gradient = self._withheld.pop()
            p.grad = gradient
