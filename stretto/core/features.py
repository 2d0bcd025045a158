"""The registry of features: the one place where the core names them.

Parameter servers, ``auto``, streams and split models are packages above the core. Where a script asks for one of them,
the core calls :func:`load_feature`, and only that imports the feature. The caller declares what it expects as a
``Protocol``, and the feature annotates its part with that ``Protocol``, so mypy checks both sides.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any, Final, Literal

type FeatureName = Literal["auto", "servers", "server traffic", "split models", "streams"]

_MODULES: Final[dict[FeatureName, str]] = {
    "auto": "stretto.autotune.feature",
    "servers": "stretto.parameter_server.feature",
    "server traffic": "stretto.parameter_server.session.server_traffic",
    "split models": "stretto.parallel.feature",
    "streams": "stretto.streams.feature",
}

_BY_KIND: Final = {"auto": "stretto.autotune", "policy": "stretto.autotune.policies"}
"""The modules that register the parts of these kinds with :mod:`stretto.core.registry`."""


def load_feature(name: FeatureName) -> Any:
    """Import a feature, and return the object ``FEATURE`` of its module."""
    return import_module(_MODULES[name]).FEATURE


def load_parts(kind: str) -> None:
    """Import the feature that registers the parts of this kind, if there is one."""
    if kind in _BY_KIND:
        import_module(_BY_KIND[kind])
