"""The learning rates and the schedulers of a script. They may follow evaluations that it has fast-forwarded past."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

from torch import Tensor
from torch.optim import Optimizer

from .attributes import Changes, number_alike, read_attributes, write_attributes

_SCHEDULED: Final = ("lr", "momentum", "betas", "weight_decay")
RATES: Final = "the variables from which the script sets its learning rates"


class ScheduleStates:
    """``numbers`` has those of the script's optimizers, which are equal on all machines."""

    def __init__(self, numbers: Mapping[Optimizer, int]) -> None:
        self._numbers = numbers
        self._optimizers = WeakKeyDictionary[Optimizer, Changes]()
        self._schedulers: list[tuple[ref[Any], Changes]] = []
        self._new: list[tuple[ref[Any], Changes]] = []

    def add_optimizer(self, optimizer: Optimizer) -> None:
        self._optimizers[optimizer] = Changes(_read_groups(optimizer))

    def add_scheduler(self, scheduler: object, *, is_new: bool = True) -> None:
        """Unless it has just been created, a checkpoint may have changed any of its attributes."""
        self._schedulers = [(one, changes) for one, changes in self._schedulers if one() is not None]
        if not any(one() is scheduler for one, _ in self._schedulers):
            self._schedulers.append((ref(scheduler), Changes(read_attributes(scheduler) if is_new else {})))
            self._new.append(self._schedulers[-1])

    def on_step(self) -> None:
        while self._new:
            scheduler, changes = self._new.pop()
            changes.end_setup(read_attributes(scheduler()))

    def _name_optimizers(self) -> dict[str, tuple[Optimizer, Changes]]:
        return {f"optimizer {self._numbers[one]}": (one, changes) for one, changes in self._optimizers.items()}

    def _name_schedulers(self) -> dict[str, tuple[Any, Changes]]:
        """The newest come first, since only some machines may have freed an earlier one."""
        names = {id(optimizer): name for name, (optimizer, _) in self._name_optimizers().items()}
        named = []
        for reference, changes in reversed(self._schedulers):
            if (scheduler := reference()) is not None:
                optimizer = names.get(id(getattr(scheduler, "optimizer", None)), "an optimizer")
                named.append((f"{type(scheduler).__name__} of {optimizer}", (scheduler, changes)))
        return number_alike(named)

    def describe(self) -> dict[str, Any]:
        self.on_step()
        found = {name: changes.describe(_read_groups(one)) for name, (one, changes) in self._name_optimizers().items()}
        for name, (scheduler, changes) in self._name_schedulers().items():
            found[name] = changes.describe(read_attributes(scheduler))
        return found

    def adopt(self, leading: Mapping[str, Any]) -> list[str]:
        """Take the leader's state. Return what cannot be copied, with :data:`RATES` if no scheduler explains them."""
        lacking = []
        has_other_state = False
        for name, (scheduler, changes) in self._name_schedulers().items():
            if name in leading:
                adopted = changes.adopt(leading[name], read_attributes(scheduler))
                write_attributes(scheduler, adopted.values)
                has_other_state |= bool(adopted.values)
                lacking += [f"{type(scheduler).__name__}.{attribute}" for attribute in adopted.lacking]
        has_other_rates = False
        for name, (optimizer, changes) in self._name_optimizers().items():
            if name in leading:
                has_other_rates |= _write_groups(
                    optimizer, changes.adopt(leading[name], _read_groups(optimizer)).values
                )
        return [*lacking, RATES] if has_other_rates and not has_other_state else lacking

    def list_following_metrics(self) -> list[str]:
        """Return the names of the schedulers that remember a best metric."""
        return [type(one).__name__ for one, _ in self._name_schedulers().values() if hasattr(one, "best")]

    def is_ahead_of(self, leading: Mapping[str, Any]) -> bool:
        """Return whether a scheduler has been stepped more often than the leader's."""
        for name, (scheduler, _) in self._name_schedulers().items():
            count = leading[name]["values"].get("last_epoch", "") if name in leading else ""
            if count.isdigit() and getattr(scheduler, "last_epoch", 0) > int(count):
                return True
        return False


def _find_entries(optimizer: Optimizer) -> dict[str, tuple[dict[str, Any], str]]:
    groups = enumerate(getattr(optimizer, "param_groups", ()))  # (a wrapper may not have any yet)
    return {f"{key} {index}": (group, key) for index, group in groups for key in _SCHEDULED if key in group}


def _read_groups(optimizer: Optimizer) -> dict[str, Any]:
    return {name: group[key] for name, (group, key) in _find_entries(optimizer).items()}


def _write_groups(optimizer: Optimizer, values: Mapping[str, Any]) -> bool:
    """Return whether a learning rate has changed by more than a rounding error."""
    has_changed = False
    for name, (group, key) in _find_entries(optimizer).items():
        if name not in values:
            continue
        has_changed |= key == "lr" and not math.isclose(group[key] or 0, values[name] or 0, rel_tol=1e-6)
        if isinstance(group[key], Tensor):  # (a compiled step keeps reading this tensor)
            group[key].detach().copy_(values[name])
        else:
            group[key] = values[name]
    return has_changed
