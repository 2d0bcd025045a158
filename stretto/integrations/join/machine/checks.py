"""Finds machines that cannot train one model together."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from stretto.errors import Disagreement
from stretto.integrations.join.machine.layout import Slot, find_difference
from stretto.integrations.join.machine.plan import Training
from stretto.integrations.join.machine.status import Report

_SAME_LAYOUT: Final = "Give all machines the same model and options, and with a sharded model the same number of ranks"
_SAME_FROZEN: Final = "Frozen weights do not travel, so give all machines the same pretrained model"


def check_first_reports(training: Sequence[Training]) -> None:
    """Raise Disagreement if the scripts do not begin to train the same model."""
    first = training[0]
    for one in training[1:]:
        both, own, other = f"machines {first.machine} and {one.machine}", first.report, one.report
        if problem := _compare_slots(_slots(own), _slots(other), is_complete=first.position == one.position):
            raise Disagreement(f"{both} train different tensors: {problem}. {_SAME_LAYOUT}")
        checksums = [[checksum for _, checksum in report.new] for report in (own, other)]
        if dict(own.new) != dict(other.new) and sorted(checksums[0]) == sorted(checksums[1]):
            raise Disagreement(
                f"{both} give the same parameters to their optimizers in different orders; pass lists of parameters "
                "that were not made from a set"
            )
        if own.frozen != other.frozen and not (own.has_loaded_state or other.has_loaded_state):
            raise Disagreement(f"{both} have different frozen weights. {_SAME_FROZEN}")


def find_misfit(one: Training, slots: Collection[Slot], frozen: str) -> str | None:
    """Return why a script cannot take part in a training that has begun; None if it can.

    Args:
        frozen: the digest of the run's frozen weights; empty if it may include a moving average.
    """
    report, both = one.report, f"the run and machine {one.machine}"
    own = _slots(report)
    problem = _compare_slots(slots, own) if report.is_first else find_difference(slots, own, is_complete=False)
    if problem:
        return f"{both} train different tensors: {problem}. {_SAME_LAYOUT}"
    if report.is_first and frozen not in ("", report.frozen) and not report.has_loaded_state:
        return f"{both} have different frozen weights. {_SAME_FROZEN}"
    return None


def _slots(report: Report) -> list[Slot]:
    return [slot for slot, _ in report.new]


def _compare_slots(own: Collection[Slot], other: Collection[Slot], *, is_complete: bool = False) -> str | None:
    if not {slot.tensor for slot in own} & {slot.tensor for slot in other}:
        return "they have none in common"
    return find_difference(own, other, is_complete=is_complete)
