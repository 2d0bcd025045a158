"""The settings of an optimizer whose update stands for several steps, with the mean gradient of their batches."""

from __future__ import annotations

import math
from typing import Any, Final

from torch.optim import Optimizer

_WARM_UP_UPDATES: Final = 100


def warm_up(batches: int, steps: int) -> float:
    """Return for how many steps an update of so many batches stands, so many ``steps`` after turns have begun."""
    return 1 + (batches - 1) * min(1.0, steps / batches / _WARM_UP_UPDATES)


def scale_settings(optimizer: Optimizer, group: dict[str, Any], batches: float) -> dict[str, Any]:
    """Return the settings that this group gets for an update that stands for so many batches."""
    if "betas" in group and "d" not in group:
        return {"lr": group["lr"] * math.sqrt(batches)}
    return {"lr": group["lr"] * batches} if "sgd" in type(optimizer).__name__.lower() else {}
