"""The learning rates and the schedulers of a script. They may follow evaluations that it has fast-forwarded past."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

from torch import Tensor
from torch.optim import Optimizer

from ...shared.torch_internals import LAST_RATES
from .attributes import Changes, number_alike, read_attributes, write_attributes

_SCHEDULED: Final = ("lr", "momentum", "betas", "weight_decay")
_SET_BY_HAND: Final = "set by hand"
RATES: Final = "the variables from which the script sets its learning rates"


class ScheduleStates:
    """``numbers`` has those of the script's optimizers, which are equal on all machines."""

    def __init__(self, numbers: Mapping[Optimizer, int]) -> None:
        self._numbers = numbers
        self._optimizers = WeakKeyDictionary[Optimizer, Changes]()
        self._schedulers: list[tuple[ref[Any], Changes]] = []
        self._new: list[tuple[ref[Any], Changes]] = []
        self._set_by_hand: set[str] = set()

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

    def watch_rates(self) -> None:
        """Call it in each step, to notice the rates that no scheduler has set."""
        for name, (optimizer, _) in self._name_optimizers().items():
            rates = [group.get("lr") for group in getattr(optimizer, "param_groups", ())]
            if any(isinstance(rate, Tensor) for rate in rates):  # (a comparison would wait for the device)
                continue
            if all(getattr(one, LAST_RATES, None) != rates for one in self._schedulers_of(optimizer).values()):
                self._set_by_hand.add(name)

    def _schedulers_of(self, optimizer: Optimizer) -> dict[str, Any]:
        """A scheduler may have a wrapper of the optimizer, which shares its groups."""
        groups = getattr(optimizer, "param_groups", ())
        return {
            name: one
            for name, (one, _) in self._name_schedulers().items()
            if getattr(getattr(one, "optimizer", None), "param_groups", None) is groups
        }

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
        return found | {_SET_BY_HAND: sorted(self._set_by_hand)}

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
                adopted = changes.adopt(leading[name], _read_groups(optimizer))
                has_other_rates |= _write_groups(optimizer, adopted.values)
        return [*lacking, RATES] if has_other_rates and not has_other_state else lacking

    def adopt_at_other_step(self, leading: Mapping[str, Any]) -> list[str]:
        """Like :meth:`adopt`, but only for the optimizers whose schedulers all follow metrics.

        Any other scheduler has yet to make the steps by which this script lags, and would lower the rate twice.
        """
        fitting: set[str] = set()
        lacking = []
        self._set_by_hand.update(leading.get(_SET_BY_HAND, ()))
        for name, (optimizer, _) in self._name_optimizers().items():
            schedulers = self._schedulers_of(optimizer)
            if schedulers and all(map(_follows_metrics, schedulers.values())):
                fitting |= leading.keys() & {name, *schedulers}
            elif name in self._set_by_hand and name in leading and leading[name]["changed"]:
                lacking.append(RATES)
        others = (one for name, (one, _) in self._name_schedulers().items() if name not in fitting)
        lacking += [type(one).__name__ for one in others if _follows_metrics(one)]
        return lacking + [name for name in self.adopt({name: leading[name] for name in fitting}) if name != RATES]

    def list_following_metrics(self) -> list[str]:
        """Return the names of the schedulers that remember a best metric."""
        return [type(one).__name__ for one, _ in self._name_schedulers().values() if _follows_metrics(one)]

    def is_ahead_of(self, leading: Mapping[str, Any]) -> bool:
        """Return whether a scheduler has been stepped more often than the leader's."""
        for name, (scheduler, _) in self._name_schedulers().items():
            count = leading[name]["values"].get("last_epoch", "") if name in leading else ""
            if count.isdigit() and getattr(scheduler, "last_epoch", 0) > int(count):
                return True
        return False


def _follows_metrics(scheduler: object) -> bool:
    return hasattr(scheduler, "best")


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
