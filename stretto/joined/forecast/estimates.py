"""The rows of a forecast: what a run would choose on some machines and a link, and what it would gain."""

from __future__ import annotations

import dataclasses
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from stretto.hooks.shared.tiles import EXACT
from stretto.joined.forecast.assumed_run import NOTHING, REFUSED, AssumedLink, AssumedRun
from stretto.joined.forecast.profile import ScriptProfile
from stretto.joined.protocol.checks import count_memory

type _Model = Literal["same", "rounded", "may differ", "differs"]
_PROCESS_BYTES: Final = 500_000_000


class RunEstimate(Struct, frozen=True, kw_only=True):
    """One row of the forecast. Its numbers are None if no step was timed, or the run would be refused.

    Attributes:
        trains_alone: whether one machine would train, since the ``division`` is slower or impossible.
        turns_after: the step after which the machines take turns; None if they never do.
        bits: of the gradients; None without an all-reduce.
        interval: the steps that a machine computes between two exchanges.
        model: beside that of the script alone.
        shared_speedup: if one machine trains, what all would reach.
        is_upper_bound: whether the speedup assumes that a smaller batch than was timed is quicker in proportion.
        traffic: the bytes that all machines send; None if they only send copies to spares.
        memory: the bytes of RAM that Stretto adds on each.
    """

    network: str
    machines: int
    division: str
    trains_alone: bool = False
    turns_after: int | None = None
    bits: int | None = None
    interval: int | None = None
    model: _Model | None = None
    speedup: float | None = None
    shared_speedup: float | None = None
    is_upper_bound: bool = False
    seconds: float | None = None
    traffic: int | None = None
    memory: int | None = None

    @property
    def is_refused(self) -> bool:
        return self.division == REFUSED

    @property
    def keeps_training(self) -> bool:
        return self.model in ("same", "rounded")

    @property
    def has_turns(self) -> bool:
        return self.turns_after is not None

    @property
    def has_local_steps(self) -> bool:
        return self.interval is not None and self.bits is None

    @property
    def divides_nothing(self) -> bool:
        return self.division == NOTHING


def estimate(profile: ScriptProfile, machines: int, link: AssumedLink) -> RunEstimate:
    run = AssumedRun(profile, machines, link)
    division = run.name_division()
    if run.fails_on_slices and not profile.is_default:
        division = REFUSED
    if division == REFUSED or not profile.step_seconds:
        return RunEstimate(network=link.name, machines=machines, division=division)
    outcome = run.train()
    memory = _PROCESS_BYTES + count_memory(profile.slots, has_local_steps=outcome.interval > 1)
    row = RunEstimate(network=link.name, machines=machines, division=division, memory=memory)
    if outcome.way == "alone":
        shared = profile.step_seconds / outcome.otherwise if outcome.otherwise else None
        return replace(
            row, trains_alone=True, model="same", speedup=1.0, shared_speedup=shared, seconds=profile.seconds
        )
    row = replace(
        row,
        bits=outcome.bits,
        interval=outcome.interval,
        speedup=profile.seconds / outcome.seconds,
        seconds=outcome.seconds,
        traffic=round(2 * (machines - 1) * outcome.nbytes),
    )
    if outcome.way == "turns":
        return replace(row, division=outcome.way, model="differs", turns_after=outcome.since)
    is_upper_bound = run.has_untimed_slices or profile.last.data.recipe.generates
    return replace(row, model=_judge_model(profile, division, outcome.bits), is_upper_bound=is_upper_bound)


def _judge_model(profile: ScriptProfile, division: str, bits: int | None) -> _Model:
    if bits is None or (profile.deviation and not profile.deviation.is_doubt):
        return "differs"
    if profile.deviation or dataclasses.replace(profile.last.data, division=division).slices_unknown_loss:
        return "may differ"
    if profile.has_batch_norm and profile.division_named(division).shrinks_batches:
        return "may differ"
    return "same" if bits == EXACT else "rounded"
