"""Keeps the learning rates of machines together if the script has a ``GradScaler``.

Under DDP all ranks skip the same steps. With local steps only the machine skips whose gradients have overflowed, and
many scripts then leave out ``scheduler.step()``. To agree on each skip would make every step wait for the network. So
the schedulers that have fallen behind catch up once per interval.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from stretto.autotune import Auto
from stretto.core import Strategy
from stretto.core.strategy import steps_between
from stretto.integrations.ddp.machines import Machine
from stretto.integrations.ddp.refusals import WAY_OUT

_MIN_INTERVAL: Final = 16
RATES_DIFFER: Final = (
    "the machines have different learning rates, probably because a GradScaler has skipped steps on only some of them. "
    f"Use a scheduler of PyTorch, or count skipped steps too, or use bfloat16 without a GradScaler. {WAY_OUT}"
)


class Schedulers:
    """The schedulers of one rank. ``parameters``: the trained ones, by which all ranks name a scheduler alike."""

    def __init__(self, found: Sequence[LRScheduler], parameters: Sequence[Tensor], strategy: Strategy | Auto) -> None:
        inner = {id(part) for one in found for part in _parts(one)}
        indices = {id(p): index for index, p in enumerate(parameters)}
        by_name: dict[str, list[LRScheduler]] = {}
        for one in (one for one in found if id(one) not in inner and not isinstance(one, ReduceLROnPlateau)):
            own = [indices.get(id(p)) for group in one.optimizer.param_groups for p in group["params"][:1]]
            by_name.setdefault(f"{type(one).__name__} {own[:1]}", []).append(one)
        self._schedulers = {name: same[0] for name, same in by_name.items() if len(same) == 1}
        interval = steps_between(strategy.schedule) if isinstance(strategy, Strategy) else _MIN_INTERVAL
        self._interval = interval * -(-_MIN_INTERVAL // interval)

    def is_due(self, steps: int) -> bool:
        """Whether an interval has just begun. Then the machines have waited for each other anyway."""
        return steps > 1 and (steps - 1) % self._interval == 0

    def catch_up(self, machine: Machine) -> None:
        """Advance each scheduler as far as any rank has. All ranks call it, at the end of the same backward pass."""
        counts = machine.gather({name: _count(one) for name, one in self._schedulers.items()})
        for name, one in self._schedulers.items():
            for _ in range(max(other.get(name, 0) for other in counts) - _count(one)):
                one.step()


def _parts(scheduler: LRScheduler) -> Sequence[Any]:
    parts: Sequence[Any] = getattr(scheduler, "_schedulers", ())  # (of SequentialLR and ChainedScheduler)
    return parts


def _count(scheduler: LRScheduler) -> int:
    counter = scheduler if hasattr(scheduler, "last_epoch") or not _parts(scheduler) else _parts(scheduler)[0]
    return int(getattr(counter, "last_epoch", 0))
