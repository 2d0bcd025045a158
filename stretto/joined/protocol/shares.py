"""Which machine trains which shard of the data, and how large the shares are.

Without ``--share``, the sizes follow the first source that all machines have: the best speeds in the last finished run
of this command, the shares of the last run, a benchmark of the GPUs, or their count. The first two count only if no
machine's GPU count has changed. Speeds within 20% give equal shares.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from stretto.errors import UsageError
from stretto.hooks.shared.reasons import Cause, Reason, because
from stretto.joined.protocol.status import Status

_NEARLY_EQUAL: Final = 1.2
_ROUNDING: Final = 0.03
_MAX_SHARE: Final = 64


class Speed(Struct, frozen=True, kw_only=True):
    """What a machine knows of its speed before its command starts. 0 means that it does not know.

    Attributes:
        given: the value of ``--share``.
        measured: epochs in a second, in the last finished run of this command.
        former_share, former_shares: its own and those of all, in the last run of as many machines in this folder.
        has_other_gpus: whether it had another number of GPUs then.
        has_unfilled_shares: whether the last run in this folder has divided epochs without filling the shares.
        flops: the measured speed of its GPUs.
    """

    given: float = 0.0
    measured: float = 0.0
    former_share: int = 0
    former_shares: tuple[int, ...] = ()
    has_other_gpus: bool = False
    has_unfilled_shares: bool = False
    flops: float = 0.0
    gpus: int = 0


def assign_machines(statuses: Sequence[Status], machines: int) -> dict[int, int]:
    """Return the shard of the data of each agent that gets one, by label. The oldest agent comes first in ``statuses``.

    An agent keeps its share. A new one gets the share with its own number if that is free, and else any free one.
    """
    holders: dict[int, int] = {}
    for status in statuses:
        if status.machine is not None and status.machine < machines:
            holders.setdefault(status.machine, status.label)
    for status in statuses:
        if status.label < machines and status.label not in holders.values():
            holders.setdefault(status.label, status.label)
    spares = [status.label for status in statuses if status.label not in holders.values()]
    holders |= dict(zip((m for m in range(machines) if m not in holders), spares, strict=False))
    return {label: machine for machine, label in holders.items()}


def choose_shares(speeds: Sequence[Speed], *, may_guess: bool) -> tuple[tuple[int, ...], Reason | None]:
    """Return the sizes of the shares, and where they come from."""
    if any(speed.given for speed in speeds):
        given = [speed.given or 1.0 for speed in speeds]
        if max(given) > _MAX_SHARE * min(given):
            raise UsageError(f"--share: the largest value may be at most {_MAX_SHARE} times the smallest one")
        return to_whole_numbers(given), because(Cause.SHARE_OPTION)
    if not may_guess:
        return (), None
    if all(speed.former_share and not speed.has_other_gpus for speed in speeds):
        if all(measured := [speed.measured for speed in speeds]):
            return from_speeds(measured), because(Cause.FORMER_SPEEDS)
        if (former := shares_of_checkpoints(speeds)) is not None:
            return former, because(Cause.FORMER_SHARES)
    if all(flops := [speed.flops for speed in speeds]):
        return from_speeds(flops), because(Cause.GPU_SPEEDS)
    if all(gpus := [speed.gpus for speed in speeds]):
        return from_speeds(gpus), because(Cause.GPU_COUNTS)
    return (), None


def shares_of_checkpoints(speeds: Sequence[Speed]) -> tuple[int, ...] | None:
    """Return the shares with which the checkpoints in the machines' folders were written, if that is known.

    New machines get the shares that are left.
    """
    if len(runs := {speed.former_shares for speed in speeds if len(speed.former_shares) == len(speeds)}) != 1:
        return None
    former = runs.pop()
    kept = Counter(speed.former_share for speed in speeds if speed.former_share)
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
