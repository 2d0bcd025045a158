"""Compares the last lines of a machine with the weights that the toy commands have ended with."""

from __future__ import annotations

import re
from collections.abc import Sequence

import numpy as np

from stretto.joined.protocol.replicas import FIRST_STEPS
from stretto.simulation.checks import InvariantError
from stretto.simulation.joined.command import ToyCommand
from stretto.simulation.joined.observer import Observer
from stretto.simulation.joined.shared_samples import check_shared_steps
from stretto.simulation.joined.training import COUNTING, ROUNDING


def check_last_lines(lines: Sequence[str], observer: Observer, faults: int) -> ToyCommand | None:
    """Return the command that has the final model; None if the lines say that there is none.

    After faults, the lines may claim less than the model has: a lost machine's last update may have arrived.

    Raises:
        InvariantError: a line is missing or not true.
    """
    text = re.sub(r"(?<=\d),(?=\d{3})", "", "\n".join(lines))
    is_calm = not faults
    training = observer.training
    if "no script has finished" in text and not is_calm:
        return None
    final = _command_of(observer, _find(r"the result is that of machine \d+ \(process (\d+)\).*", text)[1])
    _check_holders(text, observer, final)
    is_finite = np.isfinite(final.weights).all()
    if training.shared and is_finite and final.controller.division.is_in_lockstep:
        check_shared_steps(text, observer, final, training.shared, faults)
    elif training.is_exact and is_finite:
        _check_lacking_steps(text, observer, final, is_calm=is_calm)
        if training.is_divided:
            _check_tally(text, observer, final, is_calm=is_calm)
    state = observer.snapshots[-1].state
    has_spares = state.use.trainer is not None or any(own.is_behind for own in state.replicas.values())
    if is_calm and training.is_divided and not has_spares and ("lacks" in text or "all machines have" not in text):
        raise InvariantError("nothing has failed, but not all machines have a model with all steps")
    return final


def _find(pattern: str, text: str) -> re.Match[str]:
    if (found := re.search(pattern, text)) is None:
        raise InvariantError(f"none of the last lines matches {pattern!r}")
    return found


def _command_of(observer: Observer, uid: str) -> ToyCommand:
    command = [command for command in observer.commands if command.process.uid == int(uid)][-1]
    if command.exit_code != 0:
        raise InvariantError(f"the last lines name {command.process}, whose script has not finished")
    return command


def _check_holders(text: str, observer: Observer, final: ToyCommand) -> None:
    if len(observer.training.shares) == 1 and f"the run has finished after {final.global_step} steps" in text:
        return
    line = _find(r"(.*) the final model, after (\d+) steps?( on each)?", text)
    equal = [command for command in observer.commands if command.exit_code == 0 and command.checksum == final.checksum]
    named = [_command_of(observer, uid) for uid in re.findall(r"process (\d+)", line[1])]
    if not (set(named) <= set(equal) if named else len({c.machine for c in equal}) >= len(observer.training.shares)):
        raise InvariantError(f"'{line[0]}', but only {[command.machine for command in equal]} have it")
    if (steps := {command.global_step for command in (equal if line[3] else [final])}) != {int(line[2])}:
        raise InvariantError(f"'{line[0]}', but the steps were {sorted(steps)}")


def _check_lacking_steps(text: str, observer: Observer, final: ToyCommand, *, is_calm: bool) -> None:
    """Check the shares that had one script, which has finished. For the others, the lines only estimate."""
    is_empty = final.weights[:COUNTING] < ROUNDING
    present = observer.last_met[f"process {final.process.uid}"]
    for machine in range(len(observer.training.shares)):
        commands = [command for command in observer.commands if command.machine == machine]
        is_present = [(c.exit_code, f"process {c.process.uid}" in present) for c in commands] == [(0, True)]
        if is_present and not re.search(f"machine {machine} .* is lost", text):
            line = re.search(rf"lacks (\d+) steps? on the data of machine {machine}\b", text)
            said = int(line[1]) if line else 0
            lacking = int(is_empty[:, commands[0].cells].any(0).sum())
            if said < lacking or (is_calm and said != lacking):
                raise InvariantError(f"the final model lacks {lacking} steps of machine {machine}, not {said}")


def _check_tally(text: str, observer: Observer, final: ToyCommand, *, is_calm: bool) -> None:
    """A batch counts if any tensor has it. The tally also has the first steps of a script that was lost soon."""
    line = _find(r"(\d+) batches were trained, (\d+) repeated and (\d+) missed", text)
    said, repeated, missed = map(int, line.groups())
    trained = len({observer.steps[cell] for cell in np.flatnonzero((final.weights[:COUNTING] > ROUNDING).any(0))})
    total = observer.training.epochs * sum(observer.training.batches)
    is_partial = observer.has_begun_anew or f"{line[0]}, by a rough estimate" in text
    claimed = said if is_partial else max(said, total - missed)
    is_too_good = claimed > trained + FIRST_STEPS * len(observer.training.shares)
    if is_too_good or (is_calm and (said, repeated, missed) != (total, 0, 0)):
        raise InvariantError(f"'{line[0]}', but the final model has {trained} of {total}")
