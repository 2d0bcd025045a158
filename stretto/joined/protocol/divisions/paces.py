"""How many steps each script makes in a round, if the machines divide epochs."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from stretto.joined.protocol import events
from stretto.joined.protocol.plan import Plan
from stretto.joined.protocol.replicas import FIRST_STEPS
from stretto.joined.protocol.run_state import MIN_INTERVAL, RunConfig, RunState
from stretto.joined.protocol.status import Effort, Participant

# A script with a fixed number of steps makes fewer if a step takes this many times as long, and this much longer.
_SLOW = 1.5
_SLOW_SECONDS = 0.05
# It then never reaches its final save. So it must first have lost this much time, and this part of all time.
_LOST_SECONDS = 60.0
_LOST_PART = 0.1


def measure_speeds(config: RunConfig, participants: Sequence[Participant]) -> Mapping[int, float]:
    """Return how many epochs each machine would make in a second; nothing if that is not known."""
    seconds = {one.machine: _steps_per_epoch(one) * one.report.step_seconds for one in participants}
    total = sum(config.all_shares)
    return {m: config.share_of(m) / total / seconds[m] for m in sorted(seconds)} if all(seconds.values()) else {}


def set_paces(state: RunState, participants: Sequence[Participant]) -> RunState:
    """Give each script that has just started the pace at which it ends an epoch together with the others.

    One that restarts in an earlier phase, with another loader, keeps the pace that its machine had.
    """
    lengths = _find_lengths(participants)
    started = {one.machine for one in participants if one.report.is_first}
    in_run = {machine: steps / state.of(machine).pace for machine, steps in lengths.items()}
    known = [steps for machine, steps in in_run.items() if machine not in started]
    longest = max(known or in_run.values(), default=0.0)
    replicas = {}
    for machine, steps in lengths.items():
        if machine in started:
            replicas[machine] = replace(state.of(machine), pace=1.0 if abs(longest - steps) <= 1 else steps / longest)
    return events.note_progress(state, replicas)


def _find_lengths(participants: Sequence[Participant]) -> dict[int, int]:
    """Return the steps of an epoch for each script that trains on the run's loader."""
    loaders = {_loader_of(one) for one in participants if not one.report.is_first}
    alike = [one for one in participants if not loaders or _loader_of(one) in loaders]
    return {one.machine: steps for one in alike if (steps := _steps_per_epoch(one))}


def slow_down(state: RunState, config: RunConfig, participants: Sequence[Participant]) -> RunState:
    """Let slow scripts make fewer steps, unless they have a shard of the data to finish."""
    has_data = any(one.report.data.is_divided for one in participants)
    has_data |= config.options.data == "own" and config.options.last_step is None
    fastest = min(one.report.step_seconds for one in participants)
    machines = dict(state.replicas)
    for one in participants:
        seconds = one.report.step_seconds
        is_slow = seconds > max(_SLOW * fastest, fastest + _SLOW_SECONDS) and state.steps >= 2 * MIN_INTERVAL
        is_slow &= any(_has_delayed(one.report.effort, other.report.effort) for other in participants)
        speed = max(fastest / seconds, 1 / MIN_INTERVAL) if is_slow and not has_data else 1.0
        machines[one.machine] = replace(machines[one.machine], speed=speed)
    return events.note_progress(state, machines)


def _has_delayed(own: Effort, other: Effort) -> bool:
    lost = own.working - own.steps * other.working / max(1, other.steps)
    return lost > max(_LOST_SECONDS, _LOST_PART * own.working)


def find_short(plan: Plan, config: RunConfig) -> dict[int, int]:
    """Return the scripts that are about to reach the end at which another one waits, with the steps that they get.

    Shares differ by a batch, and paces are rounded to whole steps. If all scripts have restarted, all lag in steps, but
    not in their data.
    """
    contributing = [one for one in plan.participants if one.machine in plan.weights]
    active = [one for one in contributing if not plan.state.of(one.machine).missed] or contributing
    ended = [one for one in active if one.report.needs_full_sync]
    last_step = config.options.last_step or plan.state.last_step
    if not ended or plan.written:
        return {}
    slowest = min(plan.state.of(one.machine).pace for one in active)
    unfinished = (one for one in active if not one.report.needs_full_sync)
    short = [one for one in unfinished if one.report.data.is_divided and not one.report.new]
    if last_step is not None and any(one.global_step == last_step for one in ended):
        left = {one.machine: last_step - one.global_step for one in short if one.global_step < last_step}
        return left if slowest == 1 else {}
    return {one.machine: FIRST_STEPS + math.ceil(2 * plan.state.of(one.machine).pace / slowest) for one in short}


def _loader_of(one: Participant) -> str:
    """Return the kind and the size of the dataset. The loader's number depends on those that the script made before."""
    return reading.loader.partition("(")[2] if (reading := one.report.data.reading) else ""


def _steps_per_epoch(one: Participant) -> int:
    return one.report.data.steps_per_epoch if one.report.data.is_divided else 0
