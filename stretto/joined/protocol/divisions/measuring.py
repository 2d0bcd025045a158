"""Turns what a run has timed and probed into the measurements of its policy."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from statistics import median

from msgspec.structs import replace

from stretto.hooks.messages.data import DataState
from stretto.hooks.shared.recipes import SLICES, TURNS
from stretto.hooks.shared.shortcuts import SLICING, TURN_TAKING
from stretto.joined.protocol.divisions import step_times
from stretto.joined.protocol.divisions.balancing import Balancer, find_workloads
from stretto.joined.protocol.divisions.dealing import Dealer, complete_times, may_accumulate, pad_times
from stretto.joined.protocol.policy import candidates, costs
from stretto.joined.protocol.policy.values import Measurements, UpdateWork, Way
from stretto.joined.protocol.run_state import MIN_INTERVAL, RunConfig, RunState
from stretto.joined.protocol.status import Participant, Report, Status


def can_share_steps(config: RunConfig, data: DataState) -> bool:
    has_slices = data.division == SLICES and SLICING not in config.disabled_shortcuts
    has_slices &= not (data.recipe.loss_obstacle and config.may_train_alone)  # A later test has failed.
    return data.division != TURNS and (data.recipe.micro_batches > 1 or has_slices)


def can_take_turns(config: RunConfig, active: Sequence[Participant]) -> bool:
    has_obstacle = any(one.report.data.recipe.turn_obstacle for one in active)
    return not has_obstacle and TURN_TAKING not in config.disabled_shortcuts


def measure_noise(state: RunState, active: Sequence[Participant]) -> tuple[float | None, int]:
    """Return the noise scale and the useful batches. Turns that a run has resumed go on until it is measured."""
    found = [one.report.data.noise_scale for one in active if one.report.data.noise_scale is not None]
    noise_scale = median(found) if found else state.use.noise_scale
    present = state.sharing.cycle_length
    if noise_scale is None:
        return None, present if state.sharing.has_turns else 0
    most = min(one.report.data.most_batches for one in active)
    return noise_scale, candidates.count_useful_batches(noise_scale, most, max(present, state.use.useful_batches))


def measure(
    config: RunConfig, state: RunState, statuses: Sequence[Status], active: Sequence[Participant], present: Way
) -> Measurements:
    """Return those of a round, without any excess. A run whose options name its way times no whole step for that."""
    step = active[0].global_step
    data = active[0].report.data
    latest = max(1e-6, *(one.report.step_seconds for one in active))
    alone = step_times.time_alone(state, active) or latest
    machines = [s.machine for s in statuses if s.machine is not None and s.state != "failed"]
    sharers = machines if state.use.trainer is not None else [one.machine for one in active]
    can_share = all(can_share_steps(config, one.report.data) for one in active)
    work: dict[Way, UpdateWork] = {}
    if not config.may_train_alone:
        work["steps"] = _describe_work(state, latest, data.recipe.micro_batches / len(active))
    elif len(sharers) > 1 and can_share and not state.find_harm(config):
        work["steps"] = _share_step(state, active, sharers, alone, is_present=present == "steps")
    if len(machines) > 1 and can_take_turns(config, active) and not (data.turn_harm and config.may_train_alone):
        work["turns"] = _take_turns(config, state, active[0].report, machines, alone)
    return Measurements(
        alone=alone,
        work=work,
        sizes=candidates.limit_sizes(state.all_reduce.sizes, state.least_bits),
        rate=state.all_reduce.link.rate,
        latency=state.delay,
        step=step,
        last_step=state.last_step or 0,
        steps_left=candidates.expect_steps_left(step, state.last_step, candidates.count_steps_in_epoch(data)),
        slices_batch_norm=data.has_batch_norm and data.division == SLICES,
        is_slice_timed=bool(state.use.times.passes) or present == "steps" or "steps" in state.use.times.excess,
        has_spares=state.use.trainer is not None,
        has_taken_turns=state.sharing.turns_since is not None,
        is_noisy=state.use.useful_batches > 1,
        suits_epochs=candidates.may_divide_epochs(data, len(machines)),
    )


def _time_machines(state: RunState, machines: Collection[int], alone: float) -> dict[int, float]:
    times = state.use.times
    slow = {machine: factor * alone for machine, factor in times.slowness.items() if machine not in times.whole}
    seconds = complete_times(times.whole or {0: alone}, machines)
    return {machine: slow.get(machine, own) for machine, own in seconds.items()}


def _describe_work(state: RunState, computing: float, micro_batches: float, all_reduces: int = 1) -> UpdateWork:
    own = state.all_reduce
    all_reduces = max(all_reduces, own.all_reduces, len(state.use.times.passes))
    overlaps = own.link.overlaps and own.late_sums < MIN_INTERVAL
    return costs.describe_work(computing, micro_batches, all_reduces, overlaps=overlaps)


def _share_step(
    state: RunState, active: Sequence[Participant], machines: Collection[int], alone: float, *, is_present: bool
) -> UpdateWork:
    report = active[0].report
    data = report.data
    batches = data.recipe.micro_batches
    fraction = find_workloads(data.recipe, data.division, len(machines))[1]
    seconds = _time_machines(state, machines, alone)
    fastest = min(seconds.values())
    repeated = min(fastest, report.parts.repeated) if report.parts and data.division != SLICES else 0.0
    slices = data.recipe.slices if data.division == SLICES else 1
    balancer = Balancer(micro_batches=batches, slices=slices, machines=max(machines) + 1, is_synchronous=True)
    parts = balancer.by_speeds(machines, {machine: 1 / own for machine, own in seconds.items()}, ())
    computing = max(repeated + fraction * (fastest - repeated), *(parts[m] * own for m, own in seconds.items()))
    if data.division == SLICES and state.use.times.passes:
        whole, half = (batches * sum(own) for own in zip(*state.use.times.passes, strict=True))
        # Only half a batch was timed, and not its loading. With batch norm, nothing else is taken to shrink.
        saved = max(0.0, whole - half)
        computing = max(computing, alone - saved if data.has_batch_norm else whole - 2 * (1 - fraction) * saved)
    if is_present and all(one.report.work for one in active):
        computing = min(computing, max(one.report.work.seconds for one in active if one.report.work))
    is_sliced_loop = data.division == SLICES and not data.recipe.framework
    return _describe_work(state, computing, fraction * batches, batches if is_sliced_loop else 1)


def limit_cycle(config: RunConfig, state: RunState, data: DataState) -> int | None:
    """Return the most batches that turns may combine; None if the options force turns."""
    if not config.may_train_alone:
        return None
    return max(2, state.use.useful_batches or data.most_batches)


def _take_turns(
    config: RunConfig, state: RunState, report: Report, machines: Collection[int], alone: float
) -> UpdateWork:
    seconds = _time_machines(state, machines, alone)
    limit = limit_cycle(config, state, report.data)
    turns = Dealer(pad_times(seconds), max(machines) + 1, may_accumulate(state, report), limit=limit).deal()
    computing = max(turns[machine] * own for machine, own in seconds.items())
    work = _describe_work(state, computing, report.data.recipe.micro_batches * max(turns))
    work = replace(work, efficiency=costs.find_efficiency(state.use.noise_scale, sum(turns)))
    return costs.spread_over_cycle(work, sum(turns), report.data.steps_per_epoch)
