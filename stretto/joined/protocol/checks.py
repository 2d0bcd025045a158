"""Finds machines that cannot train one model together."""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from typing import Final

from stretto.errors import Disagreement
from stretto.hooks.shared.first_steps import START, list_other_settings
from stretto.joined.protocol import frozen
from stretto.joined.protocol.layout import Slot, count_weights, find_difference
from stretto.joined.protocol.status import Participant, Report

_SAME_LAYOUT: Final = "Give all machines the same model and options, and with a sharded model the same number of ranks"
_SAME_FROZEN: Final = (
    "Frozen weights do not travel, so give all machines the same pretrained model. If the script quantizes it, "
    "load it in the same dtype everywhere. If the script computes or draws them, save them once, and let "
    "all machines load that file"
)
_BYTES_FOR_ALL_REDUCE: Final = 11
"""The measured peak for each weight, with exact gradients."""
_BYTES_FOR_LOCAL_STEPS: Final = 22
"""The most that was measured: the present and the shared weights, the momentum, and the state for a newcomer."""


def check_first_reports(participants: Sequence[Participant]) -> None:
    """Raise Disagreement if the scripts do not begin to train the same model."""
    first = participants[0]
    for one in participants[1:]:
        both = f"machines {first.machine} and {one.machine}"
        own = first.report
        other = one.report
        if problem := _compare_slots(_slots(own), _slots(other), is_complete=first.global_step == one.global_step):
            raise Disagreement(f"{both} train different tensors: {problem}. {_SAME_LAYOUT}")
        checksums = own.initial_checksums, other.initial_checksums
        if dict(own.new) != dict(other.new) and sorted(checksums[0]) == sorted(checksums[1]):
            raise Disagreement(
                f"{both} give the same parameters to their optimizers in different orders; pass lists of parameters "
                "that were not made from a set"
            )
        is_resumed = own.has_loaded_state or other.has_loaded_state
        if not is_resumed and (problem := frozen.find_difference(own.frozen, other.frozen)):
            raise Disagreement(f"{both} have different frozen weights: {problem}. {_SAME_FROZEN}")


def check_settings(participants: Sequence[Participant]) -> None:
    """Raise Disagreement if the optimizers or the schedules of the scripts differ, as the trials of a sweep do.

    Scripts that have loaded checkpoints of different steps may have different learning rates.
    """
    firsts: dict[int | None, tuple[int, dict[str, object]]] = {}
    for one in participants:
        texts = [text for topic, text in one.report.first_steps.items() if topic.endswith(START)]
        for record in map(json.loads, texts[-1:]):
            machine, settings = firsts.setdefault(record.get("loaded"), (one.machine, record["settings"]))
            for difference in list_other_settings(settings, record["settings"]):
                raise Disagreement(
                    f"machine {one.machine} runs another training than machine {machine}: {difference}. All machines "
                    "train one model, so give them the same settings, or start each training with its own stretto join"
                )


def find_misfit(one: Participant, slots: Collection[Slot], frozen_of_run: bytes) -> str | None:
    """Return why a script cannot take part in a training that has begun; None if it can.

    Args:
        frozen_of_run: the description of the run's frozen weights; empty if it may include a moving average.
    """
    report = one.report
    both = f"the run and machine {one.machine}"
    own = _slots(report)
    problem = _compare_slots(slots, own) if report.is_first else find_difference(slots, own, is_complete=False)
    if problem:
        return f"{both} train different tensors: {problem}. {_SAME_LAYOUT}"
    is_comparable = report.is_first and frozen_of_run and not report.has_loaded_state
    if is_comparable and (problem := frozen.find_difference(frozen_of_run, report.frozen)):
        return f"{both} have different frozen weights: {problem}. {_SAME_FROZEN}"
    return None


def count_memory(slots: Collection[Slot], *, has_local_steps: bool) -> int:
    """Return the bytes that a machine process needs for these slots."""
    return count_weights(slots) * (_BYTES_FOR_LOCAL_STEPS if has_local_steps else _BYTES_FOR_ALL_REDUCE)


def find_lack_of_memory(slots: Collection[Slot], free: int, machines: int, *, has_local_steps: bool) -> str | None:
    """Return a warning if this number of machine processes need more than ``free`` bytes for these slots."""
    weights = count_weights(slots)
    needed = count_memory(slots, has_local_steps=has_local_steps) * machines
    if needed <= free:
        return None
    who = f"the {machines} machines of --local need" if machines > 1 else "this machine needs"
    return (
        f"{who} about {needed / 1e6:,.0f} MB of CPU memory to exchange {weights:,} weights, but only {free / 1e6:,.0f} "
        "MB are free, so the system may kill the run; give the machine or its container more memory, or train "
        "fewer weights, as with LoRA"
    )


def _slots(report: Report) -> list[Slot]:
    return [slot for slot, _ in report.new]


def _compare_slots(own: Collection[Slot], other: Collection[Slot], *, is_complete: bool = False) -> str | None:
    if not {slot.tensor for slot in own} & {slot.tensor for slot in other}:
        return "they have none in common"
    return find_difference(own, other, is_complete=is_complete)
