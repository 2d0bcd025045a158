"""Keeps the former import paths of public modules working."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

MOVED: Final = {
    "stretto.backend": "stretto.integrations.torch_backend",
    "stretto.experiments.lab": "stretto.lab",
    "stretto.experiments.workloads": "stretto.workloads",
    "stretto.graphs": "stretto.collectives.graphs",
    "stretto.planner": "stretto.autotune.forecast",
    "stretto.policies": "stretto.autotune",
    "stretto.schedules": "stretto.strategies.schedules",
    "stretto.sim": "stretto.transport.simulated",
    "stretto.strategies.synchronizers": "stretto.training",
    "stretto.strategies.synchronizers.sparse_embeddings": "stretto.parameter_server.sparse_embeddings",
    "stretto.tables": "stretto.parameter_server.sparse_embeddings",
    "stretto.text": "stretto.core.registry",
    "stretto.topologies": "stretto.collectives.topologies",
    "stretto.trace": "stretto.core.event_log",
    "stretto.watch": "stretto.monitoring",
}
"""Paths that give a ``DeprecationWarning``."""

ALIASES: Final = {
    "stretto.data.messages": "stretto.streams",
    "stretto.training.servers": "stretto.parameter_server.training",
    "stretto.training.servers.sparse_embeddings": "stretto.parameter_server.sparse_embeddings",
}
"""Paths that give no warning."""

_NEW_PATHS: Final = MOVED | ALIASES


class FormerModules(MetaPathFinder, Loader):
    """Import hook for the former paths.

    Both names refer to one module object, so that its parts are registered only once.
    """

    def __init__(self) -> None:
        self._specs: dict[str, ModuleSpec | None] = {}

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return ModuleSpec(fullname, self) if _new_name(fullname) else None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        new = _new_name(spec.name)
        module = import_module(new)
        if not spec.name.startswith(tuple(ALIASES)):
            warnings.warn(f"{spec.name} has moved: import {new}", DeprecationWarning, stacklevel=2)
        self._specs[spec.name] = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Restore ``__spec__``, which the import system has replaced. The module itself has run already."""
        assert module.__spec__ is not None
        module.__spec__ = self._specs.pop(module.__spec__.name)


def _new_name(name: str) -> str:
    """Return the new name of a former module or of a module in a former package; "" for all others."""
    package, dot, rest = name, "", ""
    while package not in _NEW_PATHS:
        package, _, last = package.rpartition(".")
        if not package:
            return ""
        dot, rest = ".", f"{last}{dot}{rest}"
    return _NEW_PATHS[package] + dot + rest
