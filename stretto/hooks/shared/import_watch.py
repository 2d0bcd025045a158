"""Patches a library when the script imports it, so that Stretto need not import it. It runs in any Python."""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any


def when_imported(name: str, callback: Callable[[ModuleType], None]) -> None:
    """Call ``callback(module)`` now if the script has imported this module, or else as soon as it does."""
    if name in sys.modules:
        callback(sys.modules[name])
    else:
        sys.meta_path.insert(0, _Watcher(name, callback))


class _Watcher:
    """A finder that lets the others find one module, and calls a function when it is loaded."""

    def __init__(self, name: str, callback: Callable[[ModuleType], None]) -> None:
        self._name = name
        self._callback = callback
        self._is_searching = False

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name != self._name or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec: Any = find_spec(name)
        finally:
            self._is_searching = False
        if spec is None:
            return None
        self._loader = spec.loader
        spec.loader = self
        watched: ModuleSpec = spec
        return watched

    def create_module(self, spec: ModuleSpec) -> Any:
        return self._loader.create_module(spec)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        if self in sys.meta_path:  # (not earlier: a library may look for a module without importing it)
            sys.meta_path.remove(self)
        self._callback(module)


def fall_back(patch: Callable[[ModuleType], None], say: Callable[[str], None]) -> Callable[[ModuleType], None]:
    """Return a patch that lets the import succeed if the module lacks a name that ``patch`` expects."""

    def try_patch(module: ModuleType) -> None:
        try:
            patch(module)
        except AttributeError as e:
            say(f"Stretto does not know this version of {module.__name__} ({e}), and treats it as plain PyTorch")

    return try_patch
