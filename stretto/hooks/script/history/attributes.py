"""Copies the attributes of a callback or scheduler that a training has changed. The others may differ by machine."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, TypeVar

from ...shared.script_code import FRAMEWORKS, is_of_script
from .attribute_values import Value, read_value, write_value

T = TypeVar("T")
_HELPER_DEPTH: Final = 2


class Adopted(NamedTuple):
    """The leader's values that differ from this script's, and the names of those that cannot be copied."""

    values: dict[str, Any]
    lacking: list[str]


class Changes:
    """Knows which attributes of one object have changed since they were ``initial``."""

    def __init__(self, initial: Mapping[str, Any], roots: Sequence[str] = ()) -> None:
        self._initial = {name: write_value(x, roots) for name, x in initial.items()}
        self._changed: set[str] = set()

    def end_setup(self, attributes: Mapping[str, Any], roots: Sequence[str] = ()) -> None:
        """Each script has made for itself what cannot be copied so far, such as a function."""
        values = {name: write_value(x, roots) for name, x in attributes.items()}
        self._initial |= {name: value for name, value in values.items() if not value.is_whole}

    def _look(self, attributes: Mapping[str, Any], roots: Sequence[str]) -> dict[str, Value]:
        values = {name: write_value(x, roots) for name, x in attributes.items()}
        self._changed |= {name for name, value in values.items() if value != self._initial.get(name)}
        return values

    def describe(self, attributes: Mapping[str, Any], roots: Sequence[str] = ()) -> dict[str, Any]:
        """An object that keeps weights offers nothing, since its best metric would not belong to its best weights."""
        values = self._look(attributes, roots)
        changed = sorted(self._changed & values.keys())
        if weights := [name for name in changed if values[name].has_weights]:
            return {"values": {}, "changed": weights}
        return {"values": {name: value.text for name, value in values.items() if value.is_whole}, "changed": changed}

    def adopt(self, leading: Mapping[str, Any], attributes: Mapping[str, Any], roots: Sequence[str] = ()) -> Adopted:
        """Choose from the leader's description what has changed in either script."""
        own = {name: value.text for name, value in self._look(attributes, roots).items()}
        self._changed.update(leading["changed"])
        texts = {name: text for name, text in leading["values"].items() if name in self._changed}
        values = {name: read_value(text, roots) for name, text in texts.items() if text != own.get(name)}
        return Adopted(values, [name for name in leading["changed"] if name not in texts])


def read_attributes(
    owner: object, is_wanted: Callable[[str, object], bool] = lambda *_: True, depth: int = _HELPER_DEPTH
) -> dict[str, Any]:
    """Return an object's attributes, and under names such as ``stopper.best`` those of its helper objects."""
    found = {name: x for name, x in list_attributes(owner) if is_wanted(name, x)}
    for name, x in list(found.items()):
        if depth and is_helper(x, owner):
            found |= {f"{name}.{inner}": y for inner, y in read_attributes(x, depth=depth - 1).items()}
    return found


def write_attributes(owner: object, values: Mapping[str, Any]) -> None:
    """Lists and dicts change in place, since the script may have passed them in to read them later."""
    for path, value in values.items():
        *outer, name = path.split(".")
        holder = owner
        for part in outer:
            holder = getattr(holder, part) if is_helper(getattr(holder, part, None), holder) else SimpleNamespace()
        attributes = dict(list_attributes(holder))
        former = attributes.pop(name, None)
        is_aliased = any(former is other for other in attributes.values())
        if is_aliased or type(former) is not type(value) or not isinstance(former, (list, dict)):
            object.__setattr__(holder, name, value)
        elif isinstance(former, list):
            former[:] = value
        else:
            former.clear()
            former.update(value)


def list_attributes(owner: object) -> Iterator[tuple[str, Any]]:
    """A number in the script's class is the initial value of an attribute, as in ``best = math.inf``."""
    for kind in reversed(type(owner).__mro__):
        if is_of_script(kind):
            defaults = ((name, x) for name, x in vars(kind).items() if type(x) in (bool, int, float, list, dict))
            yield from ((name, x) for name, x in defaults if not name.startswith("__"))
        yield from ((name, getattr(owner, name)) for name in _list_slots(kind) if hasattr(owner, name))
    yield from getattr(owner, "__dict__", {}).items()


def _list_slots(kind: type) -> list[str]:
    return [name for name in vars(kind).get("__slots__", ()) if not name.startswith("__")]


def is_helper(x: object, owner: object) -> bool:
    """Models, trainers, datasets and trackers are none, since they inherit from a library."""
    kinds = [kind for kind in type(x).__mro__[:-1] if kind.__module__ not in ("abc", "typing")]
    home = "" if owner is None else type(owner).__module__
    is_own = bool(kinds) and all(kind.__module__ == home or is_of_script(kind) for kind in kinds)
    return x is not owner and (type(x) is SimpleNamespace or is_own)


def is_of_framework(owner: object) -> bool:
    return is_framework_module(type(owner).__module__)


def is_framework_module(name: str) -> bool:
    return name.partition(".")[0] in FRAMEWORKS


def number_alike(named: Iterable[tuple[str, T]]) -> dict[str, T]:
    """Make names unique.

    >>> number_alike([("Saver", 1), ("Saver", 2)])
    {'Saver': 1, 'Saver 2': 2}
    """
    counts = Counter[str]()
    found = {}
    for name, x in named:
        counts[name] += 1
        found[name if counts[name] == 1 else f"{name} {counts[name]}"] = x
    return found
