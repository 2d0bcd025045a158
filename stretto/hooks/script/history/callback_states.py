"""What a script's own callbacks remember, such as the best metric so far."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from .attributes import Changes, is_framework_module, number_alike, read_attributes, write_attributes

_WATCHED_STEPS: Final = 3
_POSITION: Final = re.compile(r"(step|epoch|iter|iteration)$")
"""Matches ``best_step``, but no count such as ``bad_epochs``."""


class Callback(NamedTuple):
    """An object of the script whose methods a framework calls. ``is_state`` chooses among its attributes."""

    owner: object
    is_state: Callable[[str, object], bool] = lambda *_: True

    @property
    def is_in_checkpoints(self) -> bool:
        """Whether it is an ``ExportableState``, or loads its state through a hook of Lightning."""
        hooks = (getattr(type(self.owner), name, None) for name in ("state", "load_state_dict", "on_load_checkpoint"))
        return any(inspect.isfunction(hook) and not is_framework_module(hook.__module__) for hook in hooks)

    def read(self) -> dict[str, Any]:
        return read_attributes(self.owner, self.is_state)


class CallbackStates:
    """Lasts for one training."""

    def __init__(self) -> None:
        self._watched: dict[int, tuple[Callback, Changes]] = {}
        self._first_steps: list[dict[str, Any]] = []

    def watch(self, callbacks: Iterable[Callback], roots: Sequence[str]) -> None:
        """What changes in these from now on is their state."""
        for callback in callbacks:
            if id(callback.owner) not in self._watched:
                self._watched[id(callback.owner)] = callback, Changes(callback.read(), roots)

    def end_setup(self, roots: Sequence[str]) -> None:
        for callback, changes in self._watched.values():
            changes.end_setup(callback.read(), roots)

    def _name(self) -> dict[str, tuple[Callback, Changes]]:
        return number_alike((type(one.owner).__name__, (one, changes)) for one, changes in self._watched.values())

    def describe(self, roots: Sequence[str]) -> dict[str, Any]:
        return {
            name: changes.describe(one.read(), roots) | {"is_in_checkpoints": one.is_in_checkpoints}
            for name, (one, changes) in self._name().items()
        }

    def watch_step(self, roots: Sequence[str]) -> None:
        """Call it in each step before :meth:`adopt_at_other_step`."""
        if len(self._first_steps) < _WATCHED_STEPS:
            self._first_steps.append({name: one["values"] for name, one in self.describe(roots).items()})

    def _follows_steps(self, name: str, attribute: str) -> bool:
        return len({step.get(name, {}).get(attribute) for step in self._first_steps}) == _WATCHED_STEPS

    def adopt_at_other_step(self, leading: Mapping[str, Any], roots: Sequence[str]) -> tuple[list[str], list[str]]:
        """Like :meth:`adopt`, but keep what changes in each step.

        The number of a step or an epoch is taken, since it may name a file. The second result names both kinds, since
        they do not fit this script's count.
        """
        fitting = {}
        unfitting = []
        for name, one in leading.items():
            counts = {key for key in one["values"] if self._follows_steps(name, key)}
            values = {key: text for key, text in one["values"].items() if key not in counts}
            fitting[name] = {"values": values, "changed": [key for key in one["changed"] if key not in counts]}
            unfitting += [f"{name}.{key}" for key in one["changed"] if key in counts or _POSITION.search(key)]
        return self.adopt(fitting, roots), unfitting

    def list_changed(self, roots: Sequence[str], *, has_checkpoint: bool) -> list[str]:
        """Return the names of the state that a restart has lost."""
        return [
            f"{name}.{attribute}"
            for name, (callback, changes) in self._name().items()
            if not (has_checkpoint and callback.is_in_checkpoints)
            for attribute in changes.describe(callback.read(), roots)["changed"]
        ]

    def adopt(self, leading: Mapping[str, Any], roots: Sequence[str]) -> list[str]:
        """Take the leader's state, and return the names of what cannot be copied."""
        own = self._name()
        lacking = [name for name in leading if name not in own and leading[name]["changed"]]
        for name, (callback, changes) in own.items():
            if name in leading:
                adopted = changes.adopt(leading[name], callback.read(), roots)
                write_attributes(callback.owner, adopted.values)
                lacking += [f"{name}.{attribute}" for attribute in adopted.lacking]
        return lacking
