"""Divides the training data of an unchanged script among machines. docs/design.md has the rules.

Every machine computes the same order of the samples and takes its shard, so the machines need not communicate.
Names are imported on first use, so that the command line checks ``--data`` without loading torch.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from .choice import check_choice as check_choice

if TYPE_CHECKING:
    from .passes import Place as Place
    from .rank_data import RankData as RankData

_MODULES = {"RankData": "rank_data", "Place": "passes"}


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"{__name__} has no {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
