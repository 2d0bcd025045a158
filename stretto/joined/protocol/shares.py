"""Which machine trains which share of the data, how large the shares are, and how many steps each script makes."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from stretto.errors import UsageError
from stretto.joined.protocol.run_state import MIN_INTERVAL, Record, RunState
from stretto.joined.protocol.status import Status, Training

_NEARLY_EQUAL: Final = 1.2
_ROUNDING: Final = 0.03
_MAX_SHARE: Final = 64
_SLOW, _SLOW_SECONDS = 1.5, 0.05
"""A script with a fixed number of steps makes fewer if a step takes this many times as long, and this much longer."""


class Speed(Struct, frozen=True, kw_only=True):
    """What a machine knows of its speed before its command starts. 0 means that it does not know.

    Attributes:
        given: the value of ``--share``.
        measured: passes over all data in a second, in the last finished run of this command.
        former_share, former_shares: its own and those of all, in the last run of as many machines in this folder.
        has_other_gpus: whether it had another number of GPUs then.
        flops: of its GPUs.
    """

    given: float = 0.0
    measured: float = 0.0
    former_share: int = 0
    former_shares: tuple[int, ...] = ()
    has_other_gpus: bool = False
    flops: float = 0.0
    gpus: int = 0


def assign_machines(statuses: Sequence[Status], machines: int) -> dict[int, int]:
    """Return the share of the data of each agent that gets one, by label. The oldest agent comes first in ``statuses``.

    An agent keeps its share. A new one gets the share with its own number if that is free, and else any free one.
    """
    holders: dict[int, int] = {}
    for status in statuses:
        if status.machine is not None:
            holders.setdefault(status.machine, status.label)
    for status in statuses:
        if status.label < machines and status.label not in holders.values():
            holders.setdefault(status.label, status.label)
    spares = [status.label for status in statuses if status.label not in holders.values()]
    holders |= dict(zip((m for m in range(machines) if m not in holders), spares, strict=False))
    return {label: machine for machine, label in holders.items()}


def choose_shares(speeds: Sequence[Speed], *, may_guess: bool) -> tuple[tuple[int, ...], str]:
    """Return the sizes of the shares, and where they come from."""
    if any(speed.given for speed in speeds):
        given = [speed.given or 1.0 for speed in speeds]
        if max(given) > _MAX_SHARE * min(given):
            raise UsageError(f"--share: the largest value may be at most {_MAX_SHARE} times the smallest one")
        return to_whole_numbers(given), "--share"
    is_unchanged = all(speed.former_share and not speed.has_other_gpus for speed in speeds)
    if may_guess and is_unchanged and all(measured := [speed.measured for speed in speeds]):
        return from_speeds(measured), "the speeds in the last run"
    if may_guess and is_unchanged and (former := shares_of_checkpoints(speeds)) is not None:
        return former, "the last run in this folder"
    guesses: dict[str, Sequence[float]] = {
        "the speeds of the GPUs": [speed.flops for speed in speeds],
        "the numbers of GPUs": [speed.gpus for speed in speeds],
    }
    return next(((from_speeds(values), why) for why, values in guesses.items() if may_guess and all(values)), ((), ""))


def shares_of_checkpoints(speeds: Sequence[Speed]) -> tuple[int, ...] | None:
    """Return the shares with which the checkpoints in the machines' folders were written, if that is known.

    New machines get the shares that are left.
    """
    if len(runs := {speed.former_shares for speed in speeds if len(speed.former_shares) == len(speeds)}) != 1:
        return None
    former, kept = runs.pop(), Counter(speed.former_share for speed in speeds if speed.former_share)
    if kept <= Counter(former):  # (not so if machines share their record)
        left = list(former)
        for share in kept.elements():
            left.remove(share)
        former = tuple(speed.former_share or left.pop(0) for speed in speeds)
    return former if len(set(former)) > 1 else ()


def from_speeds(speeds: Sequence[float]) -> tuple[int, ...]:
    """Return shares by these speeds. Nearly equal machines get equal shares."""
    return () if max(speeds) < _NEARLY_EQUAL * min(speeds) else to_whole_numbers(speeds)


def to_whole_numbers(values: Sequence[float]) -> tuple[int, ...]:
    """Return the smallest whole numbers with about these ratios; none if they are equal.

    >>> to_whole_numbers([0.75, 0.25]), to_whole_numbers([4.05, 1, 1.5]), to_whole_numbers([2, 2])
    ((3, 1), (8, 2, 3), ())
    """
    for largest in range(1, _MAX_SHARE + 1):
        exact = [largest * value / max(values) for value in values]
        if all(math.isclose(round(x), x, rel_tol=_ROUNDING) for x in exact):
            break
    whole = tuple(max(1, round(x)) for x in exact)
    return whole if len(set(whole)) > 1 else ()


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
        speed = max(fastest / seconds, 1 / MIN_INTERVAL) if is_slow and not has_data else 1.0
        machines[one.machine] = replace(machines[one.machine], speed=speed)
    return replace(state, machines=machines)


def _loader_of(one: Training) -> str:
    """Return the kind and the size of the dataset. The loader's number depends on those that the script made before."""
    return reading.loader.partition("(")[2] if (reading := one.report.data.reading) else ""


def _steps_per_pass(one: Training) -> int:
    return one.report.data.steps_per_pass if one.report.data.is_divided else 0
