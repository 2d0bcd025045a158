"""The settings of an optimizer and of its schedulers, as numbers by their names."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from numbers import Integral, Real
from typing import Any, Final

from torch import Tensor
from torch.optim import Optimizer

from ..script.optimizers.states import count_steps
from ..script.optimizers.transfer import SAVED_IN_REPLAY, SAVED_STEP

_OWN_KEYS: Final = (SAVED_STEP, SAVED_IN_REPLAY)
_NO_SETTINGS: Final = {"params", "foreach", "fused", "capturable", "verbose", "best", "num_bad_epochs", *_OWN_KEYS}
"""These choose an implementation, or follow from the training."""
_MAX_GROUPS: Final = 8
_MAX_NUMBERS: Final = 8
_TIMESTAMP: Final = 1e9


def describe_settings(optimizer: Optimizer, schedulers: Iterable[Any]) -> dict[str, Any]:
    """Call it before the optimizer's first step."""
    groups = getattr(optimizer, "param_groups", [])
    own = [one for one in schedulers if getattr(getattr(one, "optimizer", None), "param_groups", None) is groups]
    found = {"optimizer": type(optimizer).__name__, "schedule": "+".join(type(one).__name__ for one in own) or "none"}
    for index, group in list(enumerate(groups))[:: len(groups) // _MAX_GROUPS + 1]:
        found |= _list_numbers(group, f" in parameter group {index}" * bool(index))
    for index, scheduler in enumerate(own):
        keywords = [getattr(function, "keywords", {}) for function in getattr(scheduler, "lr_lambdas", ())[:1]]
        for values in (vars(scheduler), *keywords):
            found |= _list_numbers(values, f" in {type(scheduler).__name__}" + f" {index + 1}" * bool(index))
    return found


def list_rates(optimizer: Optimizer) -> list[float]:
    groups = getattr(optimizer, "param_groups", ())[:_MAX_GROUPS]
    return [float(group["lr"]) for group in groups if _is_number(group.get("lr"))]


def count_loaded_steps(optimizer: Optimizer) -> int:
    """Return the steps of the checkpoint that an optimizer has loaded before its first step, at least 1; else 0."""
    counted = (group.get(SAVED_STEP, 0) for group in optimizer.param_groups)
    return int(max(count_steps(optimizer), any(optimizer.state.values()), *counted))


def _list_numbers(values: Mapping[Any, Any], place: str) -> Iterator[tuple[str, Any]]:
    for name, value in values.items():
        is_list = isinstance(value, (list, tuple, Mapping))  # (a Counter has the milestones)
        items = list(value)[:_MAX_NUMBERS] if is_list else [value]
        if name not in _NO_SETTINGS and all(map(_is_number, items)):
            numbers = [int(x) if isinstance(x, Integral) else float(x) for x in items]
            yield f"{str(name).lstrip('_')}{place}", numbers if is_list else numbers[0]


def _is_number(value: Any) -> bool:
    if isinstance(value, Tensor):
        return value.numel() == 1 and not (value.is_meta or value.requires_grad)
    return isinstance(value, Real) and abs(float(value)) < _TIMESTAMP
