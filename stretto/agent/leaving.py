"""How an agent leaves its run: by ``leave()``, at the end of a ``with`` block, or when the process exits."""

from __future__ import annotations

import atexit
import sys
from collections.abc import Callable

from stretto.agent.components import AgentComponents
from stretto.agent.probation import ENDED_BEHIND, ENDED_CUT_OFF, FAILED_BEHIND, LOST_RANK, STALE_RANK
from stretto.agent.saving.stopping import Terminated, set_exit_code
from stretto.core.logging import logger
from stretto.core.words import own_words
from stretto.errors import DataError, StrettoError, TurnedAway, UsageError


class Departure:
    """Leaves the run, and tells the user if the script has ended in a way that it may not expect.

    Args:
        on_leave: called when the agent has left the other agents.
        prints_summary: returns whether rank 0 reports which samples were trained.

    Attributes:
        is_in_block: whether the script has entered ``with agent:``.
        last_read_rank: what ``agent.rank`` has returned last.
    """

    def __init__(
        self, components: AgentComponents, on_leave: Callable[[], None], prints_summary: Callable[[], bool]
    ) -> None:
        self._components, self._position, self._state = components, components.position, components.state
        self._on_leave, self._prints_summary = on_leave, prints_summary
        self._script = components.guesses.RunningScript()
        self.is_in_block = False
        self.last_read_rank = 0

    def register_at_exit(self) -> None:
        """Leave when the process exits, before all functions that ``atexit`` has so far."""
        atexit.unregister(self.at_exit)
        atexit.register(self.at_exit)

    def check_end_is_known(self) -> None:
        """Raise ``UsageError`` if the agent could not tell whether the script has finished."""
        if self._components.is_explicit and not self.is_in_block:
            raise UsageError(
                "with explicit=True only a `with` block tells whether the script has finished: write "
                "`with stretto.join(explicit=True) as agent:`, and train inside that block"
            )

    def at_end_of_block(self, error: BaseException | None) -> None:
        """Leave at the end of ``with agent:``.

        Raises:
            TurnedAway: the script has ended without the model of the other agents, or has lost rank 0.
        """
        problem = self._problem_at_end() if error is None else ""
        self.leave(error)
        if problem:
            raise TurnedAway(problem)

    def on_request(self) -> None:
        """Leave because the script calls ``agent.leave()``. It may mean to leave early, so nothing is raised."""
        if self._is_cut_off:
            logger.warning(f"{own_words().name(self._components.label)} {ENDED_CUT_OFF}")
        elif self._has_lost_rank:
            logger.warning(f"{own_words().name(self._components.label)} {LOST_RANK}")
        self.leave(None, finished=False)

    def at_exit(self) -> None:
        """Leave at the end of the process."""
        error = getattr(sys, "last_value", None)
        if error is None and not self._components.checkpointer.has_stopped:
            self._check_end()
        try:
            self.leave(error, with_others=self._has_come_to_end)
        except DataError as e:
            logger.error(str(e))
            set_exit_code(e.exit_code)

    def leave(self, error: BaseException | None, *, finished: bool = True, with_others: bool = True) -> None:
        """Leave the run. See :meth:`AgentComponents.leave_others` for the arguments."""
        components = self._components
        atexit.unregister(self.at_exit)
        components.own_batches.close()
        error = None if isinstance(error, Terminated) else error
        failed, finished = error is not None, finished and not components.checkpointer.has_stopped
        if not failed:
            components.step.on_script_ended()
        if not failed and self._prints_summary() and components.peers.is_connected and self._is_first:
            self._print_summary()
        if components.peers.is_connected:
            components.tell_launcher(failed=failed, is_turned_away=isinstance(error, TurnedAway))
        if failed and self._position.catching_up and not isinstance(error, StrettoError):
            logger.warning(f"{own_words().name(components.label)} {FAILED_BEHIND}")
        is_complete = finished and with_others and not failed and self._has_final_model
        is_first = self._is_first
        with components.checkpointer.leaving(failed=failed, finished=finished and with_others):
            components.metrics_logger.close(error)
            if components.peers.is_connected:
                components.leave_others(error, finished=finished, with_others=with_others)
                self._on_leave()
        if is_complete:
            for observer in components.finish_observers:
                observer(is_first)

    @property
    def _has_final_model(self) -> bool:
        """At the end of the script: whether it has trained with the others to their end."""
        components = self._components
        is_member = bool(self._state.prepared) and components.peers.is_connected
        return is_member and components.has_trained(with_others=True) and not self._problem_at_end()

    @property
    def _is_first(self) -> bool:
        return self._position.rank == 0 and self._components.waiting_place is None

    def _problem_at_end(self) -> str:
        """Return why the script may not have saved the final model, or ""."""
        components = self._components
        if not (self._state.prepared and components.peers.is_connected):
            return ""
        if self._position.is_waiting or self._position.catching_up:
            return f"{own_words().name(components.label)} {ENDED_BEHIND}"
        if self._is_cut_off:
            return f"{own_words().name(components.label)} {ENDED_CUT_OFF}"
        return f"{own_words().name(components.label)} {LOST_RANK}" if self._has_lost_rank else ""

    @property
    def _is_cut_off(self) -> bool:
        """Whether the others have removed this agent, and its last steps were not exchanged."""
        return self._was_removed and self._state.synchronizer.weights_differ

    @property
    def _has_lost_rank(self) -> bool:
        """Whether no script may have had rank 0 at its end: the others take new ranks only in an exchange."""
        return self._was_removed and self._position.rank == 0 and self.last_read_rank != 0

    @property
    def _was_removed(self) -> bool:
        components = self._components
        if self._position.is_waiting or not (self._state.prepared and components.peers.is_connected):
            return False
        return components.waiting_place is not None

    @property
    def _has_come_to_end(self) -> bool:
        """At the end of the process: whether the script has ended where the scripts of the other agents end.

        It has if it has run to its last line. ``sys.exit()`` may be the last line too, or may end this agent alone. So
        it counts only after a loop over the data has ended, or was left by ``break``.
        """
        return self._script.has_returned or self._components.step.end_of_run.is_after_loop

    def _check_end(self) -> None:
        """Warn if the script has ended without an error, but may not have saved the final model."""
        label = self._components.label
        if self._is_first and self.last_read_rank:
            logger.warning(f"{own_words().name(label)} {STALE_RANK}")
        if problem := self._problem_at_end():
            logger.warning(problem)
            set_exit_code(TurnedAway.exit_code)
        if self._is_first and self._position.size > 1 and self._state.synchronizer.weights_differ:
            logger.warning(
                "the agents end with different weights, because their last steps were not exchanged. If the script "
                "leaves its loop early, call agent.synchronize() on all agents before it evaluates or saves the "
                "model, and before one agent puts other weights into it"
            )

    def _print_summary(self) -> None:
        position = self._position
        ledger = position.data.ledger
        if ledger is not None and ledger.trained:
            agents = "1 agent" if position.size == 1 else f"{position.size} agents"
            proof = ledger.proof()
            if self._components.step.skipped_batches.is_missing_from_ledger:  # (the script has left its loop before)
                proof += "; this count includes some of the last batches, which the script skipped"
            logger.info("%s steps with %s: %s", f"{position.run_steps:,}", agents, proof)
