"""Continues a run from one consistent step, when no script has its state any more.

There are two candidates: the saved run, and the checkpoint that the scripts load by themselves. Only their first steps
show which one that is. So with shared steps, they begin as in a new run, and the choice precedes the first round.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from msgspec.structs import replace

from stretto.errors import DataError, UsageError
from stretto.hooks.messages.leader import ENDING, STOP, Decision, TrainingHistory, step_of_ending
from stretto.hooks.settings import Options
from stretto.hooks.shared.reasons import Cause, because
from stretto.joined.protocol import checks, events
from stretto.joined.protocol.attendance import can_catch_up, is_ahead
from stretto.joined.protocol.disk import Disk, Saved
from stretto.joined.protocol.divisions import division_of, sync_mode_of
from stretto.joined.protocol.gathering import gather
from stretto.joined.protocol.machine_use import MachineUse
from stretto.joined.protocol.ports import Group, Script
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Participant


def begin_again(saved: Saved) -> RunState:
    """Return the state of a new run that remembers the decisions and the flaws of the saved one."""
    state = events.restart_commands(saved.state)
    if sync_mode_of(saved.config, saved.state).is_synchronous:
        return state
    return events.deviate(state, because(Cause.EARLIER_LOCAL_STEPS))


def adopt_choices(saved: RunConfig, options: Options) -> RunConfig:
    """Return the configuration of a saved run that continues with the ``--fastest`` and ``--divide`` of these options.

    Raises:
        UsageError: its scripts have begun in a way that rules out that division.
    """
    kept = dataclasses.replace(saved.options, fastest=options.fastest)
    if options.divide == kept.divide or options.divide not in ("steps", "turns"):
        return replace(saved, options=kept)
    division = division_of(saved)
    if division.has_shards or (division.has_only_turns and options.divide == "steps"):
        way = "divides its epochs" if division.has_shards else "has only whole batches"
        raise UsageError(
            f"the saved run {way}, and cannot change to --divide {options.divide}; leave that or --resume out"
        )
    return replace(saved, options=dataclasses.replace(kept, divide=options.divide, may_train_alone=False))


def choose_trainer(config: RunConfig, state: RunState) -> RunState:
    """Return the state with which machines begin or resume. One trains alone if it did before, or is the only one."""
    if not sync_mode_of(config, state).is_synchronous or (config.machines > 1 and state.use.trainer is None):
        return state
    former = state.use.trainer or 0
    return events.choose_trainer(state, former if former < config.machines else 0)


def with_trainer(saved: Saved, use: MachineUse) -> Saved:
    """Return the saved run as the present trainer continues it, if there is one."""
    if not sync_mode_of(saved.config, saved.state).is_synchronous:
        return saved
    if use.trainer is None:
        return saved._replace(state=events.update(saved.state, use=MachineUse(calls=use.calls)))
    known = events.update(saved.state, use=replace(use, is_undivided=saved.state.use.is_undivided))
    return saved._replace(state=events.choose_trainer(known, use.trainer))


def find_ends(state: RunState) -> tuple[list[Decision], dict[str, str]]:
    """Return the stops and the values that tell a restarted script where its trainings end. Its checkpoints do not."""
    stops = [one for one in state.decisions if one.action == STOP]
    return stops, {topic: value for topic, value in state.values.items() if topic.startswith(ENDING)}


def is_at_end(state: RunState) -> bool:
    """Return whether a training ends after the last round."""
    stops, endings = find_ends(state)
    return state.global_step in {one.global_step for one in stops}.union(map(step_of_ending, endings))


def prefers_checkpoint(saved: Saved, participants: Sequence[Participant]) -> bool:
    """Return whether a script's checkpoint is later than the saved run, or has the optimizer state that this lacks."""
    furthest = participants[0]
    if any(one.report.has_replayed_checkpoint for one in participants):
        return False
    if not (furthest.report.data.recipe.counts_steps or _have_shared_weights(saved, participants)):
        return False
    slots = [slot for stage in saved.config.stages for slot in stage]
    loaded = furthest.global_step - furthest.report.steps
    has_checkpoint = furthest.report.has_loaded_state or (furthest.report.data.recipe.checkpoint == "whole")
    if not has_checkpoint or loaded <= saved.state.sharing.first or checks.find_misfit(furthest, slots, b""):
        return False
    return furthest.global_step > saved.state.global_step or not saved.is_complete


def must_begin_alone(config: RunConfig, saved: Saved, state: RunState, participants: Sequence[Participant]) -> bool:
    """Return whether one script must restart alone from its own checkpoint, which is later than the saved run.

    That is needed if other scripts lack the checkpoint, or if the first step after it has lacked a machine's samples.
    Loading the saved run instead would lose the steps between the save and the checkpoint. An option that asks
    for all machines accepts that, if some script can train these steps again.
    """
    is_synchronous = sync_mode_of(saved.config, saved.state).is_synchronous
    are_all_ahead = all(one.global_step > saved.state.global_step for one in participants)
    if not (config.keeps_training or (is_synchronous and are_all_ahead)):
        return False
    furthest = [one for one in participants if one.global_step == participants[0].global_step]
    is_later = furthest[0].global_step > saved.state.global_step and prefers_checkpoint(saved, furthest)
    return is_later and (bool(state.all_reduce.short_step) or not prefers_checkpoint(saved, participants))


def _have_shared_weights(saved: Saved, participants: Sequence[Participant]) -> bool:
    """Without a framework, a script also saves between local steps, and while it fast-forwards."""
    starts = {tuple(one.report.initial_checksums) for one in participants}
    return len(starts) == 1 and sync_mode_of(saved.config, saved.state).is_synchronous


def must_continue_checkpoint(state: RunState, group: Group, first: Participant, *, has_gone_back: bool) -> bool:
    """Return whether the script with the latest step must start again alone, so that the run takes its checkpoint.

    With the run's weights, it would skip the steps in between. All machines call it. ``has_gone_back``: whether the run
    has just started its scripts again, to no avail.
    """
    return is_ahead(first, state) and not any(gather(group, has_gone_back, bool).values())


def restore_scripts(
    state: RunState, group: Group, disk: Disk, script: Script | None, own: Participant | None
) -> RunState:
    """Give the waiting scripts what the machines have kept of the last round. Fast-forwarding changes none of it.

    All machines call it. ``script`` and ``own`` are this machine's, if it takes part in the coming round.
    """
    has_state = script is None or disk.restore_optimizer(script, state.global_step) or not script.is_waiting
    if own is not None:
        # A script that is behind may lack optimizers, groups or settings. It is served again before it is admitted.
        has_state = has_state or own.global_step < state.global_step
    found = gather(group, (has_state, disk.history), tuple[bool, TrainingHistory | None]).values()
    histories = [history for _, history in found if history is not None]
    if script is not None and histories:
        disk.restore_history(script, max(histories, key=lambda history: history.global_step))
    is_restored = all(has_state for has_state, _ in found)
    return events.update(state, restored_round=state.round + 1 if is_restored else 0)


def needs_earlier_copy(state: RunState, group: Group, disk: Disk, first: Participant, *, has_gone_back: bool) -> bool:
    """Return whether the scripts that :func:`restore_scripts` has served cannot go on with all-reduces from this step.

    All machines call it. ``has_gone_back``: whether the run has just resumed its best copy for that reason.

    Raises:
        DataError: they cannot go on from any other step either.
    """
    has_place = can_catch_up(first.report, first.global_step, state)
    if has_place and state.restored_round == state.round + 1:
        return False
    found = gather(group, (disk.accepts_gaps(state.global_step), has_gone_back), tuple[bool, bool]).values()
    if any(is_accepted for is_accepted, _ in found):
        return False
    start = f"all scripts that had reached step {state.global_step:,} were lost"
    if not has_place:
        raise DataError(
            f"{start}, and that of machine {first.machine} begins with other weights and does not tell its step. The "
            "save stays. Let the script load the state of its optimizer too, or no checkpoint, and add --resume"
        )
    if any(has_tried for _, has_tried in found):
        raise DataError(
            f"{start}, and no machine has an optimizer state that fits. The save stays. Repeat the command, with any "
            "lost machine that is back. To continue even without that state, add --resume"
        )
    return True


def share_past(
    state: RunState, group: Group, disk: Disk, participants: Sequence[Participant], script: Script | None
) -> None:
    """Pass on the state of callbacks and schedulers while a restarted script repeats its shard.

    All machines call it before each round, since the leader may be lost before that script has caught up. If no script
    has that state, a machine prefers what it has kept itself, whose files are on its disk.
    """
    if not any(one.report.lacks_past for one in participants):
        return
    report = next((one.report for one in participants if script is not None and one.machine == script.machine), None)
    priority = 0
    if script is not None and report is not None and not report.lacks_past:
        disk.keep_past(script.history, state.round)
        priority = 2 if script.machine == state.leader else 1
    own = priority, disk.find_past(state.round)
    found = gather(group, own, tuple[int, TrainingHistory | None]).values()
    _, past = max([own, *found], key=lambda offer: (offer[1] is not None, offer[0]))
    if past is None:
        return
    disk.keep_past(past, state.round + 1)
    if report is not None and report.takes_past_after is not None and past.global_step > report.takes_past_after:
        disk.restore_past(past)
