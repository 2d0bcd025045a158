"""Loads a checkpoint into the training, also with another number of agents or another strategy."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from stretto.agent.saving.compatibility import (
    changed_settings,
    check_compatible,
    first_samples_match,
)
from stretto.agent.saving.former_defaults import restore_defaults
from stretto.agent.saving.resized_runs import FormerAgent, FormerAgents
from stretto.agent.split_models import UndividedLayers, load_split_models
from stretto.agent.switching.switcher import StrategySwitcher
from stretto.checkpoint.naming import CheckpointName
from stretto.checkpoint.saver import Saver
from stretto.core import random_state
from stretto.core.event_log import EventLog
from stretto.data.base import commit_pending, parse_shard_state
from stretto.errors import DataError, Disagreement
from stretto.training.blocking import run_blocking
from stretto.training.local.synchronizer import LocalTrainingSynchronizer
from stretto.training.peers import Peers
from stretto.training.position import Position
from stretto.training.state import TrainingState
from stretto.training.step_unit import step_unit


class CheckpointLoader:
    """One agent's part in it. All agents load the same checkpoint together.

    Args:
        notify: shows a message to the user.
    """

    def __init__(
        self,
        position: Position,
        state: TrainingState,
        peers: Peers,
        switcher: StrategySwitcher,
        event_log: EventLog,
        notify: Callable[[str], None],
    ) -> None:
        self._position, self._state, self._peers = position, state, peers
        self._switcher, self._event_log, self._notify = switcher, event_log, notify

    def load(self, saver: Saver, name: CheckpointName, stateful_info: list[dict[str, Any]], *, tells: bool) -> None:
        """Load this checkpoint.

        Args:
            stateful_info: describes the objects that the script has given to ``prepare()``.
            tells: whether this process tells the user where the training continues.

        Raises:
            DataError: it is damaged, or does not fit the script. Then nothing was changed.
        """
        world, rank = self._position.world, self._position.rank
        state, shards = self._state, self._position.data.shards
        shared, own_states, undivided = state.retry_with_more_layers(lambda: self._read(saver, name))
        with self._explain_errors(name):
            check_compatible(shared, stateful_info, state.models, state.stateful, shards)
        state.restore_param_groups(shared)
        ignored_settings, same_data = (
            changed_settings(own_states, state.stateful),
            rank != 0 or first_samples_match(own_states, shards),
        )
        same_size, scale = name.parts == world.size, world.size / name.parts
        previous_strategy, strategy = shared["strategies"]
        self._switcher.adopt(restore_defaults(shared, strategy))
        former = None if same_size else self._find_former_agents(own_states)
        if takes_mean := former is not None and self._needs_mean(former, shared):
            shared["steps"] += _count_pending(shared)
            shared["shards"] = [commit_pending(shard, shared["members"]) for shard in shared["shards"]]
        with self._explain_errors(name):
            if undivided is not None:
                undivided.divide(state, shared, own_states)
            state.load_shared_state(shared, members=world.uids if same_size else None)
        if state.synchronizer.trains_locally and not same_size and "counted" in shared:  # (not in earlier releases)
            *_, batches_per_step = shared["counted"]
            self._position.on_local_steps_undone(-(-_count_pending(shared) // max(1, batches_per_step)))
        saver.on_loaded(self._position.saved_steps)
        self._peers.set_network(state.network)
        self._peers.load_codec_state([own_state["codecs"] for own_state in own_states], scale)
        if same_size:
            random_state.restore(own_states[0]["random"])
        state.load_local_state([own_state["local"] for own_state in own_states], scale=scale)
        if former is not None:
            former.merge(takes_mean=takes_mean)
        run_blocking(state.synchronizer.after_resume())
        self._switcher.after_resume([own_state["codecs"]["slots"] for own_state in own_states])
        state.request_script_strategy(previous_strategy)
        self._event_log.event(
            "resume", step=self._position.committed_steps, checkpoint=str(name), digest=state.digest()
        )
        if tells:
            self._notify(f"{self._describe_progress()} (checkpoint {saver.describe(name, own_states)})")
            if not same_data:
                self._notify(
                    "the first sample of the dataset differs from the one in the checkpoint; training continues with "
                    "this script's dataset"
                )
            if ignored_settings:
                self._notify(
                    "the optimizer settings of the checkpoint are used, and the script's are ignored: "
                    f"{', '.join(ignored_settings)}"
                )

    def _find_former_agents(self, own_states: list[Any]) -> FormerAgents | None:
        """Return the agents with these states, if each had weights of its own."""
        if not isinstance(self._state.synchronizer, LocalTrainingSynchronizer):
            return None
        former = [FormerAgent(own["local"]["loose"], own["codecs"]["mixings"]) for own in own_states]
        return FormerAgents(self._state.synchronizer, former, self._peers)

    def _needs_mean(self, former: FormerAgents, shared: dict[str, Any]) -> bool:
        """Return whether the run cannot go back to its last exchange. The processes of an agent decide together."""
        state, has_pending = self._state, _count_pending(shared) > 0
        if state.in_any_process(has_pending):
            is_irreversible = has_pending and (state.has_schedules or not _has_equal_steps(shared))
        else:  # (no batch would be trained again)
            is_irreversible = former.had_own_weights
        return state.in_any_process(former.needs_mean or is_irreversible)

    def _read(self, saver: Saver, name: CheckpointName) -> tuple[Any, list[Any], UndividedLayers | None]:
        """Return the shared state, the agents' own states, and the layers that an earlier release has saved whole."""
        state, place = self._state, (name, self._position.rank, self._position.world.size)
        wanted = state.shared_state(saver.run, within=False)
        try:
            return *saver.load(*place, wanted), None
        except DataError:
            if state.is_split:
                undivided = load_split_models().undivided_layers(state.models)
                with suppress(DataError):
                    shared, own_states = saver.load(*place, undivided.with_former_shapes(wanted))
                    undivided.drop_names(shared)
                    return shared, own_states, undivided
            raise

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
        self._position.on_saving()
        saved = self._position.saved_steps
        has_batches = step_unit(saved, self._position) == "batch"
        steps = self._position.run_steps if has_batches else saved
        resumes = f"resumes at step {steps:,}" + (f" (batch {saved:,})" if has_batches else "")
        if not self._position.data.shards:
            ledger = self._position.data.ledger
            return resumes + (f", in epoch {ledger.epoch + 1}" if ledger is not None else "")
        shard_state = parse_shard_state(self._position.data.shards[0].state_dict())
        epoch = shard_state.ledger.epoch
        script_loops_over_epochs = (
            shard_state.ledger.completed_epochs > shard_state.epochs or len(self._position.data.shards) > 1
        )
        if script_loops_over_epochs:
            return f"{resumes}, in epoch {epoch + 1}"
        is_within_epoch = shard_state.pending or shard_state.ledger.left[0][0] > 0
        if epoch >= shard_state.epochs and not is_within_epoch:
            if epoch == 1:  # (the script may loop over more)
                return f"{resumes}, after its first epoch; without more epochs, this run is finished"
            trained = f"{epoch} epochs are trained, in {steps:,} steps"
            return f"this run is finished: {trained}; to continue, ask for more epochs"
        total = f" of {shard_state.epochs}" if shard_state.epochs > 1 else ""  # (else the script may loop over more)
        return f"{resumes}, in epoch {epoch + 1}{total}"


def _count_pending(shared: dict[str, Any]) -> int:
    """Return how many batches each agent had drawn since the last exchange."""
    return max((len(parse_shard_state(shard).pending) for shard in shared["shards"]), default=0)


def _has_equal_steps(shared: dict[str, Any]) -> bool:
    """Return whether all steps had the same number of batches. Only then do pending batches tell a number of steps."""
    if "counted" not in shared:  # (earlier releases counted each batch as a step)
        return True
    steps, open_batches, batches_per_step = shared["counted"]
    return bool(steps * batches_per_step + open_batches == shared["steps"] + _count_pending(shared))
