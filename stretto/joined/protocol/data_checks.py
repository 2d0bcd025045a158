"""Finds machines that divide different data, or that train the same data."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import combinations
from typing import Final

from stretto.core.user_messages import CommonWarning, report
from stretto.errors import Disagreement, UsageError
from stretto.hooks.data.choice import DIFFERENT_DATA_ADVICE
from stretto.hooks.messages.data import Measure, Probe
from stretto.joined.protocol import events
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Participant, Status

_SAME_UPDATE: Final = 1e-3
"""Updates count as the same if they differ by less than this part of their norm. GPUs do not round reproducibly."""
_ENOUGH_NUMBERS: Final = 16
"""With fewer weights, Adam's steps may be almost equal for different data."""
_DIFFERENT_SAMPLES: Final = 3
"""Fewer samples may differ through a rare augmentation."""
_KEPT_DATASETS: Final = 8
_SAME_DATA: Final = (
    "so they train the same data. Name the training DataLoader with --data, or use --data own and give each machine "
    "its own files or seed: {machine} and {machines} in the command are replaced"
)
_OTHER_SAMPLES: Final = (
    "The machines may thus train on each other's validation samples. The usual causes are glob(), os.listdir() or a "
    "set without sorted(), and a split without a seed. If each machine has data of its own, such as rollouts, add "
    "--data own, so that it trains all of them. To skip this check, add --trust-data"
)


def check_resume(participants: Sequence[Participant], machines: int) -> str | None:
    """Check that the scripts divide the epoch that they resume as before. Return a warning if that is not known.

    Raises:
        UsageError: they do not.
    """
    for one in participants:
        if sampler := one.report.data.skipping_sampler:
            raise UsageError(
                f"the script of machine {one.machine} resumes with the batch sampler {sampler}, which skips as many "
                "batches as this machine has trained. It yields the batches of all machines, so it would repeat "
                f"samples. Let it skip those of all machines, which is {machines} times as many with equal shares, or "
                "resume from the end of an epoch. To accept the repeats, add --trust-data"
            )
    resumed = [one.report for one in participants if one.report.data.is_resumed_inside_epoch]
    known = {report.former_machines for report in resumed} - {0}
    advice = "the rest of that epoch would repeat some samples and leave out others"
    if former := known - {machines}:
        who = "one machine or --divide steps" if min(former) == 1 else f"{min(former)} machines"
        raise UsageError(
            f"the scripts resume inside an epoch that {who} began, and this run has {_count(machines)}, so "
            f"{advice}. Use {who}, or a checkpoint from the end of an epoch"
        )
    if resumed and not known:
        return (
            f"the scripts resume inside an epoch. If the checkpoint is not of a run with {_count(machines)}, {advice}"
        )
    divided = [one.report for one in participants if one.report.data.is_divided]
    known = {report.former_machines for report in divided} - {0}
    risk = (
        "an epoch has another number of steps. That is right only if the checkpoint is from the end of an epoch, and "
        "if the script counts its schedule and its end in epochs"
    )
    if former := known - {machines}:  # (a resume is not seen if the script loads no state of an optimizer)
        how = "did not divide its epochs" if min(former) == 1 else f"had {min(former)} machines"
        return f"the last training in this folder {how}. If the scripts resume it, {risk}"
    if not known and any(report.has_loaded_state for report in divided):
        return f"the scripts resume. If the checkpoint is not of a run with {_count(machines)}, {risk}"
    return None


def _count(machines: int) -> str:
    return "one machine" if machines == 1 else f"{machines} machines"


def check_data(participants: Sequence[Participant], progress: RunState) -> None:
    """Raise Disagreement if the machines divide different data. A restarted script may draw other random numbers."""
    lagging = {machine for machine, own in progress.replicas.items() if own.missed}
    on_time = (one for one in participants if one.machine not in lagging)
    compared = [one for one in on_time if not (progress.round and one.report.is_first)]
    seen: dict[str, tuple[int, str]] = {}
    for one in compared:
        for subject, digest in one.report.data.fingerprints.items():
            machine, first = seen.setdefault(subject, (one.machine, digest))
            if digest != first:
                raise Disagreement(
                    f"{subject} differs between machines {machine} and {one.machine}, so they cannot divide the data "
                    f"between them. {DIFFERENT_DATA_ADVICE}"
                )
    if progress.round or len({one.global_step for one in compared}) == 1:  # other checkpoints may have other datasets
        _check_probes(compared)
    for one, other in combinations((one for one in participants if one.report.data.samples), 2):
        if one.report.data.samples == other.report.data.samples:
            raise Disagreement(
                f"machines {one.machine} and {other.machine} get the same batches, {_SAME_DATA}. "
                "If three batches can be equal by chance, add --trust-data"
            )


def _check_probes(participants: Sequence[Participant]) -> None:
    seen: dict[str, tuple[int, Probe]] = {}
    warnings: dict[str, str] = {}
    for one in participants:
        for subject, probe in one.report.data.probes.items():
            machine, first = seen.setdefault(subject, (one.machine, probe))
            found = _find_differences(first, probe)
            if len(found) < _DIFFERENT_SAMPLES:
                continue
            text = (
                f"{subject} differs between machines {machine} and {one.machine} in {len(found)} of "
                f"{len(probe.samples)} samples that were compared. {found[0]}. {_OTHER_SAMPLES}"
            )
            if not probe.may_differ or probe.split != first.split:
                raise Disagreement(text)
            warnings.setdefault(subject, text)
    for text in warnings.values():
        report(CommonWarning(text))


def remember_datasets(state: RunState, participants: Sequence[Participant]) -> RunState:
    """Return the state with samples of each dataset that the scripts have trained: the first, and the latest ones."""
    known = list(state.datasets)
    for one in participants:
        for probe in one.report.data.probes.values():
            is_new = all(_compare_datasets(other, probe) for other in known)
            if not known or (is_new and not probe.may_differ):
                known.append(probe)
    del known[1:-_KEPT_DATASETS]
    are_several = any(one.report.data.has_several_datasets for one in participants)
    return events.note_datasets(state, tuple(known), are_several=are_several)


def find_other_data(state: RunState, one: Participant) -> str | None:
    """Return the error of a script that has just started with data that the run has never trained."""
    if not (one.report.is_first and state.datasets):
        return None
    if one.report.has_loaded_state and state.has_several_datasets:
        return None  # Its checkpoint may be of a later stage.
    for subject, probe in one.report.data.probes.items():
        differences = [_compare_datasets(known, probe) for known in state.datasets]
        if all(differences) and not probe.may_differ:
            return (
                f"{subject} differs between the run and machine {one.machine}. {differences[0]}. Give it the same "
                "data, and start it again. A run with --trust-data skips this check"
            )
    return None


def have_tolerated_differences(state: RunState, participants: Sequence[Participant]) -> bool:
    """Return whether the scripts differ in data that may be rollouts, and so does not stop the run."""
    seen: dict[str, Probe] = {}
    for one in participants:
        for subject, probe in one.report.data.probes.items():
            known = state.datasets if one.report.is_first else [seen.setdefault(subject, probe)]
            if probe.may_differ and known and all(_compare_datasets(other, probe) for other in known):
                return True
    return False


def have_generated_data(participants: Sequence[Participant]) -> bool:
    """Return whether the scripts begin with different data that may be rollouts."""
    first = participants[0].report.data.probes
    probes = (item for one in participants for item in one.report.data.probes.items())
    return any(probe.may_differ and _compare_datasets(first.get(subject, probe), probe) for subject, probe in probes)


def _compare_datasets(one: Probe, other: Probe) -> str | None:
    if one.samples.keys() != other.samples.keys():  # The indices follow from the length.
        return "They have different lengths"
    found = _find_differences(one, other)
    return found[0] if len(found) >= _DIFFERENT_SAMPLES else None


def _find_differences(one: Probe, other: Probe) -> list[str]:
    """Describe the first difference in each sample."""
    found: dict[int, str] = {}
    for index, fields in one.samples.items():
        for name, a in fields.items():
            if not a.is_close(b := other.samples.get(index, {}).get(name, a)):
                text = f"At index {index}, {name} has {_describe(a)} on the former, and {_describe(b)} on the latter"
                found.setdefault(index, text)
    return list(found.values())


def _describe(measure: Measure) -> str:
    if len(measure.means) == 1:
        return f"the value {measure.means[0]:.10g}"
    means = ", ".join(f"{mean:.4g}" for mean in measure.means)
    return f"{measure.form} with the partial means {means}" if means else measure.form


def check_updates(statuses: Sequence[Status]) -> None:
    """Raise Disagreement if two machines have computed the same update."""
    for one, other in combinations((status for status in statuses if any(status.sketch)), 2):
        tolerance = _SAME_UPDATE if sum(map(bool, one.sketch)) >= _ENOUGH_NUMBERS else 0.0
        if math.dist(one.sketch, other.sketch) <= tolerance * math.hypot(*one.sketch):
            raise Disagreement(f"machines {one.machine} and {other.machine} compute the same updates, {_SAME_DATA}")
