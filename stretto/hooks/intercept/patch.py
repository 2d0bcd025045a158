"""Replaces attributes. Outside this package, that is only for frameworks, and never for PyTorch or Python."""

from __future__ import annotations

import builtins
import glob
import os
import pathlib
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from types import ModuleType
from typing import Any, TypeAlias

Function: TypeAlias = Callable[..., Any]


def wrap(original: Function, replacement: Function) -> Function:
    """Return a function that looks like the original, and calls ``replacement(original, ...)``."""

    @wraps(original)
    def patched(*args: Any, **kwargs: Any) -> Any:
        return replacement(original, *args, **kwargs)

    return patched


def replace(owner: object, name: str, replacement: Function) -> None:
    setattr(owner, name, wrap(getattr(owner, name), replacement))


def assign_with_aliases(owner: object, name: str, patched: Any) -> None:
    """Replace a function also under its other names, such as ``torch.save`` for ``torch.serialization.save``."""
    original = getattr(owner, name)
    setattr(owner, name, patched)
    if not isinstance(owner, ModuleType):
        return
    patched.__module__ = owner.__name__  # (for pickle)
    package = sys.modules.get(owner.__name__.rpartition(".")[0])
    for other in (package, builtins, getattr(pathlib, "_normal_accessor", None)):  # (Python 3.10 has the last one)
        if getattr(other, name, None) is original or (other is builtins and name == "open"):
            setattr(other, name, patched)
    if getattr(globber := getattr(glob, "_StringGlobber", None), name, None) is original:  # (in Python 3.13)
        setattr(globber, name, staticmethod(patched))
    for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        if original in functions:
            functions.add(patched)


@contextmanager
def replaced(owner: object, **replacements: Function) -> Iterator[None]:
    """On an instance, the replacements surround whatever subclasses and other libraries have made of the methods."""
    with ExitStack() as undo:
        for name, replacement in replacements.items():
            if name in vars(owner):
                undo.callback(setattr, owner, name, vars(owner)[name])
            else:
                undo.callback(delattr, owner, name)
            replace(owner, name, replacement)
        yield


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


def replace_raw_write(file: Any, handler: Function) -> None:
    """Let a handler get the bytes that leave the buffers of one open file. The file still closes when it is dropped."""
    buffer = getattr(file, "buffer", file)
    raw = getattr(buffer, "raw", buffer)
    raw.write = partial(handler, vars(raw).get("write", partial(os.write, raw.fileno())))
