"""The rows of a forecast: what a run would choose on some machines and a link, and what it would gain."""

from __future__ import annotations

import dataclasses
from typing import Final, Literal, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from stretto.hooks.shared.tiles import EXACT
from stretto.joined.forecast.assumed_run import NOTHING, REFUSED, AssumedLink, AssumedRun, Outcome
from stretto.joined.forecast.assumed_turns import AssumedTurns
from stretto.joined.forecast.profile import ScriptProfile
from stretto.joined.protocol.checks import count_memory

_Model: TypeAlias = Literal["same", "rounded", "may differ", "differs"]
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
    row = _make_row(profile, machines, link, run, outcome)
    if run.division.has_only_turns or run.fails_on_slices:
        row = _leave_to_one_machine(profile, replace(row, speedup=None))
    elif run.prefers_one_machine(outcome):
        row = _leave_to_one_machine(profile, row)
    is_forced = profile.options.divide == "turns"
    is_allowed = is_forced or (profile.is_default and not profile.options.keeps_training)
    if profile.gradients is None or not (profile.can_take_turns and is_allowed):
        return row
    turns = AssumedTurns(profile, profile.gradients, machines, link)
    start = 0 if is_forced else turns.find_start(None if row.trains_alone else outcome.step)
    if start is None:
        return row
    taken = _add_earlier_steps(profile, turns.train(), start, None if row.trains_alone else outcome)
    return replace(_make_row(profile, machines, link, turns, taken), model="differs", turns_after=start)


def _add_earlier_steps(profile: ScriptProfile, turns: Outcome, start: int, shared: Outcome | None) -> Outcome:
    """Let the steps up to ``start`` be shared, or made by one machine. If the length is unknown, only turns count."""
    earlier = max(0, start - profile.first_step) / profile.steps_left if profile.steps_left else 0.0
    seconds, nbytes = (profile.seconds, 0.0) if shared is None else (shared.seconds, shared.nbytes)
    return turns._replace(
        seconds=earlier * seconds + (1 - earlier) * turns.seconds,
        nbytes=earlier * nbytes + (1 - earlier) * turns.nbytes,
    )


def _make_row(
    profile: ScriptProfile, machines: int, link: AssumedLink, run: AssumedRun, outcome: Outcome
) -> RunEstimate:
    division = run.name_division()
    return RunEstimate(
        network=link.name,
        machines=machines,
        division=division,
        bits=outcome.bits,
        interval=outcome.interval,
        model=_judge_model(profile, division, outcome.bits),
        speedup=profile.seconds / outcome.seconds,
        is_upper_bound=run.has_untimed_slices or profile.last.data.recipe.generates,
        seconds=outcome.seconds,
        traffic=round(2 * (machines - 1) * outcome.nbytes),
        memory=_PROCESS_BYTES + count_memory(profile.slots, has_local_steps=outcome.bits is None),
    )


def _leave_to_one_machine(profile: ScriptProfile, shared: RunEstimate) -> RunEstimate:
    return RunEstimate(
        network=shared.network,
        machines=shared.machines,
        division=shared.division,
        trains_alone=True,
        model="same",
        speedup=1.0,
        shared_speedup=shared.speedup,
        seconds=profile.seconds,
        memory=shared.memory,
    )


def _judge_model(profile: ScriptProfile, division: str, bits: int | None) -> _Model:
    if bits is None or (profile.deviation and not profile.deviation.is_doubt):
        return "differs"
    if profile.deviation or dataclasses.replace(profile.last.data, division=division).slices_unknown_loss:
        return "may differ"
    if profile.has_batch_norm and profile.division_named(division).shrinks_batches:
        return "may differ"
    return "same" if bits == EXACT else "rounded"
