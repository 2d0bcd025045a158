"""Gives an optimizer other learning rates for the length of one step. Between steps, the script sees its own."""

from __future__ import annotations

import re
from typing import Any, Final

from torch.optim import Optimizer

from ..messages import Resume
from ..shared.logging import logger

_ADAM: Final = re.compile("adam", re.IGNORECASE)


def _takes_factor(optimizer: Optimizer, group: dict[str, Any]) -> bool:
    """Adam's rate bounds the length of its step. SGD has no such bound, and may diverge at any higher rate.

    Prodigy and D-Adaptation estimate their own rate, which they call ``d``. Muon learned less at a higher rate.
    """
    is_adam = "betas" in group or _ADAM.search(type(optimizer).__name__) is not None
    return is_adam and "d" not in group and not group.get("use_muon")


class LearningRates:
    """``factor`` is the value of ``--lr-factor``, which holds for every optimizer from its second step on."""

    def __init__(self, factor: float | None) -> None:
        self._factor = factor
        self._changed: list[tuple[dict[str, Any], Any, Any]] = []
        """Groups with their former rates, and with the product if a rate was multiplied."""
        self._probed: set[int] = set()
        """The ``id`` of each group that has made its first step, which has no factor."""
        self._self_set: set[int] = set()
        """The ``id`` of each group whose rate the optimizer sets inside its step. A factor would compound there."""

    def replace(self, optimizer: Optimizer, name: str, resume: Resume) -> None:
        """Use the rates of the furthest script, if this one lags."""
        for group, rate in zip(optimizer.param_groups, resume.rates.get(name, ()), strict=False):
            if rate is not None and group.get("lr") is not None:
                self._changed.append((group, group["lr"], None))
                group["lr"] = min(rate, float(group["lr"])) if resume.rates_are_limits else rate

    def multiply(self, optimizer: Optimizer, default: float) -> None:
        for group in optimizer.param_groups:
            if (own := group.get("lr")) is not None and id(group) not in self._self_set:
                factor = self._factor or (default if _takes_factor(optimizer, group) else 1)
                group["lr"] = own * factor if factor != 1 and id(group) in self._probed else own
                self._probed.add(id(group))
                self._changed.append((group, own, group["lr"]))

    def save_own(self, optimizer: Optimizer, state: dict[str, Any]) -> None:
        """Put the script's rates into a ``state_dict()`` that is taken inside a step, or after an interrupted one."""
        own = {id(group): former for group, former, _ in reversed(self._changed)}
        for group, saved in zip(optimizer.param_groups, state["param_groups"], strict=False):
            if id(group) in own:
                saved["lr"] = own[id(group)]

    def restore(self) -> None:
        while self._changed:
            group, former, product = self._changed.pop()
            if product is None or group["lr"] is product:
                group["lr"] = former
            else:
                if not self._self_set and (self._factor or product is not former):
                    logger.warning(
                        f"an optimizer has set its learning rate to {group['lr']} inside its step, and gets no factor "
                        "from now on. If that rate is not what the script means, pass --lr-factor 1"
                    )
                self._self_set.add(id(group))
