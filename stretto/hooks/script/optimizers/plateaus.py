"""Gives ``ReduceLROnPlateau`` one metric on all machines. A plain loop may pass it a training loss."""

from __future__ import annotations

import math
from typing import Any, Final

from ...intercept.patch import Function
from ...shared.reasons import Cause, because
from ...shared.torch_internals import count_ranks
from ...step.controller import StepController
from ..link.leader import Leader

_ROUNDING: Final = 1e-4
"""The scheduler's default threshold. A larger difference may change the epoch in which the rate drops."""


class PlateauMetrics:
    """The mean of the machines' metrics. Each has the loss of only its part of the shared steps."""

    def __init__(self, controller: StepController, leader: Leader) -> None:
        self._controller = controller
        self._leader = leader

    def step(self, proceed: Function, scheduler: Any, /, metrics: Any, *args: Any, **kwargs: Any) -> Any:
        return proceed(scheduler, self._share(float(metrics)) if self._is_shared else metrics, *args, **kwargs)

    @property
    def _is_shared(self) -> bool:
        controller = self._controller
        is_active = controller.syncs.has_synced and controller.all_reduce.is_needed and controller.orders.may_save
        return is_active and not controller.training.is_run_by_trainer and count_ranks() == 1

    def _share(self, own: float) -> float:
        texts = self._leader.gather(f"plateau after step {self._controller.counter.global_step}", repr(own))
        values = [float(ranks[0]) for _, ranks in sorted(texts.items())]
        if len(set(map(repr, values))) < 2:
            return own
        if not math.isclose(min(values), max(values), rel_tol=_ROUNDING):
            self._controller.training.note_deviation(because(Cause.UNEQUAL_METRICS))
        return sum(values) / len(values)
