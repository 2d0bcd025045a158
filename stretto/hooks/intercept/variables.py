"""Tells which environment variables a process reads by their names."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

from ..shared.import_watch import when_imported
from .patch import Function, replace


class VariableReads:
    """The patches of ``os.environ``. A copy of it reads all variables in their order, which does not count."""

    def __init__(self, on_read: Callable[[str], None]) -> None:
        self._on_read = on_read
        self._listed: list[Any] = []
        self._is_compiling: Callable[[], bool] = bool

    def install(self) -> None:
        replace(type(os.environ), "__getitem__", self._get)
        replace(type(os.environ), "__iter__", self._list)
        when_imported("torch", self._on_torch)

    def _on_torch(self, torch: ModuleType) -> None:
        self._is_compiling = getattr(getattr(torch, "compiler", None), "is_compiling", bool)

    def _list(self, original: Function, environ: Any) -> Iterator[Any]:
        names = list(original(environ))
        if not self._is_compiling():
            self._listed = names[::-1]
        return iter(names)

    def _get(self, original: Function, environ: Any, name: Any) -> Any:
        if not self._is_compiling() and isinstance(name, (str, bytes)):
            if self._listed[-1:] == [name]:
                del self._listed[-1:]
            else:
                self._listed = []
                self._on_read(os.fsdecode(name))
        return original(environ, name)
