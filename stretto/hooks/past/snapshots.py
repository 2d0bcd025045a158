"""The state that a script gets at its admission, which its last replayed steps would see too early, or change."""

from __future__ import annotations

import copy
from collections.abc import Callable, Container, Sequence
from typing import Any

from torch import Tensor

from ..script.model.modules import Modules


def keep_plateaus(schedulers: Sequence[Any]) -> Callable[[], None]:
    """Return a function that gives these schedulers their present state and rates again."""
    states = [(one, copy.copy(one.state_dict())) for one in schedulers]
    rates = [(group, group["lr"]) for one in schedulers for group in one.optimizer.param_groups]

    def restore() -> None:
        for scheduler, state in states:
            vars(scheduler).update(state)
        for group, rate in rates:
            group["lr"] = rate

    return restore


def keep_statistics(modules: Modules, averages: Sequence[Tensor], scaler: Any) -> Callable[[], None]:
    """Return a function that does the same for the statistics of norms, for moving averages and a ``GradScaler``."""
    statistics = (x for module in modules if module.is_norm for x in module.buffers.values())
    buffers = [(x, x.detach().to("cpu", copy=True)) for x in (*statistics, *averages)]
    state = scaler and scaler.state_dict()

    def restore() -> None:
        for x, kept in buffers:
            x.data.copy_(kept)
        if state:
            scaler.load_state_dict(state)

    return restore


def list_averages(modules: Modules, trained: Container[int]) -> list[Tensor]:
    """Return the parameters that have changed although no optimizer trains them."""
    untrained = ((one, key, p) for one in modules for key, p in one.parameters.items() if id(p) not in trained)
    return [p for one, key, p in untrained if one.has_changed(key, p)]
