"""Finds out whether there are more machines than the training can use.

The mean of N updates with the cosine c between any two is worth N / (1 + (N - 1) c) updates. That is the gain of
AdaScale (Johnson et al., 2020). Machines whose updates agree only repeat each other.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from stretto.joined.protocol import events
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Status

FIRST_INTERVALS: Final = 2
"""In these, equal updates mean equal data. Later, the weights of a model that has converged may only decay."""
_WORTH_SAYING: Final = 2.7
"""The number of updates that are worth one. The longer steps of the default strategy make up for part of that."""


def is_sketched(state: RunState) -> bool:
    """Return whether the machines compare their updates of the present interval: the 1st, 2nd, 4th, 8th and so on."""
    return state.cadence.is_short or (state.intervals + 1).bit_count() == 1


def measure(state: RunState, statuses: Sequence[Status]) -> RunState:
    """Return the state with the mean cosine between the sketches, if there are any."""
    units = [[x / norm for x in s.sketch] for s in statuses if (norm := math.hypot(*s.sketch))]
    if (count := len(units)) < 2:
        return state
    cosine = (sum(sum(column) ** 2 for column in zip(*units, strict=True)) - count) / (count * (count - 1))
    return events.update(state, agreement=round(cosine, 3))


def has_too_many_machines(state: RunState, config: RunConfig) -> bool:
    """Return whether the machines have divided their epochs, and have mostly repeated each other."""
    repeated = 1 + (config.machines - 1) * max(0.0, state.agreement)
    return state.factor != 1 and not state.cadence.is_short and repeated >= _WORTH_SAYING
