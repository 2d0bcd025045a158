"""One rank of the script: counts its steps, and meets the machine process inside an optimizer step when that is due."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext, suppress
from typing import Any, Final, TypeVar
from weakref import WeakKeyDictionary, ref

from torch.optim import Optimizer
from torch.utils.data import get_worker_info

from ..data import RankData
from ..messages import Arrival, Proposal, Resume
from ..settings import Settings
from ..shared.devices import check_not_captured
from .backward import BackwardPasses
from .connection import MachineConnection
from .gradient_sums import GradientSums
from .heartbeat import Heartbeat
from .iterations import Iterations, ParameterSet
from .learning_rates import LearningRates
from .mirrors import keeping_mirrors
from .model import RankModel
from .modules import Modules
from .optimizer_states import count_steps
from .optimizer_transfer import Companions
from .refusals import InnerOptimizers, UpdatesByHand
from .schedules import Schedules
from .shared_step import SharedStep

T = TypeVar("T")
_POSITION: Final = "stretto_steps"
"""In the parameter groups of a checkpoint with shared steps. SGD counts no steps, and no optimizer the skipped ones."""
_SHORT_PASS: Final = 16
_TINY_PASS: Final = 8


class Rank:
    """The hooks around each ``optimizer.step()`` of this process.

    The training begins with the first step whose learning rate is not 0. Earlier steps change no weights, and
    ``torch.distributed.checkpoint`` makes such a step before it loads a checkpoint.
    """

    def __init__(self, settings: Settings, division: RankData, modules: Modules, schedules: Schedules) -> None:
        self._settings, self._division, self._modules = settings, division, modules
        self._iterations, self.backward = Iterations(), BackwardPasses()
        self._by_hand, self._inner_optimizers = UpdatesByHand(), InnerOptimizers()
        self._model: RankModel | None = None
        self._in_backward: dict[ParameterSet, None] = {}
        """What the backward pass in progress has updated. Its hooks may call ``step()`` for each parameter."""
        self._has_ended_pass = False
        """Whether the end of the loader needs no further meeting."""
        self._attempts = 0
        """The position, with the steps that a library has skipped."""
        self._optimizers = WeakKeyDictionary[Optimizer, int]()
        self._created = 0
        self._calls = 0
        self._parts: dict[tuple[int, int], ParameterSet] = {}
        self._connection: MachineConnection | None = None
        self._is_linked = True
        """False in a process that takes no part, or no longer."""
        self._outermost: Optimizer | None = None
        """The optimizer whose step is in progress. It may call the steps of other optimizers."""
        self._part: ParameterSet | None = None
        """What that step updates; None if the step does not count."""
        self._has_arrived = False
        self._has_loaded_state = False
        self._empty_steps = 0
        """The steps before the training that had neither a learning rate nor gradients."""
        self._announced: tuple[int, bool] | None = None
        """The number that a framework has given the step in progress, and whether a checkpoint may follow."""
        self._latest: Callable[[], Optimizer | None] = lambda: None
        self._steps = 0
        """Since the last arrival."""
        self._resumed_at = self._pause_seconds = self._waited_at_start = 0.0
        self._follows_pass = False
        self._is_last = False
        self._rates: dict[str, list[Any]] = {}
        self._resume = Resume(1)
        self._learning_rates = LearningRates(settings.options.lr_factor)
        self._schedules = schedules
        self.sums = GradientSums(settings, division, self._optimizers, self._connect)
        self.step = SharedStep(division, self.sums)
        self.plateaus = WeakKeyDictionary[Any, None]()
        self.on_step: Callable[[], None] = lambda: None
        self._global_step = 0
        self._clock = self.sums.clock

    def add_optimizer(self, optimizer: Optimizer) -> None:
        """Number the optimizers in the order of their creation. The order of their steps may differ by machine."""
        if optimizer not in self._optimizers:
            self._optimizers[optimizer] = self._created
            self._created += 1
            with suppress(AttributeError):  # (a wrapper may not have called the constructor of Optimizer)
                optimizer.register_state_dict_post_hook(self._learning_rates.save_own)
                optimizer.register_state_dict_post_hook(self._save_position)
            self.sums.clock.lap()
            self._end_step()  # (an exception may have left a step of the optimizer that this one replaces)

    def _save_position(self, _: Optimizer, state: dict[str, Any]) -> None:
        parts = self._division.parts
        if self._model is not None and parts.are_shared and not parts.recipe.counts_steps:
            for group in state["param_groups"]:
                group[_POSITION] = self._global_step

    def _connect(self) -> MachineConnection:
        if self._connection is None:
            self._connection = MachineConnection(self._settings.address)
            Heartbeat(lambda: self._calls + self._division.batches, self._connection.publish_heartbeat).start()
        return self._connection

    def _end_step(self) -> None:
        self._outermost = None
        self.step.return_gradients()
        self._learning_rates.restore()

    def after_fork(self) -> None:
        """A child of a rank is no rank, and must not keep its connection open."""
        if self._connection is not None:
            self._connection.close()
            self._connection, self._is_linked = None, False

    def before_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> None:
        if not self._is_linked:
            return
        self._calls += 1
        self.add_optimizer(optimizer)
        groups, part = optimizer.param_groups, self._find_part(optimizer)
        if self._outermost is None:
            self._outermost, self._part, self._latest = optimizer, part, ref(optimizer)
            if self._model is None:
                self._before_early_step(optimizer, has_closure=any(map(callable, (*args[1:], *kwargs.values()))))
        if self._model is None:
            return
        check_not_captured("optimizer.step()")
        self._model.edits.compare()
        name, known = str(part), len(self._model.tensors)
        self._model.tensors.before_step(name, groups)
        self._inner_optimizers.check(part, has_new_tensors=len(self._model.tensors) > known)
        limits = self._schedules.find_limits(optimizer)
        self._rates[name] = self._learning_rates.apply(optimizer, name, self._resume, limits)
        if self._passes(part):
            self.step.withhold_gradients(optimizer)

    def _passes(self, part: ParameterSet) -> bool:
        """Whether this call belongs to a step that the run has made without this script."""
        return self._division.parts.passes(self._global_step + self._iterations.would_begin_step(part))

    def _find_part(self, optimizer: Optimizer) -> ParameterSet:
        number = self._optimizers[optimizer]
        key = number, next((id(p) for group in optimizer.param_groups for p in group["params"]), 0)
        if key not in self._parts:
            self._parts[key] = ParameterSet(number, sum(other == number for other, _ in self._parts))
        return self._parts[key]

    def _before_early_step(self, optimizer: Optimizer, *, has_closure: bool) -> None:
        """Begin the training, if this step can change weights."""
        groups = optimizer.param_groups
        if get_worker_info() is not None:
            self._is_linked = False
        elif any(group.get("lr") is None or float(group["lr"]) != 0 for group in groups):
            self._begin(optimizer)
        elif not has_closure and not any(p.grad is not None and p.grad.any() for g in groups for p in g["params"]):
            self._part = None
            self._empty_steps += 1

    def _begin(self, optimizer: Optimizer) -> None:
        counted = max(count_steps(optimizer), *(group.get(_POSITION, 0) for group in optimizer.param_groups))
        own = self._global_step + self._empty_steps
        self._has_loaded_state = counted > own or (own == 0 and any(optimizer.state.values()))
        if counted > own:
            self._global_step = counted
        self._iterations = Iterations()
        self._model = RankModel(self._modules, self._connect())
        self._resumed_at = self._clock.now()

    def after_step(self, optimizer: Optimizer, *_: object) -> None:
        if optimizer is not self._outermost:
            self._learning_rates.restore(optimizer)
            return
        if self._part is not None and self._is_linked:
            self.sums.check(optimizer)
        self._end_step()
        if self._part is None or not self._is_linked:
            return
        if self.backward.depth:
            self._in_backward[self._part] = None
        else:
            self._after_updates([self._part])

    def _after_updates(self, parts: Iterable[ParameterSet]) -> None:
        for part in parts:
            self._iterations.on_call(part)
            if self._iterations.begins_step:
                self._count_step()
        if self._iterations.may_be_complete:
            self._division.parts.global_step = self._global_step
        if self._connection is None or self._model is None:
            return
        self._has_ended_pass = False
        if self._connection.rank == 0:
            self._connection.publish_steps(self._steps)
        is_due = self._is_last or self.sums.needs_sync or self._steps >= (self._resume.steps or 0)
        if is_due and self._iterations.can_exchange(needs_full_sync=self._is_last):
            self._sync(self._model)
        if self._iterations.may_be_complete:
            self._model.edits.record()

    def before_backward(self, output: object) -> None:
        if self._is_linked and not self.backward.depth and self._outermost is None:
            self.backward.on_pass(output)
            if self._model is None and not self._settings.parent_has_optimizer and get_worker_info() is None:
                self._by_hand.check(output, has_optimizer=self._created > 0)
        elif not self.backward.depth:  # (in the closure of a step, as in Lightning)
            self.backward.keep_loss(output)
        self._division.on_backward()
        self.backward.depth += 1

    def after_backward(self, *, has_failed: bool) -> None:
        self.backward.depth -= 1
        if self._in_backward and not self.backward.depth and not has_failed:
            parts, self._in_backward = self._in_backward, {}
            self._after_updates(parts)
        if self._is_linked and not (self.backward.depth or has_failed) and get_worker_info() is None:
            self.step.after_backward(lambda: self.backward.loss)

    # What the adapters of frameworks tell

    def announce(self, number: int, *, needs_full_sync: bool) -> None:
        """The step with this number begins. ``needs_full_sync``: the script evaluates, saves or ends after it."""
        self._announced, self._division.parts.global_step = (number, needs_full_sync), number - 1

    def pass_step(self) -> None:
        """Count a step that the framework makes without its optimizer."""
        if (optimizer := self._latest()) is not None:
            self.step_with_scaler(optimizer, lambda: None)

    def propose_end(self) -> bool:
        """Call :meth:`end_pass` if all ranks are here. Return False if they are not."""
        if self._connection is None or not self._can_end_pass():
            return True
        is_agreed = self._connection.propose(Proposal(self._connection.ranks, self._global_step))
        if is_agreed:
            self.end_pass()
        return is_agreed

    def _can_end_pass(self) -> bool:
        is_between_steps = self._model is not None and self._is_linked and self._outermost is None
        has_ended_pass = self._has_ended_pass or (
            self._global_step == self._resume.last_full_sync and not self._is_last
        )
        return is_between_steps and not (has_ended_pass or self.has_passed)

    @property
    def has_passed(self) -> bool:
        """Whether the run has made the latest step without this script, which lacks the weights of that step."""
        return 0 < self._global_step <= self._resume.fast_forward_until - self._resume.is_active

    def on_zero_grad(self) -> None:
        """A library that skips the step that ``--steps`` names only drops the gradients."""
        if self._outermost is None and not self.backward.depth and self._attempts_last_step():
            self.end_pass()

    def end_pass(self) -> None:
        """Exchange between two steps, if the last one was skipped or could not know that it was the last."""
        if self._model is not None and self._can_end_pass():
            self._model.edits.compare()
            self._is_last = True
            self._sync(self._model)
            self._is_last = False
            self._model.edits.record()

    def _attempts_last_step(self) -> bool:
        """Return whether ``--steps`` has just been reached through skipped steps, by the count of each rank."""
        if (last := self._settings.options.last_step) is None or self._connection is None or not self._is_linked:
            return False
        before, self._attempts = self._attempts, self._global_step + self.backward.skipped_steps
        is_reached = max(before, self._global_step) < last == self._attempts
        return is_reached and self._connection.propose(Proposal(self._connection.ranks, self._global_step))

    def step_with_scaler(self, optimizer: Optimizer, step: Callable[[], T]) -> T:
        """Return ``step()``, of a ``GradScaler``. A step that it skips counts too, as it does for the script."""
        calls = self._calls
        result = step()
        if calls == self._calls and self._outermost is None and isinstance(optimizer, Optimizer):
            self.before_step(optimizer, (), {})
            self.after_step(optimizer)
        return result

    def _count_step(self) -> None:
        parts, (number, is_announced) = self._division.parts, self._announced or (self._global_step + 1, False)
        made = max(1, number - self._global_step) if self._has_arrived else 1  # (DeepSpeed skips steps unseen)
        if parts.are_shared:
            self.step.end()
        self._global_step, parts.global_step = number, number - 1
        self._announced = None
        self.on_step()
        self.backward.count_step()
        self._division.on_step()
        self._schedules.on_step()
        if self._model is None:
            return
        self._model.edits.count_step()
        if self._has_loaded_state and not self._has_arrived:
            self._division.on_resume(self._global_step)
        if not (self._has_arrived or self._steps):  # (the first step warms up, and is not timed)
            self._resumed_at = self._clock.now()
        elif self._follows_pass and not self._steps:
            self._pause_seconds = self._clock.now() - self._resumed_at
        was_postponed = self._is_last and self._steps > 0
        is_named = self._attempts_last_step() or self._global_step == self._settings.options.last_step
        self._is_last = (was_postponed or is_named or is_announced or self._ends_pass()) and not parts.passes(number)
        self._steps += made

    def _ends_pass(self) -> bool:
        """Short passes need no round each, if the framework tells when it needs the shared weights."""
        parts = self._division.parts
        is_short = parts.are_shared and parts.recipe.counts_steps and self._division.steps_per_epoch < _SHORT_PASS
        return self._division.ends_epoch and not (is_short or self._awaits_named_step())

    def _awaits_named_step(self) -> bool:
        """Return whether passes are short, and ``--steps`` says that this one is not the last."""
        is_short = 0 < self._division.steps_per_epoch < _TINY_PASS and not self._settings.shares
        return is_short and self._has_arrived and self._global_step < (self._settings.options.last_step or 0)

    def on_loader_end(self) -> None:
        if not self._awaits_named_step():
            self.end_pass()

    def _sync(self, model: RankModel) -> None:
        arrival = self._describe()
        needs_mirrors = arrival.needs_full_sync and len(self._optimizers) > 1
        mirrors = keeping_mirrors(self._modules, model.tensors.living.values()) if needs_mirrors else nullcontext()
        with self._clock.stopped(), mirrors:
            resume = model.sync(arrival, list(self._optimizers), Companions(self.backward.scaler, list(self.plateaus)))
        if not self._has_arrived:
            self._waited_at_start = self._clock.waited
        self.sums.follow(resume.all_reduces)
        self._follows_pass, self._pause_seconds = arrival.needs_full_sync, 0.0
        # A machine with one batch more or less may call a further optimizer, and meet again. Then this one must, too.
        meets_again = self._iterations.may_go_on and self._settings.options.strategy is None
        self._has_ended_pass = self._is_last and not meets_again
        self._has_arrived, self._steps, self._resumed_at = True, 0, self._clock.now()
        if resume.steps is None:
            self._is_linked = False
        else:
            self._resume, self._global_step = resume, resume.global_step
            self._division.parts.global_step = resume.global_step
            self._division.parts.follow(resume.assignments, resume.fast_forward_until)
            self._division.on_sync(resume.data, resume.shortfall)

    def _describe(self) -> Arrival:
        rates = {name: [None if lr is None else float(lr) for lr in found] for name, found in self._rates.items()}
        loss = self.backward.loss  # (before the clock is read: what the device still computes belongs to the steps)
        return Arrival(
            rank=self._connect().rank,
            ranks=self._connect().ranks,
            global_step=self._global_step,
            steps=self._steps,
            seconds=self._clock.now() - self._resumed_at,
            needs_full_sync=self._is_last,
            loss=loss
            and loss * self._division.parts.recipe.micro_batches,  # (a framework has divided it by their number)
            used_rate=self._learning_rates.take_used(),
            pause_seconds=self._pause_seconds,
            waited_seconds=self._clock.waited - self._waited_at_start if self._has_arrived else 0.0,
            work=self._clock.describe(),
            deviation=self.sums.deviation,
            hides_gradients=self.sums.are_hidden,
            rates=rates,
            data=self._division.describe(),
            has_loaded_state=self._has_loaded_state,
            is_elastic_restart=os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0",
        )
