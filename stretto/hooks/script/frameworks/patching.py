"""Replaces methods of a framework. Each replacement gets the original as its first argument."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any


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


def skip(*_: object, **__: object) -> None:
    """A replacement that does nothing."""
