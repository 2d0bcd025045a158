"""Judges the contributions to one all-reduce: whether they cover their step, and whether they can be trusted.

A contribution is *suspect* if its norm is not finite, or far above the others and all recent ones. The cause may be a
hard sample, an overflow, or a broken GPU. So another machine adds the same micro-batches to its own contribution, which
then replaces the suspect one. The step is right either way, and the new norm tells whether the suspect was wrong.

One disagreement proves nothing, since the other machine draws another dropout mask. So only a machine that disagrees in
most steps is faulty. For the same reason, a ``GradScaler`` first gets a few overflows, and may cure them.
"""

from __future__ import annotations

import math
from itertools import combinations
from typing import Final, NamedTuple

from stretto.errors import Disagreement
from stretto.hooks.messages.gradients import Gradients, Proceed
from stretto.hooks.messages.offers import (
    Offers,
    add_fractions,
    find_suspects,
    find_usual_norm,
    is_each_once,
    list_missing,
)
from stretto.joined.protocol.sharing import AllReduceState, Suspicion

_AGREEMENT: Final = 0.25
"""A recomputed gradient confirms a large one if it has at least this fraction of its norm."""
# The scores from which a machine is in doubt, is faulty by another's recomputation, and is faulty without one.
_DOUBTFUL: Final = 3
_REFUTED: Final = 6
_FAULTY: Final = 8


class Judgment(NamedTuple):
    """The contributions that count, the faulty machines, those that may have done harm, and what the run remembers."""

    counted: Offers
    faulty: list[int]
    doubtful: list[int]
    suspects: dict[int, Suspicion]
    usual_norm: float


def find_work(offers: Offers, state: AllReduceState) -> dict[int, Proceed]:
    """Return who must first compute which further micro-batches: those of lost machines, then the suspect ones."""
    fastest_first = sorted(offers, key=lambda machine: (-offers[machine].fraction, machine))
    if not all(offer.count for offer in offers.values()):  # These are slices, for which a whole batch makes up.
        able = [machine for machine in fastest_first if offers[machine].can_recompute and not offers[machine].count]
        return dict.fromkeys(able[:1], Proceed(recompute=(0,))) if find_coverage(offers) < 1 else {}
    if not all(offer.can_recompute for offer in offers.values()):
        return {}
    if missing := list_missing(offers):
        takers = fastest_first[: len(missing)]
        return {machine: Proceed(recompute=tuple(missing[turn :: len(takers)])) for turn, machine in enumerate(takers)}
    if any(offer.checks for offer in offers.values()) or not is_each_once(offers):
        return {}
    suspects = find_suspects(offers, state.usual_norm)
    if not all(_is_left_to_scaler(offers[machine], state.suspects.get(machine, Suspicion())) for machine in suspects):
        checker = next(machine for machine in fastest_first if machine not in suspects)
        indices = sorted(index for machine in suspects for index in offers[machine].micro_batches)
        return {checker: Proceed(recompute=tuple(indices), checks=tuple(suspects))}
    return {}


def judge(offers: Offers, state: AllReduceState) -> Judgment:
    """Call it when :func:`find_work` finds nothing."""
    step = next(iter(offers.values())).global_step
    replaced = _find_replaced(offers)
    if replaced:
        suspects = [machine for machine, again in replaced.items() if not _confirms(again, offers[machine])]
    else:
        suspects = find_suspects(offers, state.usual_norm)
    record = dict(state.suspects)
    for machine in suspects:
        earlier = record.get(machine, Suspicion())
        offer = offers[machine]
        is_repeated = offer.ordinal >= offer.all_reduces  # A loop that skips bad updates stays in its step.
        counts = step != earlier.last_step or is_repeated
        record[machine] = Suspicion(earlier.before(step, offer.steps) + counts, step)
    limit = _REFUTED if replaced else _FAULTY
    # Large gradients that nobody has checked are in the model. So are the steps that a false overflow has skipped.
    harmful = [m for m in suspects if (_has_overflowed(offers[m]) if replaced else math.isfinite(offers[m].norm))]
    trusted = [x.norm for machine, x in offers.items() if machine not in suspects and math.isfinite(x.norm)]
    return Judgment(
        counted={machine: offer for machine, offer in offers.items() if machine not in replaced},
        faulty=[machine for machine in suspects if record[machine].score >= limit],
        doubtful=[machine for machine in harmful if record[machine].score >= _DOUBTFUL],
        suspects=record,
        usual_norm=find_usual_norm(state.usual_norm, trusted),
    )


def _has_overflowed(offer: Gradients) -> bool:
    return offer.scaler is not None and not math.isfinite(offer.norm)


def _is_left_to_scaler(offer: Gradients, suspicion: Suspicion) -> bool:
    return _has_overflowed(offer) and suspicion.before(offer.global_step, offer.steps) < _DOUBTFUL


def _find_replaced(offers: Offers) -> dict[int, Gradients]:
    """Return the machines whose micro-batches another one has recomputed, each with the contribution of that one."""
    return {machine: offer for offer in offers.values() for machine in offer.checks if machine in offers}


def _confirms(recomputed: Gradients, suspect: Gradients) -> bool:
    if not math.isfinite(recomputed.norm):
        return True
    return recomputed.norm * recomputed.fraction >= _AGREEMENT * suspect.norm * suspect.fraction


def select_summands(offers: Offers) -> Offers:
    """Return those that make up the sum. If some machines have the whole batch, the others' slices are in it."""
    whole = {machine: offer for machine, offer in offers.items() if offer.is_whole and offer.fraction}
    return whole if has_mixed_batches(offers) and all(offer.count <= 1 for offer in offers.values()) else offers


def has_mixed_batches(offers: Offers) -> bool:
    """Return whether one machine has computed a whole batch, and another one a slice of it."""
    pairs = combinations((offer for offer in offers.values() if offer.fraction), 2)
    return any(one.micro_batches == other.micro_batches and one.is_whole != other.is_whole for one, other in pairs)


def find_coverage(offers: Offers) -> float:
    """Return how much of the step's samples the sum has. One whole batch of a plain loop has all."""
    is_whole = any(offer.is_whole and offer.fraction and not offer.count for offer in offers.values())
    return 1.0 if is_whole else add_fractions(offers)


def unchecked_suspect(machine: int, finding: str) -> Disagreement:
    """Return the error for gradients that no other machine has recomputed. So the script itself may be the cause."""
    return Disagreement(
        f"the run seems to diverge: its gradients were {finding}. The run stops before its good checkpoints are "
        "replaced. Try a lower learning rate, clipping, or a more stable loss. If the script does not diverge alone, "
        f"resume on other machines than machine {machine}, which had those samples"
    )
