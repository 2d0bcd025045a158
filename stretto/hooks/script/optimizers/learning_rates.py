"""Gives an optimizer other learning rates and momenta for one step. Between steps, the script sees its own."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor
from torch.optim import Optimizer

from ...messages.rounds import Resume
from ...shared.cycles import MOST_BATCHES
from ...shared.launcher_pipe import warn_for_all
from ...shared.torch_internals import count_writes
from .larger_batches import count_most_batches, scale_settings
from .momentum import adapt_momentum

_ADAM: Final = re.compile("adam|adadelta", re.IGNORECASE)


def _takes_factor(optimizer: Optimizer, group: dict[str, Any]) -> bool:
    """The rate of Adam and Adadelta bounds the length of a step. SGD has no bound, and may diverge at a higher rate.

    Prodigy and D-Adaptation estimate their own rate, which they call ``d``. Muon learned less at a higher rate.
    """
    is_adam = "betas" in group or _ADAM.search(type(optimizer).__name__) is not None
    return is_adam and "d" not in group and not group.get("use_muon")


class _Change(NamedTuple):
    """What a step has replaced in a parameter group.

    Attributes:
        writes: how often the rate in use had been changed in place before the step.
        momentum: the script's own values of the other settings.
    """

    group: dict[str, Any]
    former: Any
    used: Any
    writes: int
    momentum: dict[str, Any]


class LearningRates:
    """``factor`` is the value of ``--lr-factor``, which holds for every optimizer from its second step on.

    The first step shows whether an optimizer sets its rate itself, and whether it is a wrapper that calls others. Only
    those others get the factor, whether the wrapper shares their groups, copies its rates to them, or does neither.
    """

    def __init__(self, factor: float | None) -> None:
        self._factor = factor
        self._changes: dict[Optimizer, list[_Change]] = {}
        """Of each step in progress, the outermost one first."""
        self._wrappers = WeakSet[Optimizer]()
        self._sets_rate = WeakKeyDictionary[Optimizer, dict[int, bool]]()
        """By the ``id`` of each group that has made a step. A factor would compound in a rate that the step sets."""
        self._has_warned = False
        self.ignores_factor = False
        self._used: dict[str, Any] = {}

    def apply(
        self, optimizer: Optimizer, name: str, resume: Resume, limits: Sequence[float] = (), batches: float = 1.0
    ) -> list[Any]:
        """Set the rates of a step that begins, and return the script's own, lowered to the ``limits``.

        ``batches``: for how many of the script's steps its update stands.
        """
        if optimizer not in self._changes:  # (else it calls the step of its base class)
            self._wrappers.update(self._changes)
            changes = self._changes[optimizer] = []
            self._sets_rate.setdefault(optimizer, {})
            given = dict(enumerate(resume.rates.get(name, ())))
            for number, limit in enumerate(limits):
                if (rate := given.get(number)) is None or resume.rates_are_limits:
                    given[number] = min(optimizer.param_groups[number]["lr"], limit, limit if rate is None else rate)
            for number, group in enumerate(optimizer.param_groups):
                if (former := group.get("lr")) is not None:
                    used = self._choose(optimizer, group, given.get(number), resume)
                    is_adapted = self._factor is None and self._is_plain(optimizer, group)
                    momentum = adapt_momentum(optimizer, group, resume) if is_adapted else {}
                    if is_adapted and batches > 1:
                        momentum = scale_settings(optimizer, group | {"lr": used}, batches)
                        used = momentum.pop("lr", used)
                    own_momentum = {key: group[key] for key in momentum}
                    changes.append(_Change(group, former, used, _count_writes(used), own_momentum))
                    group.update(momentum, lr=used)
            if changes and optimizer not in self._wrappers:
                self._used[name] = changes[0].used
        own = self._find_own()
        rates: list[Any] = [own.get(id(group)) for group in optimizer.param_groups]
        return [*map(min, rates, limits), *rates[len(limits) :]]

    @property
    def most_batches(self) -> int:
        """For how many steps an update can stand. A group that sets its own rate, or has none, gets no settings."""
        found = [
            1 if sets_rate.get(id(group), True) else count_most_batches(optimizer, group)
            for optimizer, sets_rate in self._sets_rate.items()
            if optimizer not in self._wrappers and self._factor is None
            for group in optimizer.param_groups
            if id(group) in sets_rate or group.get("lr") is None
        ]
        return min(found, default=MOST_BATCHES)

    def take_used(self) -> float | None:
        """Return the latest rate of the first group of the first optimizer that has made a step since the last call."""
        used = self._used
        self._used = {}
        return float(used[min(used)]) if used else None

    def _choose(self, optimizer: Optimizer, group: dict[str, Any], given: float | None, resume: Resume) -> Any:
        rate = group["lr"]
        sets_rate = self._sets_rate.setdefault(optimizer, {}).get(id(group))
        if given is not None and not sets_rate:
            rate = _replace(rate, given, is_limit=resume.rates_are_limits)
        if sets_rate is not None and optimizer not in self._wrappers:
            self.ignores_factor |= sets_rate or not _takes_factor(optimizer, group)
        factor = self._factor or (resume.factor if _takes_factor(optimizer, group) else 1)
        return rate * factor if factor != 1 and self._is_plain(optimizer, group) else rate

    def _is_plain(self, optimizer: Optimizer, group: dict[str, Any]) -> bool:
        """Return whether a step has shown that the optimizer is no wrapper, and leaves this group's rate alone."""
        return self._sets_rate[optimizer].get(id(group)) is False and optimizer not in self._wrappers

    def _find_own(self) -> dict[int, Any]:
        return {id(one.group): one.former for changes in reversed(self._changes.values()) for one in changes}

    def save_own(self, optimizer: Optimizer, state: dict[str, Any]) -> None:
        """Put the script's rates into a ``state_dict()`` that is taken inside a step, or after an interrupted one."""
        for group, saved in zip(optimizer.param_groups, state["param_groups"], strict=False):
            for changes in reversed(self._changes.values()):
                for one in (one for one in changes if one.group is group):
                    saved.update(one.momentum, lr=one.former)

    def restore(self, optimizer: Optimizer | None = None) -> None:
        """The step of this optimizer has ended, or all steps."""
        for one in reversed([*self._changes] if optimizer is None else [optimizer]):
            for change in self._changes.pop(one, ()):
                known = self._sets_rate[one]
                key = id(change.group)
                known[key] = self._undo(change) or known.get(key, False)

    def _undo(self, change: _Change) -> bool:
        """Return whether the step has set the rate. That value stays."""
        group, former, used, writes, momentum = change
        group.update(momentum)
        if group["lr"] is used:
            group["lr"] = former
            if _count_writes(used) == writes:
                return False
            former.detach().copy_(used)
        if not self._has_warned and (self._factor not in (None, 1) or used is not former):
            self._has_warned = True
            advice = "" if self._factor == 1 else ". If that rate is not what the script means, pass --lr-factor 1"
            warn_for_all(
                f"an optimizer has set its learning rate to {group['lr']} inside its step, and gets no factor "
                f"from now on{advice}"
            )
        return True


def _replace(own: Any, rate: float, *, is_limit: bool) -> Any:
    """A tensor stays a tensor, which torchao and compiled optimizers need."""
    if isinstance(own, Tensor):
        return own.clamp(max=rate) if is_limit else torch.full_like(own, rate)
    return min(own, rate) if is_limit else rate


def _count_writes(rate: Any) -> int:
    return count_writes(rate) if isinstance(rate, Tensor) else 0
