"""Compares what the last lines say about shared steps with the samples that the final model has."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from stretto.joined.protocol.sync.cadence import MIN_OUTER_STEPS
from stretto.simulation.checks import InvariantError
from stretto.simulation.joined.command import ToyCommand
from stretto.simulation.joined.observer import Observer
from stretto.simulation.joined.training import COUNTING, ROUNDING, ToySteps

ONE_MACHINE: Final = "so the model is that of one machine"
ROUNDED: Final = "so the run is that of one machine with quantized gradients"
UNDIVIDED: Final = "one machine has made"
ALL_REDUCED_TURNS: Final = "one machine: the machines took turns"
_PAIRED: Final = re.compile("not quite [^:]*: a few updates combined two batches")
"""Only ``--fastest`` may do that without a fault."""
_ROUGH: Final = "some samples replaced others"


def check_shared_steps(text: str, observer: Observer, final: ToyCommand, toy: ToySteps, faults: int) -> None:
    """Raise :class:`InvariantError` if a claim is not true, or if this number of faults has cost too much."""
    line = re.search(
        r"(?:have shared|have made|has made) (\d+) steps(?:, and have missed .*?([\d.]+)% of the work)?.*", text
    )
    if line is None:
        raise InvariantError("the last lines have no tally")
    if not faults and (line[2] or _ROUGH in text or "not quite" in (_PAIRED.sub("", text) if toy.fastest else text)):
        raise InvariantError(f"nothing has failed, but the machines {line[0]}")
    if line[2] and observer.training.config.keeps_training:
        raise InvariantError(f"the run has no options, but the machines {line[0]}")
    is_undivided = UNDIVIDED in text and "not quite" not in line[0]
    if (is_undivided or ONE_MACHINE in text or ROUNDED in text) and not observer.has_begun_anew:
        _check_model_of_one_machine(observer, final, toy)
    elif not faults and ALL_REDUCED_TURNS in text:
        _check_factors("the machines have all-reduced their turns, but", observer, final)
    if not faults and (deviation := observer.snapshots[-1].state.all_reduce.deviation):
        raise InvariantError(f"nothing has failed, but the run has found {deviation.cause.name}")
    if UNDIVIDED in text and not is_undivided:  # That line names the flaw, and has no tally.
        return
    if _ROUGH in text and toy.saves_only_weights:
        return
    if observer.training.is_exact and not (observer.has_begun_anew or observer.has_dropped_run):
        if int(line[1]) != final.global_step:
            raise InvariantError(f"the machines {line[0]}, but the script has made {final.global_step}")
        _check_tally(float(line[2] or 0) / 100 * final.global_step, observer, final, toy, faults)


def count_samples(observer: Observer, toy: ToySteps, has_cell: NDArray[np.bool_]) -> NDArray[np.int_]:
    """Return how many of these cells have each sample, with a row for each step."""
    training = observer.training
    counts = np.zeros((training.epochs, training.batches[0], toy.samples), int)
    common = np.zeros_like(counts)
    for step in (observer.steps[cell] for cell in np.flatnonzero(has_cell)):
        (common if step.is_common else counts)[step.epoch, step.batch, list(step.samples)] += 1
    return (counts + (common > 0)).reshape(-1, toy.samples)


def _check_model_of_one_machine(observer: Observer, final: ToyCommand, toy: ToySteps) -> None:
    claim = "the last lines claim the model of one machine, but"
    has_cell = final.weights[0] > ROUNDING
    counts = count_samples(observer, toy, has_cell)
    if (wrong := (counts != 1).any(1)).any():
        raise InvariantError(f"{claim} it has the samples of step {wrong.argmax() + 1} {counts[wrong][0]} times")
    # After a loss, the other copies of a common batch count more.
    _check_factors(claim, observer, final, ignored=[n for n, step in enumerate(observer.steps) if step.is_common])
    earlier: dict[tuple[int, int], int] = {}
    steps = sorted((observer.steps[cell] for cell in np.flatnonzero(has_cell)), key=lambda x: (x.epoch, x.batch))
    for number, step in enumerate(steps):
        if earlier.setdefault((step.epoch, step.batch), number) != step.basis:
            raise InvariantError(f"{claim} {step} was computed with other weights")


def _check_factors(claim: str, observer: Observer, final: ToyCommand, ignored: Sequence[int] = ()) -> None:
    errors = abs(final.weights[:-1] - (final.weights[0] > ROUNDING)) > ROUNDING
    errors[:, list(ignored)] = False
    if errors.any():
        cause = "factor" if errors[:COUNTING].any() else "optimizer state"
        raise InvariantError(f"{claim} {observer.steps[errors.any(0).argmax()]} was applied with a wrong {cause}")


def _check_tally(said: float, observer: Observer, final: ToyCommand, toy: ToySteps, faults: int) -> None:
    """All amounts are in steps. The tally counts average parts, and a lost machine's last update may have arrived."""
    has_cell = final.weights[:COUNTING] > ROUNDING
    longest_cycle = max(x.state.sharing.cycle_length for x in observer.snapshots)
    has_local_steps = any(x.state.all_reduce.until is not None for x in observer.snapshots)
    may_repeat = has_local_steps or not observer.training.config.is_default or len(observer.training.shares) == 1
    repeated = (count_samples(observer, toy, np.asarray(has_cell.any(0))) > 1).any(1)
    if repeated.sum() > may_repeat * faults * (longest_cycle - 1):
        raise InvariantError(f"the final model has samples of step {repeated.argmax() + 1} twice")
    counts = count_samples(observer, toy, np.asarray(has_cell.all(0)))
    missed = (counts == 0).sum() / toy.samples
    gaps = np.flatnonzero((counts == 0).any(1)) + 1
    rounding = faults * 2 / max(2, toy.recipe.micro_batches) if said else 0
    interval = max(x.state.sharing.count_steps(x.state.cadence.interval + MIN_OUTER_STEPS) for x in observer.snapshots)
    if not missed - rounding <= said <= missed + faults * interval:
        raise InvariantError(
            f"the tally has missed {said:.2f} steps, but the final model lacks {missed:.2f}, in {gaps}"
        )
    if len(gaps) > faults * (interval + toy.read_ahead):
        raise InvariantError(f"{faults} faults have cost samples of {len(gaps)} steps: {gaps}")
