"""Judges the contributions to one all-reduce: whether they cover their step, and whether they can be trusted.

A contribution is *suspect* if its norm is not finite, or far above the others and all recent ones. The cause may be a
hard sample, an overflow, or a broken GPU. So another machine adds the same micro-batches to its own contribution, which
then replaces the suspect one. The step is right either way, and the new norm tells whether the suspect was wrong.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from statistics import median_low
from typing import Final, NamedTuple, TypeAlias

from stretto.hooks.gradient_messages import Gradients
from stretto.joined.protocol.events import GradientsJudged
from stretto.joined.protocol.sharing import AllReduceState, Suspicion

Offers: TypeAlias = Mapping[int, Gradients]
"""By machine."""

_OUT_OF_LINE: Final = 20.0
_NORM_DECAY: Final = 0.99
_AGREEMENT: Final = 0.25
"""A recomputed gradient confirms a large one if it has at least this fraction of its norm."""
_WRONG_STEPS: Final = 3
"""A machine is faulty after these. Once may be chance, since another machine draws another dropout mask."""
_FORGIVEN_AFTER: Final = 16
_SUSPECT_STEPS: Final = 8
"""If nothing can be recomputed, a machine is faulty when it is suspect in this many steps in a row."""


class Verdict(NamedTuple):
    """The contributions that count, the machines that are faulty, and what the run remembers of this."""

    counted: Offers
    faulty: list[int]
    event: GradientsJudged


def find_work(offers: Offers, usual_norm: float) -> dict[int, tuple[int, ...]]:
    """Return who must first compute which further micro-batches: those of lost machines, then the suspect ones."""
    if not all(offer.can_recompute for offer in offers.values()):
        return {}
    fastest_first = sorted(offers, key=lambda machine: (-offers[machine].fraction, machine))
    covered = {index for offer in offers.values() for index in offer.micro_batches}
    if missing := sorted(set(range(min(offer.count for offer in offers.values()))) - covered):
        takers = fastest_first[: len(missing)]
        return {machine: tuple(missing[turn :: len(takers)]) for turn, machine in enumerate(takers)}
    if _find_replaced(offers) or not is_each_once(offers):
        return {}
    if suspects := _find_suspects(offers, usual_norm):
        checker = next(machine for machine in fastest_first if machine not in suspects)
        return {checker: tuple(sorted(index for machine in suspects for index in offers[machine].micro_batches))}
    return {}


def judge(offers: Offers, state: AllReduceState) -> Verdict:
    """Call it when :func:`find_work` finds nothing."""
    step = next(iter(offers.values())).global_step
    replaced = _find_replaced(offers)
    if replaced:
        suspects = [machine for machine, again in replaced.items() if not _confirms(again, offers[machine])]
    else:
        suspects = _find_suspects(offers, state.usual_norm)
    longest_gap = _FORGIVEN_AFTER if replaced else 1
    record = dict(state.suspects)
    for machine in suspects:
        before = record.get(machine, Suspicion())
        earlier = before.steps if step - before.last_step <= longest_gap else 0
        record[machine] = Suspicion(earlier + (step != before.last_step), step)
    limit = _WRONG_STEPS if replaced else _SUSPECT_STEPS
    trusted = [x.norm for machine, x in offers.items() if machine not in suspects and math.isfinite(x.norm)]
    return Verdict(
        counted={machine: offer for machine, offer in offers.items() if machine not in replaced},
        faulty=[machine for machine in suspects if record[machine].steps >= limit],
        event=GradientsJudged(max([state.usual_norm * _NORM_DECAY, *trusted]), record),
    )


def _find_suspects(offers: Offers, usual_norm: float) -> list[int]:
    finite = [offer.norm for offer in offers.values() if offer.fraction and math.isfinite(offer.norm)]
    if not finite:
        return []
    limit = _OUT_OF_LINE * max(usual_norm, median_low(finite))
    return [machine for machine, x in offers.items() if not math.isfinite(x.norm) or 0 < limit < x.norm]


def _find_replaced(offers: Offers) -> dict[int, Gradients]:
    """Return the machines whose micro-batches are also in a larger contribution, each with that one."""
    whole = {machine: set(x.micro_batches) for machine, x in offers.items() if x.can_recompute and x.micro_batches}
    return {machine: offers[other] for machine in whole for other in whole if whole[machine] < whole[other]}


def _confirms(recomputed: Gradients, suspect: Gradients) -> bool:
    if not math.isfinite(recomputed.norm):
        return True
    return recomputed.norm * recomputed.fraction >= _AGREEMENT * suspect.norm * suspect.fraction


def is_each_once(offers: Offers) -> bool:
    """Return whether the machines agree on the micro-batches of the step, and none of those is there twice."""
    if len({(offer.count, offer.tokens is None) for offer in offers.values()}) > 1:
        return False
    coverage: dict[int, float] = {}
    for offer in offers.values():
        for index in offer.micro_batches:
            coverage[index] = coverage.get(index, 0.0) + offer.fraction * offer.count / len(offer.micro_batches)
    return all(fraction < 1 or math.isclose(fraction, 1) for fraction in coverage.values())


def add_fractions(offers: Offers) -> float:
    fraction = math.fsum(offer.fraction for offer in offers.values())
    return 1.0 if math.isclose(fraction, 1) else fraction


def find_denominator(offers: Offers) -> float:
    """Return what the sum is divided by. If samples are missing, the result is a mean over the others."""
    tokens = [offer.tokens for offer in offers.values() if offer.tokens is not None]
    return (math.fsum(tokens) if tokens else add_fractions(offers)) or 1.0
