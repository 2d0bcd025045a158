"""Lets a run without options quantize only while the error is small beside the noise that its batches have anyway.

The machines compute different samples of one step, so the spread of their gradients shows that noise. A check comes
before the sum is applied. If it fails, that very step is summed again with more bits.
"""

from __future__ import annotations

import math
from typing import Final

import numpy as np

from stretto.hooks.messages.offers import Offers, is_each_once
from stretto.hooks.shared.tiles import EXACT
from stretto.joined.protocol import events
from stretto.joined.protocol.policy.constants import QUANTIZATION_VARIANCE
from stretto.joined.protocol.policy.values import LEAST_BITS
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.sharing import QuantizationCheck

_CHANCE: Final = 2.0
"""One step shows its noise only roughly. Earlier checks may make up for at most this factor."""
_MIN_PAUSE: Final = 4
_MAX_PAUSE: Final = 64
"""Steps between two checks. Gradients change fastest at the start, so the pause grows with the run."""


def find_next_step(state: RunState, config: RunConfig) -> int | None:
    """Return the step of the next check; None unless the run quantizes, or an earlier check keeps it from that."""
    own = state.all_reduce
    return own.check.next_step if config.keeps_training and (own.rounds or own.check.bits > LEAST_BITS) else None


def is_due(state: RunState, config: RunConfig, summands: Offers) -> bool:
    """Only finite gradients of different samples show the noise."""
    first = next(iter(summands.values()))
    step = find_next_step(state, config)
    check = state.all_reduce.check
    if step is None or first.global_step < step or (first.global_step, first.ordinal) == (check.step, check.ordinal):
        return False
    are_parts = is_each_once(summands) and not any(offer.is_whole for offer in summands.values())
    return are_parts and len(_find_shares(summands)) > 1 and all(math.isfinite(x.norm) for x in summands.values())


def judge(state: RunState, summands: Offers) -> RunState:
    """Return the state after the check of offers that have their measures. It covers all all-reduces of a step."""
    first = next(iter(summands.values()))
    step = first.global_step
    before = state.all_reduce.check.at(step)
    margins = dict(before.margins)
    for bits, margin in _find_margins(summands).items():
        margins[bits] = min((margins.get(bits, margin) + margin) / 2, _CHANCE * margin)
    limits = {
        bits: QUANTIZATION_VARIANCE.stay if bits >= before.bits else QUANTIZATION_VARIANCE.begin for bits in margins
    }
    bits = min(
        (bits for bits, margin in margins.items() if margin * limits[bits] >= 1), default=EXACT if margins else 0
    )
    is_last = first.ordinal + 1 >= max(offer.all_reduces for offer in summands.values())
    pause = min(max(_MIN_PAUSE, step // 2), _MAX_PAUSE) if is_last else 0
    refused = state.all_reduce.bits if state.all_reduce.bits < bits else 0
    check = QuantizationCheck(step, first.ordinal, step + pause, bits, refused, margins)
    return events.note_check(state, check)


def _find_shares(summands: Offers) -> dict[int, float]:
    """Return each machine's part of the samples or tokens, if it has any."""
    sizes = {machine: x.fraction if x.tokens is None else x.tokens for machine, x in summands.items() if x.fraction}
    return {machine: size / sum(sizes.values()) for machine, size in sizes.items() if size}


def _find_margins(summands: Offers) -> dict[int, float]:
    """Return the variance of the batch's gradient over that of the error, by bits. Zeros have no error to judge."""
    shares = _find_shares(summands)
    measures = [x for machine in shares if (x := summands[machine].measures) is not None]
    sketches = np.array([x.sketch for x in measures])
    total = sketches.sum(0)
    spread = (
        np.square(own - share * total).sum() / share for own, share in zip(sketches, shares.values(), strict=True)
    )
    noise = math.fsum(spread) / (len(shares) - 1)
    errors = {bits: math.fsum(x.errors[bits] for x in measures) for bits in measures[0].errors}
    if not (math.isfinite(noise) and sketches.any() and all(0 < error < math.inf for error in errors.values())):
        return {}
    # More than two members quantize their sum again, with the same relative error.
    factor = 1 + (len(summands) > 2) * float(np.square(total).sum() / np.square(sketches).sum())
    return {bits: noise / (factor * error) for bits, error in errors.items()}
