"""How many steps each script makes in a round, if the machines divide epochs."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from stretto.joined.protocol.plan import Plan
from stretto.joined.protocol.run_state import FIRST_STEPS, MIN_INTERVAL, Record, RunState
from stretto.joined.protocol.status import Effort, Training

_SLOW, _SLOW_SECONDS = 1.5, 0.05
"""A script with a fixed number of steps makes fewer if a step takes this many times as long, and this much longer."""
_LOST_SECONDS, _LOST_PART = 60.0, 0.1
"""It then never reaches its final save. So it must first have lost this much time, and this part of all time."""


def measure_speeds(record: Record, training: Sequence[Training]) -> Mapping[int, float]:
    """Return how many passes over all data each machine would make in a second; nothing if that is not known."""
    seconds = {one.machine: _steps_per_pass(one) * one.report.step_seconds for one in training}
    total = sum(map(record.share_of, range(record.machines)))
    return {m: record.share_of(m) / total / seconds[m] for m in sorted(seconds)} if all(seconds.values()) else {}


def set_paces(state: RunState, training: Sequence[Training]) -> RunState:
    """Give each script that has just started the pace at which it ends a pass together with the others.

    One that restarts in an earlier phase, with another loader, keeps the pace that its machine had.
    """
    loaders = {_loader_of(one) for one in training if not one.report.is_first}
    training = [one for one in training if not loaders or _loader_of(one) in loaders]
    lengths = {one.machine: steps for one in training if (steps := _steps_per_pass(one))}
    first = {one.machine for one in training if one.report.is_first}
    known = [steps / state.of(m).pace for m, steps in lengths.items() if m not in first]
    longest = max(known or [steps / state.of(m).pace for m, steps in lengths.items()], default=0.0)
    paces = {m: 1.0 if abs(longest - steps) <= 1 else steps / longest for m, steps in lengths.items() if m in first}
    return replace(state, machines=state.machines | {m: replace(state.of(m), pace=pace) for m, pace in paces.items()})


def slow_down(state: RunState, record: Record, training: Sequence[Training]) -> RunState:
    """Let slow scripts make fewer steps, unless they have a share of the data to finish."""
    has_data = any(one.report.data.is_divided for one in training)
    has_data |= record.options.data == "own" and record.options.last_step is None
    fastest, machines = min(one.report.step_seconds for one in training), dict(state.machines)
    for one in training:
        seconds = one.report.step_seconds
        is_slow = seconds > max(_SLOW * fastest, fastest + _SLOW_SECONDS) and state.steps >= 2 * MIN_INTERVAL
        is_slow &= any(_has_delayed(one.report.effort, other.report.effort) for other in training)
        speed = max(fastest / seconds, 1 / MIN_INTERVAL) if is_slow and not has_data else 1.0
        machines[one.machine] = replace(machines[one.machine], speed=speed)
    return replace(state, machines=machines)


def _has_delayed(own: Effort, other: Effort) -> bool:
    lost = own.working - own.steps * other.working / max(1, other.steps)
    return lost > max(_LOST_SECONDS, _LOST_PART * own.working)


def find_short(plan: Plan, record: Record) -> dict[int, int]:
    """Return the scripts that are about to reach the end at which another one waits, with the steps that they get.

    Shares differ by a batch, and paces are rounded to whole steps. If all scripts have restarted, all lag in steps, but
    not in their data.
    """
    contributing = [one for one in plan.training if one.machine in plan.weights]
    level = [one for one in contributing if not plan.state.of(one.machine).missed] or contributing
    ended, last_step = [one for one in level if one.report.is_last], record.options.last_step or plan.state.last_step
    if not ended or plan.written:
        return {}
    slowest = min(plan.state.of(one.machine).pace for one in level)
    short = [one for one in level if not one.report.is_last and one.report.data.is_divided and not one.report.new]
    if last_step is not None and any(one.position == last_step for one in ended):
        return {one.machine: last_step - one.position for one in short if one.position < last_step and slowest == 1}
    return {one.machine: FIRST_STEPS + math.ceil(2 * plan.state.of(one.machine).pace / slowest) for one in short}


def _loader_of(one: Training) -> str:
    """Return the kind and the size of the dataset. The loader's number depends on those that the script made before."""
    return reading.loader.partition("(")[2] if (reading := one.report.data.reading) else ""


def _steps_per_pass(one: Training) -> int:
    return one.report.data.steps_per_pass if one.report.data.is_divided else 0
