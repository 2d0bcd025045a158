"""Cuts a script's loop into intervals, and decides whether each is recorded or replayed."""

from __future__ import annotations

import copy
import os
import time
from collections.abc import Callable, Collection, Container, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path
from threading import get_ident
from typing import Any, Final

import torch
from torch import Tensor
from torch.optim import Optimizer

from ..data.passes import Pass
from ..data.rank_data import RankData
from ..filling.whole_values import WholeValues
from ..intercept import points
from ..intercept.patch import Function
from ..intercept.tensors import force_eager
from ..messages.leader import RecordPiece
from ..resuming.resumption import Resumption
from ..resuming.variable_watch import VariableWatch
from ..script.history.past import Past
from ..script.history.verdict import LOST_STATE, NO_RECORD
from ..script.model.modules import Modules
from ..script.rank import Rank
from ..shared.features import Feature
from ..shared.reasons import Cause, because
from ..shared.shortcuts import SKIPPING
from ..shared.torch_internals import count_ranks, has_compiled_functions, is_sharded, never_compiled
from ..shared.unrecorded import unrecorded
from .batches import SkippedBatches
from .lone_results import LoneResults
from .mode import Mode
from .output import RepeatedOutput
from .own_tensors import OwnTensors
from .reads import Reads
from .record import BATCH_SIZES, BEGUN_AT, LOSSES, Recorder
from .recorded_variables import RecordedVariables
from .replay import WITH_GRADIENT, Replay
from .saves import SavedModels
from .skipping import Skipping
from .stand_ins import StandIn, is_stand_in
from .step_calls import StepCalls
from .weight_reads import WeightReads

_UPDATES: Final = 16
"""With shared steps, the position of an interval is so many times its step, plus the earlier updates in that step."""
_CHECKED_STEP: Final = 4
_COMPUTED_STEPS: Final = 2
"""So many are not skipped at either end of a replay. Loops look at their last outputs, and draw batches ahead."""
_READS_TOO_MUCH: Final = (
    "begin at step 0, because the loop reads more values than the run can record",
    "Reduce large outputs with PyTorch before reading them",
)
_KEEPS_TOO_MUCH: Final = (
    "begin at step 0, because the loop keeps over 1 GB of its outputs",
    "Keep them in a buffer of a module",
)


class LoopPast(Past):
    """The record and the replay of one rank. ``may_skip`` is false if only computed steps keep the script's batches."""

    def __init__(
        self,
        rank: Rank,
        data: RankData,
        modules: Modules,
        pause_test: Function,
        may_skip: Callable[[], bool],
        watch: VariableWatch,
        resumption: Resumption | None,
        whole: WholeValues,
    ) -> None:
        self._resumption = resumption
        self._rank = rank
        self._data = data
        self._controller = data.controller
        self._modules = modules
        self._pause_test = pause_test
        self._may_skip = may_skip
        self._mode = mode = Mode(lambda: rank.is_in_optimizer, lambda: rank.own_state.is_in_callback)
        self._verdict = rank.verdict
        self._recorder = Recorder()
        self._replay = Replay(self._verdict)
        self._own = own = OwnTensors(mode, rank, data.controller, modules, watch.variables, whole.find_whole)
        whole.sees_loop = lambda: mode.thread == get_ident() and not mode.replays
        self._reads = Reads(mode, self._recorder, self._replay, self._verdict, own.kept, whole)
        own.operations.call = WeightReads(mode, self._recorder, self._replay, self._verdict, own.kept, whole.call).call
        whole.tape.is_of_model = own.kept.is_of_model
        own.operations.on_unfollowed_results = whole.on_unfollowed_results
        self._saves = SavedModels(mode, self._recorder, self._replay, self._verdict, rank.wait_for_checkpoints)
        may_mark = SKIPPING not in data.shortcuts.disabled
        results = None
        if resumption is not None:
            results = LoneResults(mode, self._recorder, self._replay, resumption, own.former, may_mark=may_mark)
        self._results = results
        self._skipping = Skipping(mode, data, self._replay, self._verdict, own.kept.is_of_model)
        self._batches = SkippedBatches(mode, data, self._recorder, self._replay, results)
        self._output = RepeatedOutput(mode)
        self._variables = variables = RecordedVariables(mode, self._recorder, self._replay, watch)
        draws = data.shuffle.draws
        self._calls = StepCalls(
            mode, rank, self._recorder, self._reads, self._skipping, draws, results, variables, own.gradients
        )
        self._position = -1
        self._recorded_steps = 0
        self._replayed_from: int | None = None  # The step at which the present replay has begun.
        self._has_begun = False
        self._has_module_tensors = False  # Whether they have come for the present replay.
        self._while_skipping = ExitStack()
        self._kept_statistics = ExitStack()  # Closing it puts them back.

    def install(self) -> None:
        """Set the handlers of the set-up. The others wait until no framework is seen to run the loop."""
        self._rank.own_state.past = self
        os.register_at_fork(after_in_child=self._after_fork)
        points.AFTER_UPDATE.set(Feature.REPLAY, self._after_update)
        points.AFTER_SYNC.set(Feature.REPLAY, self._after_sync)
        points.EPOCH_END.set(Feature.REPLAY, self._on_epoch_end)
        points.TRAINING_END.set(Feature.REPLAY, self._own.end_training)
        self._batches.install()
        self._own.operations.install()
        StandIn.on_function = never_compiled(self._skipping.on_function)
        self._rank.own_state.tensors.list_state = self._pack_state
        if self._rank.leader.is_restarted:
            self._output.watch_logs(lambda log: self._is_in_lockstep and self._rank.own_state.logs.has_notes(log))
            self._own.threads.install()
        if self._resumption is not None:
            self._mode.has_save = self._resumption.has_save
            self._mode.has_finished_model = lambda: self.has_finished_model
            self._own.editing_weights = self._resumption.editing_weights
            self._resumption.trust = self._own.trust
            self._resumption.loaders.is_unknown = is_stand_in
            self._resumption.list_copies = self._own.list_copies
        self._data.slices.find_recorded_sizes = lambda step: self._find_recorded(step, BATCH_SIZES)

    @property
    def is_whole(self) -> bool:
        is_sound = self._mode.has_replayed and not self._verdict.has_failed
        return is_sound and self._is_in_lockstep and self._has_one_rank

    @property
    def continues_save(self) -> bool:
        return self._mode.has_save and self._controller.training.is_alone

    @property
    def has_finished_model(self) -> bool:
        return self._resumption is not None and self._resumption.is_exact

    @property
    def recorded_at(self) -> float:
        return self._output.recorded_at if self._mode.replays else 0.0

    def distrust(self, paths: Collection[Path]) -> None:
        self._saves.distrust(map(str, paths))

    def rebuilds(self, path: Path) -> bool:
        return self.is_whole and self._output.has_text(str(path)) and path.exists()

    @property
    def _is_in_lockstep(self) -> bool:
        return self._controller.division.is_in_lockstep

    @property
    def _has_one_rank(self) -> bool:
        """Several ranks communicate inside their model, so each must compute. They keep their smallest slices."""
        return count_ranks() == 1

    def count_recorded_passes(self) -> int:
        return len(self._find_recorded(self._controller.counter.current_step, LOSSES))

    def _find_recorded(self, step: int, kind: str) -> list[int]:
        """Return what the record has from the interval that leads to this step."""
        if not (self._mode.replays and self._has_one_rank):
            return []
        found = None
        for position in range(max(self._position, (step - 1) * _UPDATES), step * _UPDATES):
            if (interval := self._replay.find(position)) is None:
                break
            found = interval
        return (found or {}).get(kind, [])

    # The script's events

    def on_loss(self, loss: object) -> None:
        if self._mode.is_in_loop:
            with unrecorded:
                self._reads.on_backward(loss, f"loss{WITH_GRADIENT}")

    def on_norm(self, norm: object) -> None:
        if self._mode.is_in_loop:
            self._reads.on_norm(norm)

    def before_step(self, optimizer: Optimizer, closures: Sequence[Any]) -> None:
        if self._mode.thread == get_ident() and self._is_in_lockstep:
            self._variables.before_step(optimizer, closures)

    def _after_update(self) -> None:
        self._own.threads.loop_thread = get_ident()
        self._variables.after_step()
        if not self._is_in_lockstep or self._find_position() != self._position:
            self._end_interval()

    def _after_sync(self) -> None:
        self._mode.is_alone = self._resumption is not None and self._resumption.is_alone
        if not self._is_in_lockstep:
            if not self._data.is_repeating:
                self._end_replay()
        elif self._mode.thread is None:
            self._begin_step()
            self._begin_gap()
        if self._mode.thread is not None:
            self._own.operations.enter()

    def _begin_gap(self) -> None:
        if self._mode.thread is not None:
            self._data.shuffle.draws.begin_gap()

    def _on_epoch_end(self) -> None:
        if not self._is_in_lockstep and self._is_followed:
            self._end_interval()
            self._position = self._data.progress.epoch
            self._own.begin_interval(self._position)
            if not self._data.is_repeating:
                self._begin_recording()
            elif self._begin_replaying():
                self._set_skipping(True)
                self._own.operations.enter()
            else:
                self._on_missing_record()

    def _on_batch(self, current: Pass, _: object) -> None:
        slices = self._data.slices
        is_whole = self._mode.replays and current.divided and (slices.latest is None or slices.fills)
        self._mode.whole_batch = slices.count_rows(current) if is_whole else None
        if not current.divided or self._mode.thread is None:
            return
        if not self._is_in_lockstep:
            self._end_interval()
        elif self._data.slices.are_cut and not self._mode.replays:
            self._recorder.add(BATCH_SIZES, self._data.slices.count_rows(current))

    def _follow_former_save(self) -> None:
        """A save of version 0.3.0 has no attachments, and so no outputs, but may have copies of the weights."""
        outputs = None if self._resumption is None else self._resumption.former_outputs
        if outputs is not None or (self._resumption is not None and not self._mode.has_save):
            self._own.follow_former_save(outputs or {})
            points.STATE_DICT.set(Feature.REPLAY, self._take_state)

    def _take_state(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        state = proceed(*args, **kwargs)
        if self._mode.replays and self._mode.is_in_loop and kwargs.get("destination") is None:  # (not of a layer)
            with unrecorded:
                self._own.former.on_state(state)
        return state

    def following_callback(self) -> AbstractContextManager[None]:
        return self._own.operations.following_callback() if self._is_in_lockstep else nullcontext()

    def _after_fork(self) -> None:
        self._mode.thread = None

    # The sync points

    def pack(self) -> RecordPiece | None:
        return self._recorder.pack(self._controller.counter.global_step)

    def receive(self, pieces: tuple[RecordPiece, ...], rank: int) -> None:
        for piece in pieces:
            self._recorder.count_earlier(piece)
            self._replay.add(piece, rank)

    @contextmanager
    def syncing(self) -> Iterator[None]:
        """A script gets the run's state some steps early. Its replay must neither see that nor change it."""
        self._kept_statistics.close()
        restore_plateaus = _keep_plateaus(list(self._rank.plateaus))
        yield
        self._foresee_state()
        if self._controller.orders.is_fast_forwarding and self._is_followed:
            self._kept_statistics.callback(_keep_statistics(self._modules, self._rank.backward.scaler))
            if self._replay.find(self._find_position()) is not None:
                restore_plateaus()

    # The state of the loop

    def _pack_state(self) -> dict[str, Tensor]:
        is_recording = self._mode.thread is not None and not self._mode.replays
        state = self._own.pack([self._position, self._recorder.describe_unfinished()] if is_recording else None)
        if self._resumption is not None and self._controller.orders.may_save and not self._mode.replays:
            if self._recorder.has_gaps:
                self._resumption.warn_of_slow_replay(*_READS_TOO_MUCH)
            if self._own.lacks_room:
                self._resumption.warn_of_slow_replay(*_KEEPS_TOO_MUCH)
        return state

    def _foresee_state(self) -> None:
        received = self._rank.own_state.tensors.received
        if received and self._own.awaited is None:
            self._has_module_tensors = True
            self._own.foresee(received)
            if self._unfinished_reads is not None:
                self._replay.add_unfinished(*self._unfinished_reads)

    @property
    def _unfinished_reads(self) -> Any:
        """The position of the interval inside which the awaited state was taken, and its reads until then."""
        return self._own.awaited and self._own.awaited.description["reads"]

    @property
    def awaits_state(self) -> bool:
        return self._own.awaited is not None

    @property
    def awaits_unannounced_save(self) -> bool:
        return self._own.awaited is not None and self._own.awaited.description["is_unannounced"]

    def adopt(self, of_modules: list[Tensor]) -> None:
        self._own.trust_buffers(of_modules)
        self._own.adopt(self._rank.own_state.tensors.fill)

    def arrive(self) -> None:
        if (unfinished := self._unfinished_reads) is not None and self._mode.replays and self._mode.thread is not None:
            self._replay.end_interval(self._position)
            self._recorder.continue_interval(unfinished[1])
            self._mode.replays = False
            self._set_skipping(False)
        if self._replayed_from is None:  # (as under a framework)
            self._own.end_replay()
        else:
            self._end_replay()

    # The intervals

    @property
    def _is_followed(self) -> bool:
        """Each start of a script computes its first steps. A framework's adapter copies its history instead."""
        controller = self._controller
        return controller.syncs.has_synced and self._rank.is_training and not controller.training.is_run_by_trainer

    def _find_position(self) -> int:
        first = self._controller.counter.global_step * _UPDATES
        return min(max(first, self._position + 1), first + _UPDATES - 1)

    def _begin_step(self) -> None:
        orders = self._controller.orders
        step = self._controller.counter.global_step
        self._position = self._find_position()
        self._own.begin_interval(self._position)
        until = orders.latest.fast_forward_until
        if self._is_followed and (step <= until or self.awaits_state) and self._begin_replaying():
            end = (self._resumption and self._resumption.find_next_end(step)) or max(step, until)
            if step == end:  # The code after a finished training is computed.
                self._replayed_from = step
            assert self._replayed_from is not None
            self._mode.skipped_steps = end - _COMPUTED_STEPS - step
            if self._controller.counter.is_step_complete or step == end:
                self._set_skipping(self._mode.skipped_steps > 0 and step >= self._replayed_from + _COMPUTED_STEPS)
            return
        self._mode.replays = False
        self._set_skipping(False)
        if self._is_followed and step + 1 < until:  # (a spare may be a step ahead of the run, and has its weights)
            self._on_missing_record()
        if orders.may_save:
            if not self._rank.own_state.tensors.received:
                self._end_replay()
            if self._is_followed:
                self._begin_recording()

    def _on_missing_record(self) -> None:
        """A run of an earlier release may have none of its first steps. Its script goes on as it did there."""
        if self._mode.has_replayed:
            self._verdict.fail(NO_RECORD)
        else:
            self._controller.training.note_deviation(because(Cause.LACKS_STATE, "what it has read in its first steps"))

    def _begin_recording(self) -> None:
        if not self._recorder.is_full:
            self._begin_interval()
            self._recorder.add(BEGUN_AT, round(time.time(), 2))
            self._check_skipping()

    def _check_skipping(self) -> None:
        self._recorded_steps += 1
        if self._recorded_steps != _CHECKED_STEP or self._resumption is None or self._results is None:
            return
        if not self._results.calls:
            cause, advice = "it calls no module", "Put the weights into a module, and call that"
        elif obstacle := self._find_obstacle():
            cause, advice = obstacle
        else:
            return
        self._resumption.warn_of_slow_replay(f"compute all finished steps, because {cause}", advice)

    def _find_obstacle(self) -> tuple[str, str] | None:
        """Return why no step can be skipped, and what to do about that."""
        advice = "Let the script save and load checkpoints of its own, outside of stretto join"
        layers = self._modules.list_named().values() if count_ranks() > 1 else ()
        if any(map(is_sharded, layers)):
            return "its ranks each hold a part of the model", advice
        if has_compiled_functions() and not hasattr(torch.compiler, "set_stance"):
            return "it is compiled", "Use PyTorch 2.6 or newer"
        return None

    def _begin_interval(self) -> None:
        self._mode.thread = get_ident()
        points.MODULE_CALL.set(Feature.REPLAY, self._calls.on_module)
        if not self._has_begun:
            self._has_begun = True
            self._reads.install()
            self._calls.install()
            points.BATCH.set(Feature.REPLAY, self._on_batch)
            points.SAVE.set(Feature.REPLAY, self._saves.save)
        if self._mode.is_alone and self._resumption is not None:
            self._batches.begin_watching()

    def _begin_replaying(self) -> bool:
        if not self._replay.begin_interval(self._position):
            return False
        self._begin_interval()
        self._mode.replays = True
        self._output.begin_interval(self._replay.take(BEGUN_AT))
        if self._replayed_from is None:
            self._replayed_from = self._controller.counter.global_step
        if not self._mode.has_replayed:
            self._mode.has_replayed = True
            self._batches.begin_watching()
            self._saves.begin_checking()
            self._follow_former_save()
            if not self._must_print_again:
                self._output.watch_terminal()
        return True

    @property
    def _must_print_again(self) -> bool:
        if self._resumption is not None and self._mode.has_save:
            return self._resumption.has_own_pipe
        return self._rank.own_state.logs.needs_all_output

    def _end_interval(self) -> None:
        if self._mode.thread is None:
            return
        self._mode.thread = None
        if not self._mode.replays:
            self._recorder.end_interval(self._position)
            return
        self._replay.end_interval(self._position)
        if not self._is_in_lockstep:
            self._mode.replays = False
            self._set_skipping(False)

    def _set_skipping(self, is_wanted: bool) -> None:
        if not is_wanted:
            self._mode.skips = False
            self._while_skipping.close()
        elif not self._mode.skips and self._can_skip() and self._data.shortcuts.begin(SKIPPING):
            self._while_skipping.callback(self._data.shortcuts.end, SKIPPING)
            self._while_skipping.enter_context(self._pause_test())
            self._mode.skips = force_eager(self._while_skipping)
            if not self._mode.skips:
                self._while_skipping.close()

    def _can_skip(self) -> bool:
        if self._mode.has_save:
            return self._has_one_rank or self._find_obstacle() is None
        return self._has_one_rank and self._may_skip()

    def _end_replay(self) -> None:
        self._kept_statistics.close()
        if self._replayed_from is None:
            return
        self._replayed_from = None
        self._skipping.forget()
        self._batches.forget()
        self._calls.forget()
        self._own.end_replay()
        lacks_averages = not self._has_module_tensors and _list_averages(self._modules, self._rank.trained_ids)
        if self._is_in_lockstep and lacks_averages and not self._mode.has_save:
            self._verdict.fail(LOST_STATE.format("the earlier weights in its moving average"))
        self._has_module_tensors = False


def _keep_plateaus(schedulers: Sequence[Any]) -> Callable[[], None]:
    """Return a function that gives these schedulers their present state and rates again."""
    states = [(one, copy.copy(one.state_dict())) for one in schedulers]
    rates = [(group, group["lr"]) for one in schedulers for group in one.optimizer.param_groups]

    def restore() -> None:
        for scheduler, state in states:
            vars(scheduler).update(state)
        for group, rate in rates:
            group["lr"] = rate

    return restore


def _keep_statistics(modules: Modules, scaler: Any) -> Callable[[], None]:
    """Return a function that does the same for the statistics of norms, and for a ``GradScaler``."""
    statistics = (x for module in modules if module.is_norm for x in module.buffers.values())
    buffers = [(x, x.detach().to("cpu", copy=True)) for x in statistics]
    state = scaler and scaler.state_dict()

    def restore() -> None:
        for x, kept in buffers:
            x.data.copy_(kept)
        if state:
            scaler.load_state_dict(state)

    return restore


def _list_averages(modules: Modules, trained: Container[int]) -> list[Tensor]:
    """Return the parameters that have changed although no optimizer trains them."""
    untrained = ((one, key, p) for one in modules for key, p in one.parameters.items() if id(p) not in trained)
    return [p for one, key, p in untrained if one.has_changed(key, p)]
