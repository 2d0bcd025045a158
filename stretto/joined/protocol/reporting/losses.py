"""Combines the losses that the scripts report."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Report, Status
from stretto.monitoring.overview import Evaluation

_LARGEST: Final = 1e300


def is_finite(loss: float | None) -> bool:
    return loss is not None and abs(loss) < _LARGEST


def mean_loss(reports: Sequence[Report]) -> float | None:
    """Each report counts by the work that it covers. Those without a finite loss are left out."""
    finite = [one for one in reports if is_finite(one.loss)]
    weight = sum(one.loss_weight for one in finite)
    return sum((one.loss or 0.0) * one.loss_weight for one in finite) / weight if weight else None


def find_evaluation(statuses: Sequence[Status], state: RunState, known: Evaluation | None) -> Evaluation | None:
    """Return the latest evaluation of a leader. A new leader may have missed the ``known`` one."""
    found = next((status.evaluation for status in statuses if status.machine == state.leader), None)
    if found is None:
        return known
    step = state.of(state.leader).in_run(found[0])
    is_new = known is None or step > known.step
    return Evaluation(step, found[1] if is_finite(found[1]) else None) if is_new else known
