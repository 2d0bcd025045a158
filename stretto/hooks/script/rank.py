"""Connects PyTorch's hooks in one rank to the controller of its step, and carries out what that decides."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any, TypeVar
from weakref import WeakKeyDictionary, ref

import torch
from torch.optim import Optimizer
from torch.utils.data import get_worker_info

from ..data.rank_data import RankData
from ..intercept import points
from ..intercept.patch import Function
from ..messages.leader import Briefing, TrainingHistory
from ..messages.rounds import Arrival, Proposal
from ..settings import Settings
from ..shared.devices import DeviceLag, check_not_captured
from ..shared.evaluations import find_loss
from ..shared.features import Feature
from ..shared.torch_internals import count_ranks, find_rank, is_elastic_restart
from ..shared.unrecorded import unrecorded
from ..step.optimizer_calls import ParameterSet
from ..step.values import EpochProgress
from .gradients.backward import BackwardPasses
from .gradients.exchange import GradientExchange
from .gradients.losses import StepLosses
from .gradients.overflows import Overflows
from .gradients.pairs import BatchPairs
from .history.own_state import OwnState
from .history.past import Past
from .history.rank_history import RankHistory
from .history.schedule_states import ScheduleStates
from .history.verdict import Verdict
from .link.connection import MachineConnection
from .link.crashes import CrashMark
from .link.heartbeat import Heartbeat
from .link.leader import Leader
from .model.mirrors import keeping_mirrors
from .model.modules import Modules
from .model.rank_model import RankModel
from .optimizers.larger_batches import warm_up
from .optimizers.learning_rates import LearningRates
from .optimizers.randomness import OptimizerRandomness
from .optimizers.refusals import InnerOptimizers, UpdatesByHand
from .optimizers.schedules import Schedules
from .optimizers.states import count_steps
from .optimizers.transfer import SAVED_IN_REPLAY, SAVED_STEP, Companions
from .side_effects import SideEffects
from .timing import IntervalTimer, MicroBatchTimer, WorkClock
from .unannounced_saves import UnannouncedSaves

T = TypeVar("T")


class Rank:
    """The hooks around each ``backward()`` and ``optimizer.step()`` of this process.

    The training begins with the first step whose learning rate is not 0. Earlier steps change no weights, and
    ``torch.distributed.checkpoint`` makes such a step before it loads a checkpoint.
    """

    def __init__(self, settings: Settings, data: RankData, modules: Modules, schedules: Schedules) -> None:
        self._settings = settings
        self._data = data
        self._controller = data.controller
        self._modules = modules
        self._schedules = schedules
        self._learning_rates = LearningRates(settings.options.lr_factor)
        self.clock = WorkClock()
        self._lag = DeviceLag()
        self._interval = IntervalTimer(self.clock)
        self.leader = Leader(settings, data.controller, self.clock)
        self.backward = BackwardPasses()
        self.losses = StepLosses()
        self.micro_batches = MicroBatchTimer(self.clock, unrecorded(lambda: self.backward.loss))
        self.overflows = Overflows(self.backward)
        self.plateaus = WeakKeyDictionary[Any, int]()
        self._plateau_numbers = count()

        # The machine process
        self._connection: MachineConnection | None = None
        self._is_linked = True  # False in a process that takes no part, or no longer.
        self._model: RankModel | None = None  # None until the training begins.
        self.saves: UnannouncedSaves | None = None
        self._has_loaded_state = False
        self._has_replayed_checkpoint = False
        self.is_sync_in_step = True  # Whether the latest sync point was inside an optimizer step.
        self.process = ""  # See CommandProcess.name.
        self._empty_steps = 0  # Before the training, with neither a learning rate nor gradients.

        # The optimizers
        self._optimizers = WeakKeyDictionary[Optimizer, int]()
        self._created = 0
        self._calls = 0
        self._optimizers_since = 0
        self._parameter_sets: dict[tuple[int, int], ParameterSet] = {}
        self._rates: dict[str, list[Any]] = {}
        self._latest: Callable[[], Optimizer | None] = lambda: None
        self._by_hand = UpdatesByHand()
        self._inner_optimizers = InnerOptimizers()
        self.side_effects = SideEffects(modules, self._optimizers, data.controller)
        self.gradients = GradientExchange(
            data, self._optimizers, self.overflows, self.clock, self._connect, lambda: self.leader.sum_plan
        )
        self._pairs = BatchPairs(data, self.gradients)
        self._randomness = OptimizerRandomness(data.streams, lambda: self.gradients.seed)

        # What a script that catches up gets from the leader
        self._schedule_states = ScheduleStates(self._optimizers)
        schedules.on_scheduler = self._schedule_states.add_scheduler
        self.verdict = Verdict(data.controller, self._publish_false_past)
        data.shuffle.on_lack = self.verdict.fail
        self.own_state = OwnState(
            data.controller,
            self._schedule_states,
            self.wait_for_checkpoints,
            settings.undo_log,
            self.verdict,
            shuffle=data.shuffle,
            is_restarted=self.leader.is_restarted,
        )
        self.own_state.tensors.has_dropped = modules.has_dropped
        self.own_state.is_leader = lambda: self.leader.is_here and self.number == 0
        self.history = RankHistory(data.controller, self.leader, self.own_state)

        # The call of step() in progress
        self._outermost: Optimizer | None = None  # It may call the steps of other optimizers.
        self._updated: ParameterSet | None = None  # None if the call does not count.
        self._updated_in_backward: dict[ParameterSet, None] = {}  # Hooks may call step() for each parameter.

    def install(self) -> None:
        self.own_state.logs.install()
        points.BACKWARD.set(Feature.RANK, self._backward)
        points.SCALE.set(Feature.RANK, self.backward.scale)
        points.SHARDED_SCALE.set(Feature.RANK, self.backward.scale)
        points.CLIP_NORM.set(Feature.RANK, self.gradients.clip)
        points.SCALER_STEP.set(Feature.RANK, self._step_scaler)
        points.NEW_LAMBDA_LR.set(Feature.RANK, self.overflows.add_scheduler)
        points.NEW_PLATEAU.set(Feature.RANK, lambda x: self.plateaus.setdefault(x, next(self._plateau_numbers)))
        if self._settings.options.last_step is not None:
            points.ZERO_GRAD.set(Feature.RANK, self._zero_grad)

    @unrecorded
    def add_optimizer(self, optimizer: Optimizer) -> None:
        """Number the optimizers in the order of their creation. The order of their steps may differ by machine."""
        if optimizer in self._optimizers:
            return
        self._optimizers[optimizer] = self._created
        self._created += 1
        self._schedule_states.add_optimizer(optimizer)
        with suppress(AttributeError):  # (a wrapper may not have called the constructor of Optimizer)
            optimizer.register_state_dict_post_hook(self._learning_rates.save_own)
            optimizer.register_state_dict_post_hook(self._save_step)
        self.clock.lap()
        self._leave_optimizer()  # (an exception may have left a step of the optimizer that this one replaces)

    @property
    def past(self) -> Past:
        return self.own_state.past

    @property
    def optimizers(self) -> list[Optimizer]:
        return list(self._optimizers)

    def find_number(self, optimizer: Any) -> int | None:
        """Return None for an object that the hooks have not seen as an optimizer."""
        return self._optimizers.get(optimizer)

    @property
    def trained_ids(self) -> set[int]:
        """The ``id`` of each tensor that an optimizer has trained, also one that the script has dropped since."""
        return set() if self._model is None else set(self._model.tensors.ids)

    @property
    def trained_tensors(self) -> Mapping[str, torch.Tensor]:
        """Those of them that live, by name."""
        return {} if self._model is None else self._model.tensors.living

    @property
    def number(self) -> int:
        """That of this rank. A script may have left its process group by now."""
        return find_rank() if self._connection is None else self._connection.rank

    @property
    def is_training(self) -> bool:
        """Whether this process has an optimizer, and takes part in the run."""
        return self._is_linked and bool(self._optimizers) and get_worker_info() is None

    @property
    def is_in_optimizer(self) -> bool:
        return self._outermost is not None

    def _save_step(self, _: Optimizer, state: dict[str, Any]) -> None:
        controller = self._controller
        has_uncounted_steps = controller.division.is_in_lockstep and not controller.training.recipe.counts_steps
        if self._model is not None and has_uncounted_steps:
            has_weights = controller.orders.may_save or self.past.continues_save
            for group in state["param_groups"]:
                group[SAVED_STEP] = controller.counter.global_step
                if not has_weights:
                    group[SAVED_IN_REPLAY] = True

    def _connect(self) -> MachineConnection:
        if self._connection is None:
            self._connection = MachineConnection(self._settings.address, self._on_news)
            Heartbeat(lambda: self._calls + self._data.progress.batches, self._connection.publish_heartbeat).start()
        return self._connection

    def _on_news(self, news: Briefing | TrainingHistory) -> None:
        if isinstance(news, Briefing):
            self.leader.follow(news)
        else:
            self.history.receive(news)

    def after_fork(self) -> None:
        """A child of a rank is no rank, and must not keep its connection open."""
        self.leader.after_fork()
        if self._connection is not None:
            self._connection.close()
            self._connection = None
            self._is_linked = False

    # backward()

    def _backward(self, proceed: Function, tensors: Any, /, *args: Any, **kwargs: Any) -> None:
        self._before_backward(tensors[0] if isinstance(tensors, (list, tuple)) and tensors else tensors)
        try:
            if (factor := self._controller.work.loss_scale(self._data.slices.latest)) != 1:
                with torch.enable_grad():
                    tensors = tensors * factor if isinstance(tensors, torch.Tensor) else [x * factor for x in tensors]
            proceed(tensors, *args, **kwargs)
            points.BACKWARD_END.fire()
        finally:
            self.gradients.end_backward()
        self._after_backward()

    def _before_backward(self, output: object) -> None:
        if self._is_linked and self._outermost is None:
            self.backward.count_pass()
            if self._model is None and not self._settings.parent_has_optimizer and get_worker_info() is None:
                self._by_hand.check(output, has_optimizer=self._created > 0)
        if self.saves is not None:
            self.saves.before_backward()
        self._data.progress.on_training()
        if self._is_linked:
            self._count_loss(output)
            self.gradients.begin_backward()

    def skip_backward(self) -> None:
        """Count a backward pass that another machine computes."""
        if self.saves is not None:
            self.saves.before_backward()
        self.backward.count_pass()
        self._data.progress.on_training()

    def _count_loss(self, output: object) -> None:
        if (loss := self.backward.keep_loss(output)) is not None:
            fraction = self._controller.work.batch_fraction(self._data.slices.latest)
            self.losses.add(loss, fraction, None if self._outermost is None else self._calls)

    def report_evaluation(self, metrics: Mapping[str, object]) -> None:
        """Publish the loss of an evaluation. A script that lags has evaluated old weights."""
        if self._connection is None or not self._controller.orders.may_save:
            return
        if (loss := find_loss(metrics)) is not None:
            self._connection.publish_evaluation(self._controller.counter.global_step, loss)

    def _publish_false_past(self) -> None:
        if self._connection is not None:
            self._connection.publish_false_past()

    def _after_backward(self) -> None:
        if updated := self._updated_in_backward:
            self._updated_in_backward = {}
            self._after_updates(updated)
        if self._is_linked and get_worker_info() is None:
            self.micro_batches.extend()
            self.side_effects.after_micro_batch(may_go_on=True)
            if self._controller.after_backward() and self.gradients.has_gradients:
                self._complete_pass()

    def _complete_pass(self) -> None:
        """All-reduce. A loop with filled slices then has the loss of the whole batch, so all machines decide alike."""
        slices = self._data.slices
        own = self.backward.loss  # That waits for the device, whose time belongs to the step.
        if own is None or not slices.are_cut or slices.fills is None or self._controller.orders.has_whole_steps:
            self.gradients.complete()
            return
        scale = self._controller.work.loss_scale(slices.latest)
        loss = self.gradients.complete(own * scale if scale else 0.0, attach=self.backward.pack_slice)
        if self._controller.all_reduce.is_needed and count_ranks() == 1 and slices.verdict.keeps_loss:
            self.backward.replace_loss(float(loss))
        self.backward.end_slice(self.gradients.attachments)

    # optimizer.step()

    @unrecorded
    def before_step(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        """Return the arguments for the step, if they are to change."""
        if not self._is_linked:
            return None
        points.BEFORE_UPDATE.fire()
        self._calls += 1
        self.add_optimizer(optimizer)
        if (self._optimizers[optimizer], 0) not in self._parameter_sets.values() and get_worker_info() is None:
            points.FIRST_UPDATE.fire(optimizer)
        parameters = self._find_parameter_set(optimizer)
        if is_outermost := self._outermost is None:
            self._outermost = optimizer
            self._updated = parameters
            self._latest = ref(optimizer)
            closures = [*filter(callable, (*args[1:], *kwargs.values()))]
            self.past.before_step(optimizer, closures)
            if has_closure := bool(closures):  # (its forward pass comes too late for the survey of the modules)
                self._modules.uses.give_up()
            self._modules.uses.calls.stop()
            if self._model is None:
                self._before_early_step(optimizer, has_closure=has_closure)
            if has_closure:
                points.BEFORE_CLOSURE.fire()
        if self._model is None:
            return None
        self._refuse_swapped_tensors(parameters)
        check_not_captured("optimizer.step()")
        self._model.edits.compare()
        name = str(parameters)
        known = len(self._model.tensors)
        self._model.tensors.before_step(name, optimizer.param_groups)
        self._inner_optimizers.check(parameters, has_new_tensors=len(self._model.tensors) > known)
        limits = self._schedules.find_limits(optimizer)
        orders = self._controller.orders
        self._rates[name] = self._learning_rates.apply(optimizer, name, orders.latest, limits, self._count_batches())
        if self._controller.all_reduce.skips_update:
            self.gradients.withhold(optimizer)
            return self.gradients.after_gradients(optimizer, args, kwargs, self.gradients.withhold)
        if not orders.may_update(parameters):
            self.gradients.withhold(optimizer)
        elif is_outermost and (paired := self._pairs.before_step(optimizer, args, kwargs)):
            return self._randomness.before_step(optimizer, *paired) or paired
        return self._randomness.before_step(optimizer, args, kwargs)

    def _refuse_swapped_tensors(self, parameters: ParameterSet) -> None:
        """Refuse, on a machine that trains alone, an optimizer that swaps its parameters within a step."""
        controller = self._controller
        is_first_set = controller.training.has_begun_alone and not (controller.syncs.has_synced or parameters.number)
        if is_first_set and ParameterSet(parameters.optimizer, 1) in self._parameter_sets.values():
            controller.all_reduce.give_up("an optimizer that steps once for each group of weights, as in DeepSpeed")

    def _count_batches(self) -> float:
        """Return for how many of the script's steps this update stands."""
        orders = self._controller.orders
        if orders.turn is None or not self._controller.all_reduce.is_needed:
            return 1.0
        return warm_up(orders.turn.length, self._controller.counter.current_step - (orders.latest.turns_since or 0))

    def _find_parameter_set(self, optimizer: Optimizer) -> ParameterSet:
        number = self._optimizers[optimizer]
        key = number, next((id(p) for group in optimizer.param_groups for p in group["params"]), 0)
        if key not in self._parameter_sets:
            if (number, 0) not in self._parameter_sets.values():
                self._optimizers_since = self._controller.counter.global_step + 1
            self._parameter_sets[key] = ParameterSet(number, sum(other == number for other, _ in self._parameter_sets))
        return self._parameter_sets[key]

    def _before_early_step(self, optimizer: Optimizer, *, has_closure: bool) -> None:
        """Begin the training, if this step can change weights."""
        groups = optimizer.param_groups
        if get_worker_info() is not None:
            self._is_linked = False
        elif any(group.get("lr") is None or float(group["lr"]) != 0 for group in groups):
            self._begin_training(optimizer)
        elif not has_closure and not any(p.grad is not None and p.grad.any() for g in groups for p in g["params"]):
            self._updated = None
            self._empty_steps += 1

    def _begin_training(self, optimizer: Optimizer) -> None:
        counted = max(count_steps(optimizer), *(group.get(SAVED_STEP, 0) for group in optimizer.param_groups))
        seen = self._controller.counter.global_step + self._empty_steps
        self._has_loaded_state = counted > seen or (seen == 0 and any(optimizer.state.values()))
        marks = [group.pop(SAVED_IN_REPLAY, False) for group in optimizer.param_groups]
        self._has_replayed_checkpoint = any(marks)
        self._controller.counter.begin_training(loaded_steps=counted if counted > seen else None)
        self._model = RankModel(self._modules, self._connect(), self.own_state.tensors)
        CrashMark(self._connect()).wait_for_verdict()
        self.own_state.list_module_tensors = partial(self._model.list_untrained, self._optimizers)
        if self._connect().ranks == 1:  # (of several ranks, usually only one saves)
            self.saves = UnannouncedSaves(
                self._controller,
                self.leader,
                self._model.tensors,
                self.before_save,
                self.own_state.before_unannounced_save,
            )

    @unrecorded
    def after_step(self, optimizer: Optimizer, *_: object) -> None:
        if optimizer is not self._outermost:
            self._learning_rates.restore(optimizer)
            return
        if self._updated is None or not self._is_linked:
            self._leave_optimizer()
            return
        self.gradients.check(optimizer)
        self._leave_optimizer()
        if points.BACKWARD.is_running:
            self._updated_in_backward[self._updated] = None
        else:
            self._after_updates([self._updated])

    def _leave_optimizer(self) -> None:
        self._outermost = None
        self._randomness.after_step()
        self.gradients.give_back()
        self._learning_rates.restore()

    def _step_scaler(self, proceed: Function, scaler: object, /, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        return self.step_with_scaler(optimizer, lambda: proceed(scaler, optimizer, *args, **kwargs))

    def step_with_scaler(self, optimizer: Optimizer, step: Callable[[], T]) -> T:
        """Return ``step()``, of a ``GradScaler``. A step that it skips counts too, as it does for the script."""
        calls = self._calls
        result = step()
        if calls == self._calls and self._outermost is None and isinstance(optimizer, Optimizer):
            self.before_step(optimizer, (), {})
            self.after_step(optimizer)
        return result

    def skip_optimizer_step(self, named: Optimizer) -> None:
        """Count a step that a framework fast-forwards through without its optimizer."""
        optimizer = named if named in self._optimizers else self._latest()  # (the hooks do not see every wrapper)
        if optimizer is not None:
            self.step_with_scaler(optimizer, lambda: None)

    def _after_updates(self, updated: Iterable[ParameterSet]) -> None:
        controller = self._controller
        for parameters in updated:
            is_new_step = controller.counter.is_new_step(parameters)
            if is_new_step:
                self._tell_observers()
            controller.end_step(parameters, self._epoch)
            if is_new_step and self._model is not None:
                if self._has_loaded_state and not controller.syncs.has_synced:
                    self._data.on_resume(controller.counter.global_step)
                if self._has_attempted_last_step():
                    controller.syncs.request_full_sync()
        if self._connection is None or self._model is None:
            return
        if self._connection.rank == 0:
            self._connection.publish_steps(controller.syncs.steps_since_sync)
            self._connection.publish_unfinished(controller.training.is_run_by_trainer or self.leader.is_leaving)
        for scheduler in self.plateaus:
            self._schedule_states.add_scheduler(scheduler, is_new=False)
        self.own_state.after_step(is_repeating=self._data.is_repeating)
        points.AFTER_UPDATE.fire()
        self.leader.signals.watch(self._connection)
        step = controller.counter.global_step
        has_trained = not controller.orders.fast_forwards(step)  # (until then, the script lacks some of the last save)
        if controller.training.is_alone and has_trained and self._connection.is_save_due(step):
            controller.syncs.request_sync()
        if controller.syncs.is_due:
            self._sync(self._model)
        points.AFTER_SYNC.fire()
        # Between all-reduces, a round compares all weights, and has no outer step that an edit could mislead.
        makes_local_steps = not (controller.all_reduce.is_enabled or controller.orders.is_fast_forwarding)
        if controller.counter.is_step_complete and makes_local_steps:
            self._model.edits.record()
        if self.saves is not None:
            self.saves.after_step()

    def _tell_observers(self) -> None:
        """Tell all that count or time the steps that one has ended."""
        if self._controller.division.is_in_lockstep:
            work = self._controller.work
            workload = work.workload
            if self._controller.orders.find_turns(self._controller.counter.current_step) is not None:
                turn = self._controller.orders.turn
                self.clock.end_turn(is_idle=turn is not None and turn.batch is None)
            else:
                self._lag.end_step(self.backward.device if workload else None)
                self.clock.end_step(workload, is_whole=work.is_whole and self._controller.syncs.has_synced)
            self.micro_batches.end_step(workload)
        points.STEP_END.fire()
        self.backward.count_step()
        self.losses.end_step(self._controller.work.contributed_micro_batches)
        self._data.on_step()
        self._schedules.on_step()
        if self._model is not None:
            self._model.edits.count_step()
            if not self._controller.syncs.steps_since_sync:
                self._interval.after_first_step()

    @property
    def _epoch(self) -> EpochProgress:
        return EpochProgress(self._data.progress.steps_per_epoch, self._data.progress.ends_epoch)

    # The end of a framework's training

    def wait_for_checkpoints(self) -> None:
        """Wait for those that were saved while this script was away."""
        if self._connection is not None and not self.leader.is_leaving:
            with self.clock.stopped():
                self._connection.wait_for_checkpoints()

    def end_training(self, *, has_failed: bool = False) -> None:
        """From now on, the script may exit without counting as lost, unless the training has failed."""
        points.TRAINING_END.fire()
        if self._connection is not None:
            self._connection.publish_unfinished(self.leader.is_leaving or has_failed)
        if (step := self.leader.find_missed_stop()) is not None and not self._controller.orders.may_save:
            self._controller.abandon_step(continue_from=step)  # (a spare learns of a stop one step late)

    def abandon_training(self, step: int, *, needs_sync: bool) -> None:
        """An error has interrupted a step. The other machines give up the training after this one."""
        self._leave_optimizer()
        self._controller.abandon_step(continue_from=step)
        if needs_sync:
            self.before_save()

    # Sync points between two steps. The last step may have been skipped, or could not know that it was the last.

    @unrecorded
    def before_save(self) -> None:
        """Give all machines the same weights. All ranks of the script must call it."""
        if self._outermost is None:
            self.own_state.before_save()
            points.BEFORE_SAVE.fire()
        if self._model is not None and self._needs_sync_before_save():
            self._model.edits.compare()
            self._sync(self._model, before_save=True)
            self._model.edits.record()

    def try_before_save(self) -> bool:
        """Call :meth:`before_save` if all ranks are here. Return False if they are not."""
        if self._needs_sync_before_save() and not self._are_all_ranks_here():
            return False
        self.before_save()
        return True

    def _needs_sync_before_save(self) -> bool:
        if self.gradients.is_sending:
            return False  # A signal handler saves inside a backward pass. All machines have these weights.
        if self.leader.is_leaving and self._controller.all_reduce.is_enabled:
            return False  # It has the weights, and the others have gone on.
        return self._is_linked and self._outermost is None and self._controller.syncs.is_due_before_save

    def wait_for_ranks(self) -> None:
        if self._connect().ranks > 1:
            self._are_all_ranks_here()

    def _are_all_ranks_here(self) -> bool:
        connection = self._connect()
        return connection.propose(Proposal(connection.ranks, self._controller.counter.global_step))

    def on_epoch_end(self) -> None:
        if not self._controller.syncs.awaits_last_step(self._epoch):
            self.before_save()
        points.EPOCH_END.fire()

    def _zero_grad(self, proceed: Function, /, *args: Any, **kwargs: Any) -> None:
        """A library that skips the step that ``--steps`` names only drops the gradients."""
        proceed(*args, **kwargs)
        if self._outermost is None and not points.BACKWARD.is_running and self._has_attempted_last_step():
            self.before_save()

    def _has_attempted_last_step(self) -> bool:
        last_step = self._settings.options.last_step
        if last_step is None or self._connection is None or not self._is_linked:
            return False
        return self._controller.counter.reaches(last_step, self.backward.skipped_steps) and self._are_all_ranks_here()

    # Each sync point

    def _sync(self, model: RankModel, *, before_save: bool = False) -> None:
        if is_first := not self._controller.syncs.has_synced:
            points.BEFORE_FIRST_SYNC.fire()
        self.is_sync_in_step = not before_save
        self.own_state.logs.pass_sync_point(self._controller.counter.global_step, is_in_step=not before_save)
        points.BEFORE_SYNC.fire()
        with self._controller.interruptible(), self.past.syncing():
            self._controller.begin_sync(before_save=before_save)
            self.history.on_sync()
            if self.leader.is_restarted:
                self.own_state.check_restart(has_checkpoint=self._has_loaded_state)
            if self._controller.syncs.needs_full_sync:
                self.own_state.check_files()
            self._data.before_sync()
            self.gradients.before_sync()
            arrival = self._describe(is_in_step=not before_save)
            needs_mirrors = arrival.needs_full_sync and len(self._optimizers) > 1
            mirrors = keeping_mirrors(self._modules, model.tensors.living.values()) if needs_mirrors else nullcontext()
            with self.clock.stopped(), mirrors:
                companions = Companions(self.backward.scaler, list(self.plateaus.items()))
                orders = model.sync(arrival, list(self._optimizers), companions)
            self._interval.after_sync(is_full=arrival.needs_full_sync)
            self._controller.end_sync(orders, before_save=before_save)
            self.past.receive(orders.record, arrival.rank)
        if is_first:
            CrashMark(self._connect()).set()
        if orders.steps is None:
            self._is_linked = False
        else:
            self._data.on_sync(orders.data, orders.shortfall)
            self.own_state.after_sync(is_in_step=not before_save, has_checkpoint=self._has_loaded_state)
        self.leader.signals.after_sync()

    def _describe(self, *, is_in_step: bool) -> Arrival:
        controller = self._controller
        rates = {name: [None if lr is None else float(lr) for lr in found] for name, found in self._rates.items()}
        loss, loss_weight = self.losses.take()  # (first, since the time of the device belongs to the steps)
        is_saving = self.saves is not None and self.saves.is_syncing
        return Arrival(
            rank=self._connect().rank,
            ranks=self._connect().ranks,
            global_step=controller.counter.global_step,
            steps=controller.syncs.steps_since_sync,
            seconds=self._interval.seconds,
            needs_full_sync=controller.syncs.needs_full_sync,
            loss=loss,
            loss_weight=loss_weight,
            used_rate=self._learning_rates.take_used(),
            ignores_factor=self._learning_rates.ignores_factor,
            pause_seconds=self._interval.pause_seconds,
            waited_seconds=self._interval.waited_seconds,
            spared_seconds=self.clock.spared,
            work=self.clock.describe(),
            whole_seconds=self.clock.whole_seconds,
            parts=self.micro_batches.describe(),
            deviation=controller.training.deviation,
            hides_gradients=controller.all_reduce.hides_gradients,
            history=self.history.describe(is_in_step=is_in_step) if self._connect().rank == 0 else None,
            record=self.past.pack(),
            rates=rates,
            optimizers_since=self._optimizers_since,
            optimizer_calls=controller.counter.calls.count,
            data=replace(
                self._data.describe(),
                noise_scale=self.gradients.noise.estimate(controller.counter.global_step),
                most_batches=self._learning_rates.most_batches,
            ),
            has_loaded_state=self._has_loaded_state,
            has_replayed_checkpoint=self._has_replayed_checkpoint,
            lacks_past=self.own_state.lacks_past,
            is_unannounced=is_saving or not controller.syncs.can_admit(before_save=not is_in_step),
            takes_past_after=self.history.known_step if self.own_state.awaits_past else None,
            is_elastic_restart=is_elastic_restart(),
            process=self.process,
        )
