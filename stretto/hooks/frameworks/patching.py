"""Replaces methods of a framework. Each replacement gets the original as its first argument."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from operator import attrgetter
from typing import Any


def has(owner: object, need: str) -> bool:
    """Return whether ``owner`` has an attribute ``a.b``, or a function ``a.b(x, y)`` with exactly these parameters.

    ``a.b(x, ...)`` names only the first parameters, which can be passed by position. ``self.a`` is an attribute that
    a class gives its instances.
    """
    if need.startswith("self."):
        return _assigns(owner, need)
    path, is_function, parameters = need.removesuffix(")").partition("(")
    try:
        found = attrgetter(path)(owner)
    except AttributeError:
        return False
    return not is_function or (callable(found) and _has_parameters(found, parameters))


def _has_parameters(function: Callable[..., Any], expected: str) -> bool:
    parameters = inspect.signature(function).parameters
    if not expected.endswith("..."):
        return ", ".join(parameters) == expected
    names = ", ".join(name for name, one in parameters.items() if one.kind is not one.KEYWORD_ONLY)
    is_wrapper = names.removeprefix("self, ") == "args, kwargs"  # (another library has patched it)
    return is_wrapper or f"{names}, ".startswith(expected.removesuffix("..."))


def _assigns(kind: Any, attribute: str) -> bool:
    """Such an attribute may exist only during a training. Without the source of the class, assume that it will."""
    try:
        sources = [inspect.getsource(sys.modules[base.__module__]) for base in kind.__mro__[:-1]]
    except (OSError, TypeError):
        return True
    return any(re.search(rf"{re.escape(attribute)}(:.*)? = ", source) for source in sources)


def replace(owner: object, name: str, replacement: Callable[..., Any]) -> None:
    original = getattr(owner, name)

    @wraps(original)
    def patched(*args: Any, **kwargs: Any) -> Any:
        return replacement(original, *args, **kwargs)

    setattr(owner, name, patched)


@contextmanager
def replaced(owner: object, **replacements: Callable[..., Any]) -> Iterator[None]:
    """On an instance, the replacements surround whatever subclasses and other libraries have made of the methods."""
    before = {name: vars(owner)[name] for name in replacements if name in vars(owner)}
    for name, replacement in replacements.items():
        replace(owner, name, replacement)
    try:
        yield
    finally:
        for name in replacements:
            if name in before:
                setattr(owner, name, before[name])
            else:
                delattr(owner, name)


@contextmanager
def assigned(owner: object, name: str, value: object) -> Iterator[None]:
    """Inside, the attribute has this value, if ``owner`` has it at all."""
    if not hasattr(owner, name):
        yield
        return
    before = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)


def skip(*_: object, **__: object) -> None:
    """A replacement that does nothing."""
