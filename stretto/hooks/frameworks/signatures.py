"""Checks that a framework has the attributes and parameters that its adapter patches."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable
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
