"""Watches the optimizers in a step without an update. They get no gradients there, but some act all the same."""

from __future__ import annotations

from typing import Any, Final

from ..script.gradients.parameters import parameters_of
from ..script.rank import Rank
from ..shared.torch_internals import count_writes
from ..step.controller import StepController

_WATCHED_CALLS: Final = 16


class IdleOptimizers:
    """Sets back a parameter group that counts such a step. A schedule-free optimizer weighs its average by that count.

    Attributes:
        move_weights: whether one has changed weights without gradients, as Muon may by its momentum.
    """

    def __init__(self, rank: Rank, controller: StepController) -> None:
        self._rank = rank
        self._controller = controller
        self._groups: list[tuple[dict[str, Any], dict[str, Any]]] = []
        self._writes: int | None = None
        self._calls = 0
        self.move_weights = False

    def before_update(self) -> None:
        if not self._controller.all_reduce.skips_update or self._rank.is_in_optimizer:
            return
        others = [one for one in self._rank.optimizers if not type(one).__module__.startswith("torch.optim.")]
        self._groups = [(group, dict(group)) for one in others for group in one.param_groups]
        if others and self._calls < _WATCHED_CALLS:
            self._calls += 1
            self._writes = self._count_writes()

    def after_update(self) -> None:
        while self._groups:
            group, before = self._groups.pop()
            if any(type(x) is type(group.get(key)) is int and group[key] == x + 1 for key, x in before.items()):
                group.update({key: x for key, x in before.items() if key != "lr"})  # (a closure may set the rate)
        if self._writes is not None:
            self.move_weights |= self._writes != self._count_writes()
            self._writes = None

    def _count_writes(self) -> int:
        return sum(map(count_writes, parameters_of(self._rank.optimizers)))
