"""The state that a script gets at its admission, which its last replayed steps would see too early, or change."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from typing import Any

from torch.optim import Optimizer

from ..script.gradients import parameters_of
from ..script.modules import Modules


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


def keep_statistics(modules: Modules, scaler: Any) -> Callable[[], None]:
    """Return a function that does the same for the running statistics of norms, and for a ``GradScaler``."""
    buffers = [(x, x.clone()) for module in modules if module.is_norm for x in module.buffers.values()]
    state = scaler and scaler.state_dict()

    def restore() -> None:
        for x, kept in buffers:
            x.data.copy_(kept)
        if state:
            scaler.load_state_dict(state)

    return restore


def has_moving_average(modules: Modules, optimizers: Sequence[Optimizer]) -> bool:
    """Return whether the script has changed parameters that no optimizer trains."""
    trained = set(map(id, parameters_of(optimizers)))
    return any(id(p) not in trained and one.has_changed(key, p) for one in modules for key, p in one.parameters.items())
