"""The last lines about the training: how much of the data the model has, and whether it is the script's own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from stretto.errors import DataError
from stretto.hooks.shared.reasons import Cause
from stretto.joined.protocol.agreement import has_too_many_machines
from stretto.joined.protocol.attendance import reach
from stretto.joined.protocol.divisions import EpochTally, StepTally, division_of
from stretto.joined.protocol.reporting.reasons import explain
from stretto.joined.protocol.reporting.sync_modes import describe_model, find_deviation
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import RUNNING, Status

_HARMFUL: Final = 0.03
"""A larger fraction of untrained data gets a warning, or an error if a shard has no machine at the end."""


def describe_tally(tally: EpochTally | StepTally, final: Status | None, state: RunState, config: RunConfig) -> str:
    """Say how much of the data was trained. ``final`` is the machine with the final model, if a script has finished."""
    if isinstance(tally, EpochTally):
        line = _describe_epochs(tally, config)
        if final is not None and config.options.divide == "auto":
            line += "; the steps were not shared, so the model differs from that of one machine"
        return f"{line}; at first, the machines trained the same batches" if state.inputs.was_equal else line
    if state.use.trainer is not None and state.use.is_undivided:
        line = f"one machine has made {tally.steps:,} steps"
        deviation = find_deviation(state)
        return f"{line}, but the model is not quite the script's own: {explain(deviation)}" if deviation else line
    line = _describe_steps(tally, state)
    return line if final is None else f"{line}; {describe_model(state, config)}"


def describe_incomplete_step(step: int, statuses: Sequence[Status]) -> str:
    """Say that a step lacks samples, and which commands have failed. Other lines name lost or stalled machines."""
    failed = (status for status in statuses if status.exit_code)
    causes = "".join(f"the command of machine {one.name} ended with exit code {one.exit_code}; " for one in failed)
    return f"{causes}step {step:,} lacks samples that no other machine can compute"


def is_complete(tally: EpochTally | StepTally, state: RunState) -> bool:
    """Return whether each sample was trained as often as alone."""
    if isinstance(tally, EpochTally):
        return not (tally.samples.missed or tally.samples.repeated or state.inputs.was_equal)
    return not (tally.missed or state.sharing.had_other_data)


def _describe_epochs(tally: EpochTally, config: RunConfig) -> str:
    if tally.reading is None:
        how = "had its own data" if config.options.data == "own" else "drew its own batches"
        return f"no loader was divided: each machine {how}, and no samples were counted"
    trained, repeated, missed = tally.samples
    how = "equally" if len(set(config.all_shares)) == 1 else ":".join(map(str, config.all_shares))
    return (
        f"{tally.reading.loader} was divided {how}; up to the last exchange, {trained:,} {tally.reading.unit} were "
        f"trained, {repeated:,} repeated and {missed:,} missed{'' if tally.is_exact else ', by a rough estimate'}"
    )


def _describe_steps(tally: StepTally, state: RunState) -> str:
    are_shared = state.use.trainer is None and state.sharing.turns_since is None
    line = f"the machines have {'shared' if are_shared else 'made'} {tally.steps:,} steps"
    if tally.missed:
        samples = f"about {tally.missed * state.sharing.samples:,.0f} samples, or " if state.sharing.samples else ""
        line += f", and have missed {samples}{tally.missed_fraction:.2%} of the work"
    deviation = state.all_reduce.deviation
    if state.sharing.turns_since and deviation is not None and deviation.cause is Cause.UNEQUAL_INPUTS:
        return f"{line}. Each has trained only some of its own batches; if those are its own data, pass --data own"
    if state.sharing.had_other_data:
        return f"{line}. Their scripts were not always at the same place in the data, so some samples replaced others"
    return line if tally.missed else f"{line}, and have missed no sample"


def describe_untrained_shards(
    tally: EpochTally | StepTally, statuses: Sequence[Status], final: Status, state: RunState, config: RunConfig
) -> str:
    """Return the error of a run that has ended without the machine of some shard; empty if little data is missing."""
    present = {status.machine for status in statuses if status.state in (*RUNNING, "finished")}
    vacant = [machine for machine in range(config.machines) if machine not in present]
    if not (vacant and isinstance(tally, EpochTally)):
        return ""
    fraction = tally.missed_fraction
    if tally.reading is None:  # No samples were counted.
        replicas = map((final.state_of_script or state).of, vacant)
        trained = (one.reached / max(1.0, reach(final, state) * one.pace) for one in replicas)
        fraction = sum(max(0.0, 1 - part) for part in trained) / config.machines
    if fraction <= _HARMFUL:
        return ""
    whose = f"shards of machines {', '.join(map(str, vacant))}" if vacant[1:] else f"shard of machine {vacant[0]}"
    return (
        f"the run has ended without the {whose}, and {fraction:.0%} of the data stayed untrained. The model is kept, "
        f"but the exit code is {DataError.exit_code}. Remove the cause, and train again. With --divide steps, the "
        "other machines take over the work of one that fails"
    )


def describe_fault(statuses: Sequence[Status], state: RunState, config: RunConfig) -> str:
    """Return the error of a run without options whose model is not the script's own; empty for any other run.

    It is no error if steps lack the samples of a script that had already finished, as by its clock.
    """
    has_shared = bool(state.sharing.assignments) and not state.use.is_undivided
    if not (config.keeps_training and has_shared and (fault := state.fault)):
        return ""
    ends = [s.global_step for s in statuses if s.state == "finished" and not state.of(s.machine).is_behind]
    if fault.cause is Cause.INCOMPLETE_STEP and any(0 < end < int(fault.details[0]) for end in ends):
        return ""
    return (
        f"the model {'may not be' if fault.is_doubt else 'is not'} the script's own: {explain(fault)}. It is kept, but "
        f"the exit code is {DataError.exit_code}. Train again on one machine, or accept such a difference with "
        "--divide steps"
    )


def warn_of_harm(tally: EpochTally | StepTally, state: RunState, config: RunConfig) -> str | None:
    """Return a warning if the model may be clearly worse than that of the script alone."""
    if (reason := state.all_reduce.deviation) is not None and reason.cause is Cause.UNEQUAL_ENDS:
        return None  # That is the harm, and a longer training would not cure it.
    if tally.missed_fraction > _HARMFUL:
        remedy = "Train longer to make up for that"
        if not division_of(config).reassigns_work:
            remedy = "With --divide steps, the others take over the work that a machine leaves undone"
        return (
            f"{tally.missed_fraction:.0%} of the data stayed untrained, so the model may be worse than on one machine. "
            f"{remedy}"
        )
    if has_too_many_machines(state, config):
        return (
            f"{config.machines} machines are more than this run can use: their updates are much alike (cosine "
            f"{state.agreement:.2f}). If the model is worse than on one machine, train more epochs, or use fewer "
            "machines"
        )
    return None
