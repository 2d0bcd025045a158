"""What the adapters of all frameworks have in common."""

from __future__ import annotations

import inspect
import math
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache
from pathlib import Path
from typing import Any, Final

from ..data.lazy_loading import Deferral
from ..data.rank_data import RankData
from ..script.history.verdict import LOST_STATE, LOST_TRAINING
from ..script.rank import Rank
from ..settings import Options
from ..shared.checkpoints import is_checkpoint_name, is_whole, list_whole, read_step
from ..shared.errors import UsageError
from ..shared.recipes import Recipe
from ..step.values import StepPlan
from .carried_state import CarriedState
from .signatures import has

_MACHINE_FAULTS: Final = (RuntimeError, OSError, MemoryError)
"""The errors of devices and disks. They are no decision to stop, even if the script catches them and saves."""


class AdapterContext:
    """The rank, its data and the controller of its step, as an adapter sees them."""

    def __init__(self, rank: Rank, data: RankData, options: Options, say: Callable[[str], None]) -> None:
        self.rank = rank
        self.data = data
        self.controller = data.controller
        self.options = options
        self.say_once = cache(say)
        self.carried_state = CarriedState(data.controller, data.shortcuts)
        self._skipped_step = 0  # That of the latest evaluation whose result the framework lacks.

    def _say_of_this_script(self, text: str) -> None:
        """Say what has happened only here. It names the machine, so no terminal takes it for a repetition."""
        self.say_once(f"on machine {self.controller.training.machine}, {text}")

    def knows(self, framework: str, *needs: tuple[object, str]) -> bool:
        """Return whether each object has what an adapter needs, in the notation of :func:`has`. If not, say so."""
        missing = next((need for owner, need in needs if not has(owner, need)), None)
        if missing is not None:
            self.say_once(f"this version of {framework} has no {missing}, so its training counts as a plain loop")
        return missing is None

    @contextmanager
    def run_by_trainer(self) -> Iterator[None]:
        """Inside, a framework runs the whole loop."""
        self.controller.training.set_run_by_trainer(True)
        self.controller.counter.expect_new_numbers()
        self.rank.micro_batches.restart()
        try:
            yield
            self.rank.before_save()
            self.rank.end_training()
        except Exception as e:  # (the script may catch it, as that of a pruned trial)
            self.rank.leader.on_own_stop()
            is_sweep = self.rank.leader.training > 1  # (its last trial may be out of memory on all machines)
            self.rank.end_training(has_failed=isinstance(e, _MACHINE_FAULTS) and not is_sweep)
            raise
        finally:
            self.controller.training.set_run_by_trainer(False)
            self.controller.all_reduce.set_accumulating(False)
            self.controller.abandon_step()
            self.data.on_recipe(Recipe())

    def count_loaded_steps(self, loaded: int) -> None:
        """A training begins after these steps of a checkpoint. Skip those of them that are steps of this run.

        Raises:
            UsageError: the script cannot reach the run's step from there.
        """
        controller = self.controller
        before = controller.counter.completed_steps
        if not (before and controller.division.is_in_lockstep) or self.rank.leader.is_leaving:
            return
        offset = self.rank.leader.share_offset(before - loaded)
        if offset is None and (loaded in (0, before) or not controller.orders.is_fast_forwarding):
            return  # (a run that an earlier release has saved knows no offsets)
        if offset is None or not self._can_skip_to(offset + loaded):
            raise UsageError(
                f"training {self.rank.leader.training} of this script begins after its step {loaded:,}, from which it "
                "cannot catch up with the run. Let it begin as it did the first time, or start anew without --resume"
            )
        controller.abandon_step(continue_from=offset + loaded)

    def _can_skip_to(self, step: int) -> bool:
        controller = self.controller
        if step <= controller.counter.completed_steps:
            return step == controller.counter.completed_steps
        passes_run = controller.orders.is_fast_forwarding and not controller.orders.fast_forwards(step + 1)
        return controller.training.recipe.counts_steps and not passes_run

    def locate(self, ended_epoch: int | None) -> str:
        """Name the script's place in its training. Divided epochs may end after other steps on each machine."""
        if ended_epoch is None or self.controller.division.is_in_lockstep:
            return f"after step {self.controller.counter.global_step}"
        return f"after epoch {ended_epoch}"

    def begin_step(self, count: int, *, scales_loss: bool = False) -> StepPlan:
        if not self.controller.counter.completed_steps:
            self.rank.clock.lap()  # The set-up is no part of the first step.
        return self.controller.begin_step(count, scales_loss=scales_loss)

    @contextmanager
    def loading(self, deferral: Deferral) -> Iterator[None]:
        """Inside, the framework draws lazily. That time is then work which the machines divide."""
        with self.timing(deferral), self.data.loading.deferring(deferral):
            yield

    def timing(self, deferral: Deferral) -> AbstractContextManager[None]:
        return self.rank.micro_batches.loading() if deferral.is_lazy else nullcontext()

    def begin_micro_batch(self, sliced: float | None, owner: object) -> None:
        """Call it before the forward pass of each micro-batch.

        ``owner`` is the object whose ``training_step`` computes it, if there is one.
        """
        self.rank.side_effects.before_micro_batch(owner)
        self.rank.micro_batches.begin()
        self.controller.work.begin_micro_batch(sliced)

    # The history

    @property
    def lacks_weights(self) -> bool:
        """Whether the script has yet to catch up, so that its checkpoint would be wrong, and displace true ones."""
        controller = self.controller
        return not controller.orders.may_save or (self.rank.leader.is_restarted and not controller.syncs.has_synced)

    @property
    def is_repeating(self) -> bool:
        """Whether the run has been at this place of the script. It may be in the last step of its replay."""
        return self.lacks_weights or self.rank.own_state.is_catching_up()

    @property
    def must_ignore_notice(self) -> bool:
        """Whether a signal may have asked for such a checkpoint."""
        return self.rank.leader.signals.has_notice and self.lacks_weights

    def save_if_true(self, save: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return None if self.must_ignore_notice else save(*args, **kwargs)

    def note_skipped_evaluation(self) -> None:
        self._skipped_step = self.controller.counter.global_step

    def adopt_history(self) -> bool:
        """Return whether the framework has now got the leader's state of this very step."""
        step = self.rank.history.adopt_if_due()
        if step is not None and step > self._skipped_step:
            self._skipped_step = 0
        if self._skipped_step and self.controller.orders.may_save:
            self.rank.verdict.fail(LOST_STATE.format("the results of the evaluations that it has skipped"))
        return step == self.controller.counter.global_step

    def share_ending(self) -> None:
        self.rank.history.share_ending()
        if self.rank.history.is_past():
            self._skipped_step = 0
        if self.rank.history.is_past() and not self.rank.past.has_finished_model:
            self.rank.verdict.fail(LOST_TRAINING)

    def check_best(self, path: str | None) -> None:
        """At the end of a training, the framework or the script may load its best checkpoint.

        Raises:
            UsageError: it was lost with other machines.
        """
        self.rank.wait_for_checkpoints()
        leader = self.rank.leader
        has_caught_up = leader.is_restarted and self.controller.orders.may_save and not leader.is_leaving
        if path and has_caught_up and not os.path.exists(path):
            raise UsageError(
                f"the best checkpoint, {path}, was saved while this script was away, and no machine could supply it. "
                "If no other machine finishes, copy it there and resume, or take the latest checkpoint"
            )

    def choose_checkpoint(self, named: Any) -> Any:
        """In a restarted script, replace a half-written or too late checkpoint by an earlier one, or by None."""
        if not (self.rank.leader.is_restarted and isinstance(named, (str, os.PathLike))):
            return named
        path = Path(named)
        if not is_checkpoint_name(path.name) or not path.exists():
            return named
        limit = self._find_checkpoint_limit()
        flaw = "is too late for the run to take it up" if is_whole(path) else "was not written to its end"
        if self._passes_history(path):
            limit = min(limit, read_step(path) - 1)  # (a script makes two steps before its first round)
            flaw = "lacks the state of the callbacks, which the run has saved in the same step"
        if is_whole(path) and read_step(path) < limit:
            return named
        earlier = next((str(one) for one in reversed(list_whole(path.parent)) if read_step(one) < limit), None)
        self._say_of_this_script(f"{path} {flaw}, so this script starts from {earlier or 'its first step'}")
        return earlier

    def _passes_history(self, checkpoint: Path) -> bool:
        """A history precedes the evaluation of its step, and a checkpoint follows it. The callbacks must see it."""
        step = None if self.controller.counter.completed_steps else self.rank.leader.history_step
        return step is not None and is_whole(checkpoint) and read_step(checkpoint) == step

    def _find_checkpoint_limit(self) -> float:
        """A framework makes a step after any checkpoint, so it would train past the end of a training.

        In a later training, it must not pass the step either at which it is to get the run's weights.
        """
        controller = self.controller
        if not controller.division.is_in_lockstep:
            return math.inf
        end = self.rank.leader.find_end()
        offset = self.rank.leader.find_offset() if controller.counter.completed_steps else None
        if offset is None:
            return end - controller.counter.completed_steps
        admission = controller.orders.latest.fast_forward_until if controller.orders.is_fast_forwarding else math.inf
        return min(end, admission) - offset


class MicroBatchQueue:
    """One step of a framework that brings its micro-batches one by one. Holds this machine's until they are due."""

    def __init__(self, context: AdapterContext, count: int, *, scales_loss: bool = False) -> None:
        self._context = context
        self._plan = context.begin_step(count, scales_loss=scales_loss)
        self._index = -1
        self.due_index = 0
        """That of the micro-batch which :meth:`swap` has yielded last."""
        self._held: dict[int, tuple[Any, float | None]] = {}

    @property
    def remaining(self) -> int:
        """The micro-batches that the framework has yet to bring."""
        return self._plan.count - self._index - 1

    def swap(self, micro_batch: Any, *, ends_step: bool, owner: object = None) -> Iterator[Any]:
        """Yield the micro-batch to compute in place of this one, or nothing."""
        self._index += 1
        if ends_step or self._index in self._plan.computed:
            self._held[self._index] = (micro_batch, self._context.data.slices.latest)
        for index in self._context.controller.work.take_micro_batches(self._index, ends_step=ends_step):
            due, sliced = self._held.pop(index)
            self.due_index = index
            self._context.begin_micro_batch(sliced, owner)
            yield due


def counts_batches_itself(accelerator: Any) -> bool:
    """Whether an engine beneath Accelerate steps after a fixed number of batches, whatever Accelerate says."""
    if accelerator.distributed_type != "DEEPSPEED":
        return bool(accelerator.distributed_type == "MEGATRON_LM")
    wrapper = sys.modules["accelerate.utils.deepspeed"].DeepSpeedEngineWrapper
    return "sync_gradients" not in inspect.signature(wrapper.backward).parameters
