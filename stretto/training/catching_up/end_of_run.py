"""Ends the data of an agent that has returned, when the others have ended their loops without it.

Scripts may end their loop by a counter of their own, as in ``if step == 1000: break``. If an agent dies and returns,
its counter begins anew, so it would train on alone. Instead its loop over the data ends, and it has the state that the
others ended with. There are two cases:

* The others have left the run (:mod:`stretto.communicator.session.finished_agents`). Then all loops end.
* They are in a call such as ``agent.mean()`` (:mod:`stretto.communicator.session.step_comparison`). Then this loop
  ends, and the script comes to the same call.
"""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor

from stretto.checkpoint import packing
from stretto.core.logging import logger
from stretto.data.shard_tracker import AnyShard
from stretto.errors import TurnedAway, UsageError
from stretto.training.guesses import Guesses, LoopExit
from stretto.training.position import Position
from stretto.training.state import TrainingState
from stretto.training.step_unit import name_step

_MAX_EMPTY_PASSES: Final = 100
"""How many loops without a batch a script may begin after the end. A ``while`` loop would never end."""
_ADVICE: Final = "a counter of the script's own starts at 0 when an agent restarts, so count with agent.steps"


class EndOfRun:
    """Notices that the other agents have ended their loops, and ends that of this one."""

    def __init__(self, position: Position, state: TrainingState, guesses: Guesses) -> None:
        self._position, self._state, self._guesses = position, state, guesses
        self._others_finished = False
        self._has_ended = False
        self._loop_ended = False
        self._left_loop: LoopExit | None = None
        self._final_state: Tensor | None = None
        self._counters: list[tuple[Tensor, Tensor]] = []
        self._empty_passes = 0
        self._local_steps = 0

    def on_others_finished(self, *, trains: bool = False) -> None:
        """Only agents that joined late are left.

        Args:
            trains: whether it has trained on since it last had the same state as the others. That is undone.
        """
        if trains and not self._others_finished:
            self._keep_final_state()
        self._others_finished = True

    def on_loop_ended(self) -> None:
        """The others have ended this loop, and this agent has begun another step, which is undone.

        Until its loop ends, ``agent.mean()`` and the like return without the others. It is called for each exchange of
        the step. Before the second one an optimizer may have changed weights.
        """
        if not self._loop_ended:
            self._keep_final_state()
        self._loop_ended = True
        self._position.on_others_left_loop()

    def before_batch(self) -> bool:
        """End this loop over the data, or all, if the others have. Returns whether they have.

        Raises:
            TurnedAway: all others have finished, and the script draws batches by ``next()``, which has no end.
        """
        position = self._position
        if self._loop_ended:
            self._loop_ended = False
            self._restore_final_state()
            position.on_loop_broken_off()
            logger.warning(
                f"the other agents have ended their loop over the data, so that of this one ends, too, after "
                f"{self._last_step} ({_ADVICE})"
            )
            return True
        shard = position.data.training_shard
        if position.joined and not self._others_finished:
            self._record_counters()
        if self._others_finished and not self._has_ended and shard is not None and shard.lockstep:
            self._has_ended, is_within_loop = True, shard.batches_in_pass > 0
            self._restore_final_state()
            self._position.on_run_ended()
            if is_within_loop and self._guesses.draws_by_next():
                raise TurnedAway(
                    f"all other agents have finished, so this one ends, too, after {self._last_step}. "
                    "Its script draws batches by next(), so it does not go on after its loop: use `for batch in "
                    f"loader` for that. ({_ADVICE})"
                )
            logger.warning(
                f"all other agents have finished, so the data of this one ends, too, after "
                f"{self._last_step} ({_ADVICE})"
            )
        return self._has_ended

    @property
    def _last_step(self) -> str:
        return name_step(self._position.committed_steps, self._position)

    @property
    def has_ended(self) -> bool:
        """Whether all loops over the data have ended, because the others have finished."""
        return self._has_ended

    def after_step_without_loader(self) -> None:
        """A script that draws its own batches has made a step. No loader can end its loop.

        Raises:
            TurnedAway: all others have finished before this step.
        """
        if self._has_ended:
            raise TurnedAway(
                f"all other agents have finished, so this one ends, too, and saves no model of its own ({_ADVICE})"
            )
        self._has_ended = self._others_finished

    @property
    def has_finished(self) -> bool:
        """Whether the script, which ends, has trained, and has not left its last loop by an exception.

        An iterator that the script has made by ``iter()`` may still be in use.
        """
        left_by_exception = self._left_loop is not None and self._left_loop.by_exception
        return self._position.data.training_shard is not None and not left_by_exception

    @property
    def is_after_loop(self) -> bool:
        """Whether the script's last loop over the data has ended, or was left by ``break``."""
        shard = self._position.data.training_shard
        return self.has_finished and shard is not None and not shard.in_progress

    def on_loop_left(self, shard: AnyShard) -> None:
        """The script has left its loop over this shard early."""
        if shard is self._position.data.training_shard:
            self._left_loop = self._guesses.LeftLoop()

    def before_pass(self) -> None:
        """The script begins a loop over the data. It ends at once if the others have finished.

        Raises:
            UsageError: the script begins ever more loops.
        """
        self._left_loop = None
        if self._has_ended:
            self._position.on_run_ended()  # (the script may have created another one)
            self._empty_passes += 1
            if self._empty_passes > _MAX_EMPTY_PASSES:
                raise UsageError(
                    f"all other agents have finished, and this script begins one loop over the data after the other: "
                    f"{_ADVICE}"
                )

    def _keep_final_state(self) -> None:
        self._final_state = packing.pack_new(self._state.shared_state(within=True))
        self._local_steps = self._position.pending_steps if self._state.synchronizer.trains_locally else 0

    def _restore_final_state(self) -> None:
        """Load the state that this agent had in common with the others last, if it has trained since."""
        final_state, self._final_state = self._final_state, None
        if final_state is not None:
            self._state.load_shared_state(packing.unpack(final_state))
            self._position.on_local_steps_undone(self._local_steps)
            with torch.no_grad():
                for counter, before in self._counters:
                    counter.copy_(before)

    def _record_counters(self) -> None:
        """Record what forward passes count, such as ``num_batches_tracked``. Exchanges tell the other buffers."""
        buffers = [b for model in self._state.models for b in model.buffers()]
        self._counters = [(b, b.clone()) for b in buffers if not (b.dim() or b.is_floating_point())]
