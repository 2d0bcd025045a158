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
        self._updates = {name: _count_updates(metric) for name, metric in self._metrics.items()}
        self._before = {}
        for key, metric, attribute in self._list_states():
            if isinstance(state := getattr(metric, attribute), list):
                self._before[key] = len(state)
            elif state.nbytes <= _MAX_BYTES:
                self._before[key] = state.detach().clone()

    def list_changes(self, fraction: float) -> dict[str, Tensor]:
        """Return what this machine has added to each state, with its ``fraction`` of each batch.

        Each item of a list has its number after the name.
        """
        changes = {}
        for key, metric, attribute in self._list_states():
            if (updates := _count_updates(metric) - self._updates[key.rpartition("/")[0]]) == 0:
                continue
            factor = self._find_factor(key.rpartition("/")[0], metric, updates, fraction)
            added = None if factor is None else self._find_added(key, metric, attribute, factor)
            if added is None or sum(x.nbytes for x in added) > _MAX_BYTES:
                changes[f"{key} {_FAILED}"] = torch.empty(0, device="cpu")
            else:
                changes |= {f"{key} {number}": x.detach() for number, x in enumerate(added)}
        return changes

    def _find_factor(self, name: str, metric: Any, updates: int, fraction: float) -> float | None:
        """Return how much this machine's updates count; None if that is unknown, as after a reset.

        A metric that aggregates any numbers may get one for each sample, or one for each batch, such as its loss.
        """
        if updates < 0 or is_one_of(metric, {"Running"}):
            return None
        if fraction == 1 or not is_one_of(metric, {"BaseAggregator"}):
            return 1
        if not is_one_of(metric, {"MeanMetric"}):
            return None
        return fraction if round(float(metric.weight) - float(self._before[f"{name}/weight"])) == updates else 1

    def _find_added(self, key: str, metric: Any, attribute: str, factor: float) -> list[Tensor] | None:
        state = getattr(metric, attribute)
        before = self._before.get(key)
        if isinstance(state, list):
            is_appended = isinstance(before, int) and all(isinstance(x, Tensor) for x in state[before:])
            return state[before:] if is_appended else None
        if not isinstance(before, Tensor) or (reduction := _name_reduction(metric, attribute)) not in _REDUCTIONS:
            return None
        return [(state - before.to(state.device)) * factor if reduction == "sum" else state]

    def merge(self, machines: Sequence[dict[str, Tensor]]) -> dict[str, Any]:
        """Take what :meth:`list_changes` has returned on these. Return the metrics that stay this machine's."""
        by_state: dict[str, list[Tensor]] = {}
        failed = set()
        for name, x in (pair for changes in machines for pair in changes.items()):
            key, _, number = name.rpartition(" ")
            by_state.setdefault(key, []).append(x)
            if number == _FAILED or key not in self._before:
                failed.add(key.rpartition("/")[0])
        for key, metric, attribute in self._list_states():
            if key in by_state and key.rpartition("/")[0] not in failed:
                self._add(metric, attribute, self._before[key], by_state[key])
        return {name: metric for name, metric in self._metrics.items() if name in failed}

    def _add(self, metric: Any, attribute: str, before: Any, added: list[Tensor]) -> None:
        if isinstance(before, int):
            device = "cpu" if metric.compute_on_cpu else metric.device
            setattr(metric, attribute, [*getattr(metric, attribute)[:before], *(x.to(device) for x in added)])
        else:
            state = before.to(metric.device)
            for x in added:
                state = _REDUCTIONS[_name_reduction(metric, attribute)](state, x.to(metric.device))
            setattr(metric, attribute, state)
        metric._computed = None


def _count_updates(metric: Any) -> int:
    """A running window counts them in an attribute of its own."""
    return int(getattr(metric, "_num_vals_seen", metric._update_count))


def _name_reduction(metric: Any, attribute: str) -> str:
    return str(getattr(metric._reductions[attribute], "__name__", "")).removeprefix("dim_zero_")
