"""Writes the checkpoints of a run, and resumes from them.

At the start the first agent looks for the newest complete checkpoint, and all agents load it. During the training the
agents decide together when to save (:mod:`~stretto.agent.saving.schedule`), also after a signal
(:mod:`~stretto.agent.saving.stopping`). Each writes its part, unless the hosts have no folder in common
(:mod:`~stretto.agent.saving.host_copies`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, Protocol

from stretto.agent.saving.compatibility import (
    describe_stateful,
    get_optimizer_settings,
    summarize_first_samples,
)
from stretto.agent.saving.host_copies import HostCopies
from stretto.agent.saving.loading import CheckpointLoader
from stretto.agent.saving.schedule import SavingSchedule
from stretto.agent.saving.stopping import StopSignal
from stretto.agent.switching.switcher import StrategySwitcher
from stretto.checkpoint import Keep
from stretto.checkpoint.run_records import Lineage
from stretto.checkpoint.saver import Saver, with_process_state
from stretto.communicator import Communicator
from stretto.core.event_log import EventLog
from stretto.core.world import name_of
from stretto.errors import DataError, Diverged, StrettoError
from stretto.training.blocking import run_blocking
from stretto.training.buckets.bucket import NO_REQUESTS, Requests
from stretto.training.peers import Peers
from stretto.training.position import Position
from stretto.training.state import TrainingState
from stretto.training.step_unit import name_step

_ERROR_PREFIX: Final = "! "
"""Marks a text that is an error message instead of the name of a checkpoint."""
_MAX_LENGTH: Final = 1000
"""The length at which such a message is cut off."""
_INTERVAL_PER_COST: Final = 10
"""Without a shared folder, checkpoints may take a tenth of the training's time, and of the link."""


class ProcessGroupInfo(Protocol):
    """The processes of one agent, if it has several. Each saves its part of the model, at the same step."""

    @property
    def leads(self) -> bool:
        """Whether this is the first process."""
        ...

    @property
    def checkpoint_part(self) -> tuple[str, tuple[int, int]]:
        """How the model is split, as a name for a folder; the number of this process, and of all."""
        ...

    def broadcast_text(self, text: str) -> str:
        """Return the text of the first process."""
        ...


class RunCheckpointer:
    """Saves and loads the checkpoints of one agent. Without a ``saver`` it does nothing.

    Args:
        notify: shows a message to the user.
        on_loaded: called when a checkpoint was loaded.

    Attributes:
        last_saved_step: the step of the last checkpoint; -1 if there is none.
    """

    def __init__(
        self,
        saver: Saver | None,
        position: Position,
        state: TrainingState,
        peers: Peers,
        communicator: Communicator | None,
        switcher: StrategySwitcher,
        event_log: EventLog,
        notify: Callable[[str], None],
        on_loaded: Callable[[], object] = lambda: None,
    ) -> None:
        self._on_loaded = on_loaded
        self._saver, self._position, self._state, self._peers = saver, position, state, peers
        self._event_log, self._notify = event_log, notify
        self._loader = CheckpointLoader(position, state, peers, switcher, event_log, notify)
        self._name = name_of(event_log.agent)
        self._schedule = SavingSchedule()
        self._signal = StopSignal(self._name, notify, lambda: not position.is_waiting)
        self._copies = HostCopies(position, peers, communicator, event_log.agent, notify)
        self._resume_tried = False
        self._has_told_of_pauses = False
        self._waits_for_step = False
        self._settled_joins = position.joins
        self._stateful_info: list[dict[str, Any]] = []
        self._first_samples: list[list[float]] | None = None
        self._process_group: ProcessGroupInfo | None = None
        self.last_saved_step = -1
        self._good_step = 0
        """The same, without checkpoints that were left out."""

    def set_process_group(self, process_group: ProcessGroupInfo) -> None:
        """Make this the checkpointer of one of several processes of an agent."""
        self._process_group = process_group
        if self._saver is not None:
            self._saver = self._saver.for_process(*process_group.checkpoint_part)

    def save_to(self, place: str, every: float, keep: Keep) -> bool:
        """Save checkpoints in this place from now on. If there is one already, load it, and return True."""
        self._saver, self._resume_tried = Saver(place, every, keep, self._notify), False
        if self._process_group is not None:
            self.set_process_group(self._process_group)
        return self._resume_once()

    @property
    def must_resume(self) -> bool:
        """Whether the agent has yet to look for a checkpoint. One that has joined others has their state."""
        return self._saver is not None and not self._resume_tried and not self._position.joined

    def resume(self, before_loading: Callable[[], object] = lambda: None) -> bool:
        """A training loop begins. Returns whether a checkpoint was loaded for it."""
        is_resumed = self._resume_once(before_loading)
        if self._saver is not None and self._process_group is None:  # (others would not learn that the first ends)
            self._signal.listen()
        return is_resumed

    def on_prepared(self) -> None:
        """The script has prepared more objects. If it has not trained yet, a resumed run will have them too."""
        if self._resume_tried and self.last_saved_step < 0 and not self._position.optimizer_steps:
            self._stateful_info = describe_stateful(self._state.models, self._state.stateful)

    def resume_early(self) -> bool:
        """Resume before the script has shown all that it trains. If the checkpoint does not fit, it is tried again."""
        try:
            return self.resume()
        except DataError:
            self._resume_tried = False
            return False

    def _resume_once(self, before_loading: Callable[[], object] = lambda: None) -> bool:
        """Load the newest checkpoint, if there is one. Returns whether one was loaded. It is only tried once."""
        if self._saver is None or not self.must_resume:
            return False
        self._resume_tried = True
        saver, self._stateful_info = self._saver, describe_stateful(self._state.models, self._state.stateful)
        choice = self._choose_checkpoint(saver)
        if choice is None:
            saver.note_existing()
            return False  # (this agent joins others, and gets their state and the name of their run)
        rank = self._position.rank
        name = saver.start_run(choice, rank)
        if name is not None:
            before_loading()
            self._loader.load(saver, name, self._stateful_info, tells=rank == 0 and self._is_first_process)
            self.last_saved_step, self._good_step = min(name.step, self._steps), name.step
            self._on_loaded()
        if rank == 0:
            saver.record_origin(name)
        return name is not None

    def _choose_checkpoint(self, saver: Saver) -> str | None:
        """Return the checkpoint that the first agent has chosen, as text; None if this agent joins a running training.

        Raises:
            DataError: there are checkpoints, and none of them can be used. All agents raise the same error.
        """
        error = self._restore_copies(saver)
        agreed: str | None = ""
        while agreed == "":  # (it is empty if the first agent has died: then another one is the first, and chooses)
            choice = ""
            if self._position.rank == 0 and self._is_first_process and not self._position.is_waiting:
                try:
                    choice = f"{_ERROR_PREFIX}{error}" if error else saver.choose_checkpoint()
                except DataError as e:
                    choice = f"{_ERROR_PREFIX}{e}"
            choice = self._broadcast_text(choice)
            agreed = choice if self._peers.is_alone else self._peers.choose_text(choice[:_MAX_LENGTH])
        if agreed is not None and agreed.startswith(_ERROR_PREFIX):
            raise DataError(agreed.removeprefix(_ERROR_PREFIX))
        return agreed

    def _restore_copies(self, saver: Saver) -> str:
        """If the hosts have no folder in common, give each the newest checkpoint. Return why that is not possible."""
        folder = saver.folder
        if folder is None or self._peers.is_alone or not self._is_first_process:
            return ""
        self._copies.survey(folder)
        if self._copies.is_needed and self._process_group is not None:
            return (
                f"the agents have no directory {folder} in common, which agents of several processes need for their "
                "checkpoints: choose a checkpoint directory that all hosts have mounted, or a URL such as "
                "s3://bucket/run"
            )
        try:
            if self._copies.is_needed:
                self._copies.restore(saver, folder)
        except DataError as e:
            return str(e)
        return ""

    def join_run(self, run: str, lineage: Lineage) -> None:
        """This agent has joined others, whose checkpoints have this name."""
        if self._saver is not None and run:
            self._saver.join_run(run, lineage)
            self._saver.return_to(self._steps)
            self.last_saved_step = min(self.last_saved_step, self._steps)
        if run and not self._copies.is_needed and not (self._saver is not None and self._saver.sees_run()):
            self._copies.is_needed = True
            self._notify(
                f"{self._name} does not see the checkpoints of the other agents, so from now on each directory gets "
                "complete checkpoints"
            )

    def state_for_newcomers(self) -> dict[str, Any]:
        """Return the state that all agents have in common, in the middle of a step."""
        run, lineage = (self._saver.run, self._saver.lineage) if self._saver is not None else ("", {})
        return {**self._state.shared_state(run, within=True), "lineage": lineage}

    @property
    def saves_checkpoints(self) -> bool:
        """Whether checkpoints are written."""
        return self._saver is not None

    def checkpoint_requests(self) -> Requests:
        """Return what this agent says about checkpoints in the next exchange."""
        requests = NO_REQUESTS
        if self._saver is not None and self._is_first_process:
            if self._signal.is_pending and self._position.size > 1:
                self._copies.hurry()
                self._signal.wait_for_others()
            is_writing, has_clock = self._is_writing(self._saver), self._position.rank == 0
            requests = self._schedule.requests(
                self._saver, is_writing=is_writing, has_clock=has_clock, is_urgent=self._signal.is_pending
            )
        return requests._replace(separate_folder=True) if self._copies.is_needed else requests

    def on_checkpoint_requests(self, requests: Requests) -> None:
        """An exchange has ended, with what any agent has said about checkpoints."""
        if self._state.synchronizer.uses_servers:
            self._settle_joins()  # (a newcomer has done that since the last exchange, and the others may not have)
        self._copies.is_needed |= requests.separate_folder
        self._schedule.on_requests(requests)

    @property
    def _has_newcomers(self) -> bool:
        return self._settled_joins != self._position.joins

    def _settle_joins(self) -> None:
        """A newcomer may miss the announced checkpoint. If the others would wait for its part, all leave that out."""
        if self._has_newcomers and self._copies.is_needed:
            self._schedule.is_announced = False
        self._settled_joins = self._position.joins

    def checkpoint_is_worthwhile(self) -> bool:
        """Whether to save while there is nothing to train: something was trained since the last checkpoint."""
        saver = self._saver
        if saver is None or self._is_writing(saver):
            return False
        return (saver.can_save_early() or self._signal.is_pending) and self._has_unsaved_steps

    def needs_pause(self) -> bool:
        """A step has ended. Return whether to call :meth:`resume` or :meth:`save_if_due` before the next one."""
        if self.must_resume:
            return True
        self.resume()  # (an agent that has joined listens to signals from now on)
        self._on_step()
        return self._schedule.is_announced or self._signal.is_pending or self._has_newcomers

    def _on_step(self) -> None:
        self._signal.on_batch()
        if self._peers.is_alone and not self._state.synchronizer.exchanges_between_steps:
            self._schedule.on_requests(self.checkpoint_requests())  # (no exchange does that)

    def save_if_due(self, *, within_step: bool = False) -> None:
        """Save a checkpoint if the agents have decided so. Called between two batches.

        Args:
            within_step: whether any script accumulates gradients. Then the checkpoint waits for the optimizer step.

        Raises:
            Terminated: this agent has got a signal, and all its steps are in a checkpoint.
        """
        if self._saver is None and self._peers.is_alone:
            return
        self._on_step()
        if self._has_newcomers and (within_step or self._waits_for_step):
            self._schedule.is_announced = False  # (a newcomer may have missed the announcement, so it is made again)
        self._settle_joins()
        self._waits_for_step = within_step and self._schedule.is_announced
        if within_step:
            return
        is_stopping = self._signal.is_pending
        has_saved = self._schedule.is_announced and self.save_now()
        if is_stopping and (has_saved or not self._has_unsaved_steps):
            self._signal.stop()

    def save_now(self) -> bool:
        """Save with all agents, and with all processes of this one. Returns False if they must try again."""
        self._state.tell_other_processes("checkpoint")
        return self._save_together(lambda: int(self._broadcast_text(str(self._steps))))

    def add_last_checkpoint(self, error: Diverged) -> Diverged:
        """Return the error with the name of the last checkpoint in its message."""
        saver = self._saver
        self._copies.wait()
        return Diverged(f"{error}; {saver.describe_last() if saver is not None else 'the run writes no checkpoints'}")

    @property
    def has_stopped(self) -> bool:
        """Whether a signal has ended the training of this agent."""
        return self._signal.has_stopped

    @contextmanager
    def leaving(self, *, failed: bool, finished: bool) -> Iterator[None]:
        """Take a last checkpoint, unless the training has failed. The agent leaves the others inside the context.

        The checkpoint is written afterward. So the agents leave together, however long each takes to write its part.

        Args:
            finished: whether the script has come to its end, so that all agents make this call.

        Raises:
            DataError: the last checkpoint could not be written.
        """
        try:
            with self._signal.saving():
                problem = "" if failed or self.has_stopped else self._take_last(finished=finished)
                if not failed:
                    self._copies.wait()
                yield
                if self._saver is not None and not failed:
                    self._finish(self._saver, problem)
        finally:
            self._saver = None
            self._copies.close()
            self._signal.close()

    def _take_last(self, *, finished: bool) -> str:
        """Copy the state for the last checkpoint. Return why it is not possible, if that is an error."""
        if not self._copies.is_needed:
            self._save(lambda: int(self._broadcast_text(str(self._steps))), last=True)
        elif finished and self._state.synchronizer.is_consistent:
            try:
                self._save_last_copies()
            except StrettoError as e:
                return str(e)
        elif self._has_unsaved_steps:
            self._notify(
                f"{self._name} leaves without a last checkpoint: without a shared checkpoint directory, all agents "
                "must end together"
            )
        return ""

    def _save_last_copies(self) -> None:
        """Save with the agents that are left, again each time one is lost. They save without one that is cut off."""
        while not self._save(lambda: self._steps, last=True):
            if not self._copies.is_member():
                saver, self._saver = self._saver, None
                if saver is not None:
                    self._notify(
                        f"{self._name} was cut off at the end of the run, and saves no checkpoint of "
                        f"{name_step(self._steps, self._position)}. Look for that on the other hosts; on this one, "
                        f"{saver.describe_last()}"
                    )
                return

    def _finish(self, saver: Saver, problem: str) -> None:
        try:
            saver.finish()
        except DataError as e:
            problem = str(e)
        if problem:
            raise DataError(
                f"{self._name}: the end of this run, {name_step(self._steps, self._position)}, is not saved: "
                f"{problem}. Note that {saver.describe_last()}"
            )
        if self.has_stopped:
            good = self._good_step
            saved = f"after the checkpoint of {name_step(good, self._position)}" if good else "without a checkpoint"
            self._notify(f"{self._name} has stopped {saved}")

    @property
    def _has_unsaved_steps(self) -> bool:
        return max(self._steps, self._position.batches_drawn or 0) > max(self.last_saved_step, 0)

    @property
    def _is_first_process(self) -> bool:
        return self._process_group is None or self._process_group.leads

    def _broadcast_text(self, text: str) -> str:
        return text if self._process_group is None else self._process_group.broadcast_text(text)

    @property
    def _steps(self) -> int:
        self._position.on_saving()
        return self._position.saved_steps

    def _save_together(self, get_step: Callable[[], int]) -> bool:
        """Save at all agents after the same batch. See :meth:`_save`."""
        try:
            with self._signal.saving():
                run_blocking(self._state.synchronizer.before_checkpoint())
                is_done = self._save(get_step)
        except Diverged as e:
            raise self.add_last_checkpoint(e) from None
        self._schedule.is_announced = False
        return is_done

    def _save(self, get_step: Callable[[], int], *, last: bool = False) -> bool:
        """Save the present state. ``get_step`` returns the step to which it belongs.

        Returns:
            False if the agents must try again, because their members have changed.
        """
        saver, state = self._saver, self._state
        if saver is None and not self._copies.is_needed:
            return True
        if not (self._is_first_process or state.synchronizer.is_consistent):
            run_blocking(state.synchronizer.synchronize())  # (the first processes have just synchronized)
        local = state.local_state()  # (this may wait for an exchange)
        step = get_step()
        own_state = self._own_state(local) if self._can_save(step) else None
        if self._copies.is_needed:
            if not self._save_copies(step, own_state, last=last):
                return False
        elif saver is not None:
            saver.restart_clock()
            if own_state is not None:
                tree, frozen = self._saved_state(saver)
                rank, size, is_asynchronous = self._position.rank, self._position.size, state.synchronizer.asynchronous
                saver.save(step, rank, size, tree, own_state, last=last, frozen=frozen, is_asynchronous=is_asynchronous)
        self.last_saved_step = step
        if own_state is not None:
            self._good_step = step
            self._event_log.event("checkpoint", step=step, part=self._position.rank, parts=self._position.size)
        return True

    def _save_copies(self, step: int, own_state: dict[str, Any] | None, *, last: bool) -> bool:
        """Write the whole checkpoint to the folder of each host."""
        saver, began, rank = self._saver, time.monotonic(), self._position.rank
        self._copies.wait()
        if saver is not None:
            saver.close()
        folder_id = saver.identify_folder() if saver is not None else ""
        is_new = saver is not None and saver.lacks(step)
        exchanged = self._copies.exchange(folder_id, own_state and with_process_state(own_state), is_new=is_new)
        if exchanged is None:
            return False
        if saver is not None:
            saver.restart_clock()
            if exchanged.own_states is not None:
                tree, frozen = self._saved_state(saver)
                saver.save_all_parts(step, exchanged.order, tree, exchanged.own_states, frozen)
            if not last:
                self._space_out(saver, time.monotonic() - began, "pauses training", tells=rank == 0)
        return self._copies.wait_together() if last else True

    def _is_writing(self, saver: Saver) -> bool:
        """Whether this agent still writes or sends the previous checkpoint. If not, learn what that has cost."""
        if self._copies.is_sending or saver.is_writing:
            return True
        self._space_out(saver, self._copies.release(), "uses the network", tells=self._position.rank == 0)
        return False

    def _space_out(self, saver: Saver, seconds: float, cost: str, *, tells: bool) -> None:
        """The last checkpoint has had this cost for a number of seconds. Let the next one wait if that is too much."""
        if saver.extend_interval(_INTERVAL_PER_COST * seconds) and tells and not self._has_told_of_pauses:
            self._has_told_of_pauses = True
            self._notify(
                f"without a shared checkpoint directory, a checkpoint {cost} for {seconds:,.1f} s. So that this is at "
                f"most a tenth of the time, the agents save only every {_INTERVAL_PER_COST * seconds:,.0f} s or so"
            )

    def _can_save(self, step: int) -> bool:
        """Whether the state is worth saving. If it is not, say why."""
        if not self._state.synchronizer.is_consistent:
            self._notify(
                f"no checkpoint of step {step} is saved: this agent leaves, and the others continue without it"
            )
        elif not self._state.is_finite:
            self._notify(f"no checkpoint of step {step} is saved: weights are not finite")
        else:
            return True
        return False

    def _saved_state(self, saver: Saver) -> tuple[dict[str, Any], dict[int, int]]:
        """Return the shared state, and the fingerprints of the frozen tensors in it."""
        tree = {**self._state.shared_state(saver.run), "parts": self._stateful_info}
        return tree, self._state.base_weights.fingerprints(tree["models"])

    def _own_state(self, local: Any) -> dict[str, Any]:
        if self._first_samples is None:
            self._first_samples = (
                summarize_first_samples(self._position.data.shards) if self._position.rank == 0 else []
            )
        return {
            "codecs": self._peers.codec_state(),
            "local": local,
            "settings": get_optimizer_settings(self._state.stateful),
            "looks": self._first_samples,
        }
