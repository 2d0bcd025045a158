"""The settings of an optimizer whose update stands for several steps, with the mean gradient of their batches.

SGD must go N times as far with each gradient. N times its rate does that, but diverges without batch norm: the
curvature limits the rate, however large the batch. A higher momentum goes as far, and does not lower that limit.
But one above 0.99 lags too much. So ``--fastest`` combines no more batches than that allows, and if the user asks for
more, the rate makes up the rest.

An optimizer that normalizes its gradients gains √N from their lower noise, and gets √N times its rate. Weight decay
stays as it is. Raising a decoupled one, to make up for the missing updates, ended at higher losses.

``benchmarks/headline/time_to_loss.py`` measures these rules.
"""

from __future__ import annotations

import math
import re
from typing import Any, Final

from torch.optim import SGD, Optimizer

from ...shared.cycles import MOST_BATCHES
from .momentum import orthogonalizes

_WARM_UP_UPDATES: Final = 64
_MAX_MOMENTUM: Final = 0.99
_ROUNDING: Final = 1e-6
_MIN_SECOND_BETA: Final = 0.9
"""A variance needs several samples. With too few, RAdam stops normalizing."""
_NORMALIZING: Final = re.compile("adam|adadelta|adagrad|rmsprop")
_SELF_TUNING_KEYS: Final = ("d", "train_mode")
"""Prodigy and D-Adaptation estimate their rate. A schedule-free optimizer needs its settings between the steps."""


def warm_up(batches: int, steps: int) -> int:
    """Return for how many steps an update of so many batches stands, so many ``steps`` after turns have begun.

    It is rounded, since a compiled optimizer is compiled again for each new momentum.

    >>> [warm_up(4, steps) for steps in (0, 80, 160, 240, 10_000)]
    [1, 2, 3, 4, 4]
    """
    return round(1 + (batches - 1) * min(1.0, steps / batches / _WARM_UP_UPDATES))


def count_most_batches(optimizer: Optimizer, group: dict[str, Any]) -> int:
    """Return for how many steps an update of this group can safely stand; 1 for an unknown or self-tuning optimizer."""
    if any(key in group for key in _SELF_TUNING_KEYS):
        return 1
    if _is_sgd(optimizer, group):
        return max(1, min(MOST_BATCHES, int((1 - group["momentum"]) / (1 - _MAX_MOMENTUM) + _ROUNDING)))
    return MOST_BATCHES if _normalizes(optimizer) else 1


def _is_sgd(optimizer: Optimizer, group: dict[str, Any]) -> bool:
    is_named = "sgd" in type(optimizer).__name__.lower() and bool(group.get("momentum"))
    return (isinstance(optimizer, SGD) or is_named) and not orthogonalizes(optimizer)


def _normalizes(optimizer: Optimizer) -> bool:
    name = type(optimizer).__name__.lower()
    return "sgd" not in name and (orthogonalizes(optimizer) or _NORMALIZING.search(name) is not None)


def scale_settings(optimizer: Optimizer, group: dict[str, Any], batches: float) -> dict[str, Any]:
    """Return the settings that this group gets for an update that stands for so many batches.

    An unknown or self-tuning optimizer gets none.
    """
    if batches <= 1 or any(key in group for key in _SELF_TUNING_KEYS):
        return {}
    batches = min(batches, MOST_BATCHES)
    if _is_sgd(optimizer, group):
        return _lengthen_momentum(group, batches)
    if not _normalizes(optimizer):
        return {}
    # The running means keep their length, counted in batches.
    settings = {"lr": group["lr"] * math.sqrt(batches)}
    if len(group.get("betas", ())) == 2:
        first, second = group["betas"]
        settings["betas"] = first**batches, _shorten_variance(second, batches)
    if orthogonalizes(optimizer) and "momentum" in group:
        settings["momentum"] = group["momentum"] ** batches
    return settings


def _lengthen_momentum(group: dict[str, Any], batches: float) -> dict[str, Any]:
    """A gradient moves the weights by ``lr / (1 - momentum)`` in all."""
    own = group["momentum"]
    momentum = max(own, min(_MAX_MOMENTUM, 1 - (1 - own) / batches))
    settings = {"momentum": momentum} if own else {"momentum": momentum, "dampening": 0}
    if own < 1 and (rest := batches * (1 - momentum) / (1 - own)) > 1 + _ROUNDING:
        settings["lr"] = group["lr"] * rest
    return settings


def _shorten_variance(beta: Any, batches: float) -> Any:
    """A tensor stays a tensor."""
    if not _MIN_SECOND_BETA < beta < 1:
        return beta
    return beta ** min(batches, math.log(_MIN_SECOND_BETA, beta))
