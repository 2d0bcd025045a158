"""Writes the checkpoints of a run, and resumes from them.

At the start the first agent looks for the newest complete checkpoint, and all agents load it. During the training the
first agent decides by its clock when the next one is due. That is announced with the next exchange, so all agents save
their parts after the same step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, Protocol

from stretto.agent.saving.compatibility import (
    changed_settings,
    check_compatible,
    describe_stateful,
    first_samples_match,
    get_optimizer_settings,
    summarize_first_samples,
)
from stretto.agent.saving.former_defaults import restore_defaults
from stretto.agent.saving.resized_runs import FormerAgent, merge_agents
from stretto.agent.switching.switcher import StrategySwitcher
from stretto.checkpoint import CheckpointName, Keep
from stretto.checkpoint.saver import Saver
from stretto.core import World, random_state
from stretto.core.event_log import EventLog
from stretto.data.base import commit_pending, parse_shard_state
from stretto.errors import DataError, Disagreement, Diverged
from stretto.training.blocking import run_blocking
from stretto.training.local.synchronizer import LocalTrainingSynchronizer
from stretto.training.peers import Peers
from stretto.training.position import Position
from stretto.training.state import TrainingState

_ERROR_PREFIX: Final = "! "
"""Marks a text that is an error message instead of the name of a checkpoint."""
_MAX_LENGTH: Final = 1000
"""The length at which such a message is cut off."""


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

    Attributes:
        last_saved_step: the step of the last checkpoint; -1 if there is none.
    """

    def __init__(
        self,
        saver: Saver | None,
        position: Position,
        state: TrainingState,
        peers: Peers,
        switcher: StrategySwitcher,
        event_log: EventLog,
        notify: Callable[[str], None],
    ) -> None:
        self._saver, self._position, self._state, self._peers = saver, position, state, peers
        self._switcher, self._event_log, self._notify = switcher, event_log, notify
        self._resume_tried = False
        self._stateful_info: list[dict[str, Any]] = []
        self._first_samples: list[list[float]] | None = None
        self._process_group: ProcessGroupInfo | None = None
        self.last_saved_step = -1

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
        return self.resume()

    def resume(self) -> bool:
        """Load the newest checkpoint, if there is one. Returns whether one was loaded. It is only tried once."""
        if self._saver is None or self._resume_tried:
            return False
        self._resume_tried = True
        saver, self._stateful_info = self._saver, describe_stateful(self._state.models, self._state.stateful)
        choice = self._choose_checkpoint(saver)
        if choice is None:
            return False  # (this agent joins others, and gets their state and the name of their run)
        world, rank = self._position.world, self._position.rank
        name = saver.start_run(choice, rank)
        if name is not None:
            self._resume(saver, name, world, rank)
            self.last_saved_step = name.step
        if rank == 0:
            saver.record_origin(name)
        return name is not None

    def _resume(self, saver: Saver, name: CheckpointName, world: World, rank: int) -> None:
        """Load this checkpoint.

        Raises:
            DataError: it is damaged, or does not fit the script. Then nothing was changed.
        """
        state, shards = self._state, self._position.data.shards
        shared, own_states = state.retry_with_more_layers(
            lambda: saver.load(name, rank, world.size, self.shared_state())
        )
        with self._explain_errors(name):
            check_compatible(shared, self._stateful_info, state.models, state.stateful, shards)
        state.restore_param_groups(shared)
        ignored_settings, same_data = (
            changed_settings(own_states, state.stateful),
            rank != 0 or first_samples_match(own_states, shards),
        )
        same_size, scale = name.parts == world.size, world.size / name.parts
        previous_strategy, strategy = shared["strategies"]
        self._switcher.adopt(restore_defaults(shared, strategy))
        if state.synchronizer.averages_with_peers_only and not same_size:
            shared["steps"] += max((len(parse_shard_state(shard).pending) for shard in shared["shards"]), default=0)
            shared["shards"] = [commit_pending(shard) for shard in shared["shards"]]
        with self._explain_errors(name):
            state.load_shared_state(shared, members=world.uids if same_size else None)
        self._peers.set_network(state.network)
        self._peers.load_codec_state([own_state["codecs"] for own_state in own_states], scale)
        if same_size:
            random_state.restore(own_states[0]["random"])
        state.load_local_state([own_state["local"] for own_state in own_states], scale=scale)
        if isinstance(state.synchronizer, LocalTrainingSynchronizer) and not same_size:
            former = [
                FormerAgent(own_state["local"]["loose"], own_state["codecs"]["mixings"]) for own_state in own_states
            ]
            merge_agents(state.synchronizer, former, self._peers)
        run_blocking(state.synchronizer.after_resume())
        self._switcher.after_resume([own_state["codecs"]["slots"] for own_state in own_states])
        state.request_script_strategy(previous_strategy)
        self._event_log.event("resume", step=self._position.steps, checkpoint=str(name), digest=state.digest())
        if rank == 0 and self._is_first_process:
            self._notify(f"{self._describe_progress()} (checkpoint {saver.describe(name, own_states)})")
            if not same_data:
                self._notify(
                    "the first sample of the dataset differs from that of the checkpoint: the training continues with "
                    "the dataset of this script"
                )
            if ignored_settings:
                self._notify(
                    "the optimizer settings of the checkpoint are used, and these of the script are ignored: "
                    f"{', '.join(ignored_settings)}"
                )

    def _choose_checkpoint(self, saver: Saver) -> str | None:
        """Return the checkpoint that the first agent has chosen, as text; None if this agent joins a running training.

        Raises:
            DataError: there are checkpoints, and none of them can be used. All agents raise the same error.
        """
        agreed: str | None = ""
        while agreed == "":  # (it is empty if the first agent has died: then another one is the first, and chooses)
            choice = ""
            if self._position.rank == 0 and self._is_first_process:
                try:
                    choice = saver.choose_checkpoint()
                except DataError as e:
                    choice = f"{_ERROR_PREFIX}{e}"
            choice = self._broadcast_text(choice)
            agreed = choice if self._peers.is_alone else self._peers.choose_text(choice[:_MAX_LENGTH])
        if agreed is not None and agreed.startswith(_ERROR_PREFIX):
            raise DataError(agreed.removeprefix(_ERROR_PREFIX))
        return agreed

    @contextmanager
    def _explain_errors(self, name: CheckpointName) -> Iterator[None]:
        """Name the checkpoint in errors that are raised while it is loaded."""
        try:
            yield
        except (DataError, Disagreement) as e:
            raise DataError(f"this script cannot resume from the checkpoint {name}: {e}") from None
        except (LookupError, TypeError, ValueError, AttributeError, RuntimeError) as e:  # (from load_state_dict())
            cause = f"{type(e).__name__}: {e}"
            raise DataError(
                f"this script cannot resume from the checkpoint {name}, which does not fit it: {cause}"
            ) from e

    def _describe_progress(self) -> str:
        """Describe where the training continues, for the user."""
        steps = self._steps
        if not self._position.data.shards:
            ledger = self._position.data.ledger
            return f"resumes at step {steps:,}" + (f", in epoch {ledger.epoch + 1}" if ledger is not None else "")
        shard_state = parse_shard_state(self._position.data.shards[0].state_dict())
        epoch = shard_state.ledger.epoch
        script_loops_over_epochs = (
            shard_state.ledger.completed_epochs > shard_state.epochs or len(self._position.data.shards) > 1
        )
        if script_loops_over_epochs:
            return f"resumes at step {steps:,}, in epoch {epoch + 1}"
        if epoch >= shard_state.epochs and not shard_state.pending:
            epochs = f"{epoch} epochs are" if epoch > 1 else "its epoch is"
            return f"this run is finished: {epochs} trained, in {steps:,} steps; to continue, ask for more epochs"
        return f"resumes at step {steps:,}, in epoch {epoch + 1} of {shard_state.epochs}"

    def join_run(self, run: str) -> None:
        """This agent has joined others, whose checkpoints have this name."""
        if self._saver is not None and run:
            self._saver.join_run(run)

    def shared_state(self, *, within: bool = False) -> dict[str, Any]:
        """Return the state that all agents have in common.

        Args:
            within: whether this is in the middle of a step.
        """
        return self._state.shared_state(self._saver.run if self._saver is not None else "", within=within)

    @property
    def saves_checkpoints(self) -> bool:
        """Whether checkpoints are written."""
        return self._saver is not None

    @property
    def checkpoint_is_due(self) -> bool:
        """Whether this agent should announce a checkpoint. Only the first agent does, by its clock."""
        saver = self._saver
        return (
            saver is not None
            and self._is_first_process
            and self._position.rank == 0
            and saver.is_due()
            and not saver.requested
        )

    def checkpoint_is_worthwhile(self) -> bool:
        """Whether to save while there is nothing to train: something was trained since the last checkpoint."""
        saver, steps = self._saver, max(self._steps, self._position.batches_drawn or 0)
        return saver is not None and saver.can_save_early() and steps > self.last_saved_step

    def on_checkpoint_announced(self) -> None:
        """A checkpoint was announced: save one after this step."""
        if self._saver is not None:
            self._saver.requested = True

    def save_if_due(self) -> None:
        """Save a checkpoint if one was announced. Called between two batches. An agent alone decides by its clock."""
        saver = self._saver
        by_clock = self._peers.is_alone and not self._state.synchronizer.exchanges_between_steps
        if saver is not None and (saver.requested or (by_clock and saver.is_due())):
            self._save_together(saver, lambda: self._steps)

    def save_with_first_process(self, step: int) -> None:
        """Save if the first process of this agent has saved. ``step``: the step that it saved last."""
        if self._saver is not None and step != self.last_saved_step:
            self._save_together(self._saver, lambda: step)

    def add_last_checkpoint(self, error: Diverged) -> Diverged:
        """Return the error with the name of the last checkpoint in its message."""
        saver = self._saver
        return Diverged(f"{error}; {saver.describe_last() if saver is not None else 'the run writes no checkpoints'}")

    def close(self, *, failed: bool) -> None:
        """Save a last checkpoint, unless the training has failed."""
        saver = self._saver
        try:
            if saver is not None and not failed:
                saver.close()  # (wait for a checkpoint that is being written, or this one would be skipped)
                failed_before = saver.failed
                self._save(saver, lambda: int(self._broadcast_text(str(self._steps))))
                saver.close()
                if saver.failed > failed_before:
                    self._notify(
                        f"the end of this run, step {self.last_saved_step}, is not saved: {saver.describe_last()}"
                    )
        finally:
            self._saver = None

    @property
    def _is_first_process(self) -> bool:
        return self._process_group is None or self._process_group.leads

    def _broadcast_text(self, text: str) -> str:
        return text if self._process_group is None else self._process_group.broadcast_text(text)

    @property
    def _steps(self) -> int:
        self._position.on_saving()
        return self._position.steps

    def _save_together(self, saver: Saver, get_step: Callable[[], int]) -> None:
        """Save at all agents after the same batch."""
        try:
            run_blocking(self._state.synchronizer.before_checkpoint())
        except Diverged as e:
            raise self.add_last_checkpoint(e) from None
        self._save(saver, get_step)

    def _save(self, saver: Saver, get_step: Callable[[], int]) -> None:
        """Save the present state. ``get_step`` returns the step to which it belongs."""
        state = self._state
        if not (self._is_first_process or state.synchronizer.is_consistent):
            run_blocking(state.synchronizer.synchronize())  # (the first processes have just synchronized)
        local = state.local_state()  # (this may wait for an exchange)
        self.last_saved_step = step = get_step()
        if not (state.is_finite and state.synchronizer.is_consistent):
            reason = (
                "weights are not finite"
                if state.synchronizer.is_consistent
                else "this agent leaves, and the others continue without it"
            )
            saver.skip(step, reason)
            return
        codec_state = self._peers.codec_state()
        world, rank = self._position.world, self._position.rank
        shared = {**self.shared_state(), "parts": self._stateful_info}
        own_state: dict[str, Any] = {
            "codecs": codec_state,
            "local": local,
            "settings": get_optimizer_settings(state.stateful),
        }
        if self._first_samples is None:
            self._first_samples = summarize_first_samples(self._position.data.shards) if rank == 0 else []
        own_state["looks"] = self._first_samples
        saver.save(step, rank, world.size, shared, own_state)
        self._event_log.event("checkpoint", step=step, part=rank, parts=world.size)
