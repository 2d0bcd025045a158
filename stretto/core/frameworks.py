"""Recognizes releases of frameworks that Stretto's classes cannot extend."""

from __future__ import annotations

import dis
import inspect
import pkgutil
from collections.abc import Mapping
from typing import Final

from stretto.errors import UsageError

TESTED_VERSIONS: Final = {
    "accelerate": ("1.16.0", "1.16.0"),
    "lightning": ("2.6.0", "2.6.6"),
    "stable-baselines3": ("2.7.0", "2.9.2"),
    "transformers": ("5.27.0", "5.27.1"),
}
"""The lowest and the newest tested release of each framework."""


def check_framework(package: str, names: Mapping[type | str, str]) -> None:
    """Check that the classes of a framework still have what Stretto overrides or assigns. Call it at import.

    If a release renames a method, the override is never called, and the agents may train wrongly without an error.

    Args:
        package: a key of :data:`TESTED_VERSIONS`.
        names: the methods and attributes of each class, separated by spaces. Give a private class, which may be
            missing too, as ``"module:Class"``.

    Raises:
        UsageError: one of them is missing.
    """
    missing = [one for cls, listed in names.items() for one in _find_missing(cls, listed.split())]
    if missing:
        from importlib.metadata import version  # noqa: PLC0415  (slow to import)

        lowest, newest = TESTED_VERSIONS[package]
        tested = lowest if lowest == newest else f"{lowest} to {newest}"
        raise UsageError(
            f"{package} {version(package)} has no {', '.join(missing)}, which Stretto overrides or uses. Stretto was "
            f"tested with {package} {tested}: pip install '{package}=={newest}'"
        )


def _find_missing(given: type | str, names: list[str]) -> list[str]:
    try:
        cls = pkgutil.resolve_name(given) if isinstance(given, str) else given
    except ImportError, AttributeError:
        return [str(given)]
    return [f"{cls.__name__}.{name}" for name in names if not _has(cls, name)]


def _has(cls: type, name: str) -> bool:
    """Return whether the class has this name, or one of its methods assigns an attribute of this name."""
    if hasattr(cls, name):
        return True
    methods = (inspect.unwrap(x) for base in cls.__mro__ for x in vars(base).values() if inspect.isfunction(x))
    return any(
        instruction.opname == "STORE_ATTR" and instruction.argval == name
        for method in methods
        if name in method.__code__.co_names
        for instruction in dis.get_instructions(method)
    )
