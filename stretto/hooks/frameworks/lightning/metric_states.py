"""Gives the TorchMetrics objects of a ``LightningModule`` what all machines have added to them in a step."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import Any, Final

import torch
from torch import Tensor

from .state import is_one_of

_MAX_BYTES: Final = 1 << 20
"""Of what one step adds to a state."""
_FAILED: Final = "failed"
_REDUCTIONS: Final[dict[str, Callable[[Tensor, Tensor], Tensor]]] = {
    "sum": torch.add,
    "max": torch.maximum,
    "min": torch.minimum,
}


class MetricStates:
    """A state is a sum, an extreme or a list. Its name is that of its metric, a slash, and that of the attribute."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._before: dict[str, Any] = {}
        self._updates: dict[str, int] = {}

    @cached_property
    def _metrics(self) -> dict[str, Any]:
        modules = self._trainer.lightning_module.named_modules()
        return {name: one for name, one in modules if is_one_of(one, {"Metric"}) and hasattr(one, "_update_count")}

    def _list_states(self) -> Iterator[tuple[str, Any, str]]:
        for name, metric in self._metrics.items():
            yield from ((f"{name}/{attribute}", metric, attribute) for attribute in metric._reductions)

    def begin_step(self) -> None:
        self._updates = {name: metric._update_count for name, metric in self._metrics.items()}
        self._before = {}
        for key, metric, attribute in self._list_states():
            if isinstance(state := getattr(metric, attribute), list):
                self._before[key] = len(state)
            elif state.nbytes <= _MAX_BYTES:
                self._before[key] = state.detach().clone()

    def list_changes(self) -> dict[str, Tensor]:
        """Return what this machine has added to each state. Each item of a list has its number after the name."""
        changes = {}
        for key, metric, attribute in self._list_states():
            if (updates := metric._update_count - self._updates[key.rpartition("/")[0]]) == 0:
                continue
            added = self._find_added(key, metric, attribute) if updates > 0 else None  # (else the script has reset it)
            if added is None or sum(x.nbytes for x in added) > _MAX_BYTES:
                changes[f"{key} {_FAILED}"] = torch.empty(0, device="cpu")
            else:
                changes |= {f"{key} {number}": x.detach() for number, x in enumerate(added)}
        return changes

    def _find_added(self, key: str, metric: Any, attribute: str) -> list[Tensor] | None:
        state = getattr(metric, attribute)
        before = self._before.get(key)
        if isinstance(state, list):
            is_appended = isinstance(before, int) and all(isinstance(x, Tensor) for x in state[before:])
            return state[before:] if is_appended else None
        if not isinstance(before, Tensor) or (reduction := _name_reduction(metric, attribute)) not in _REDUCTIONS:
            return None
        return [state - before.to(state.device) if reduction == "sum" else state]

    def merge(self, machines: Sequence[dict[str, Tensor]]) -> str:
        """Take what :meth:`list_changes` has returned on these. Return the name of a metric that it lacks, if any."""
        by_state: dict[str, list[Tensor]] = {}
        failed = set()
        for name, x in (pair for changes in machines for pair in changes.items()):
            key, _, number = name.rpartition(" ")
            by_state.setdefault(key, []).append(x)
            if number == _FAILED or key not in self._before:
                failed.add(key.rpartition("/")[0])
        for key, metric, attribute in self._list_states():
            if key in by_state and key.rpartition("/")[0] not in failed:
                self._add(metric, attribute, self._before[key], [x.to(metric.device) for x in by_state[key]])
        return min(failed, default="")

    def _add(self, metric: Any, attribute: str, before: Any, added: list[Tensor]) -> None:
        if isinstance(before, int):
            setattr(metric, attribute, [*getattr(metric, attribute)[:before], *added])
        else:
            state = before.to(metric.device)
            for x in added:
                state = _REDUCTIONS[_name_reduction(metric, attribute)](state, x)
            setattr(metric, attribute, state)
        metric._computed = None


def _name_reduction(metric: Any, attribute: str) -> str:
    return str(getattr(metric._reductions[attribute], "__name__", "")).removeprefix("dim_zero_")
