"""Automatic choice of the synchronization strategy, ``strategy="auto"``.

The default policy, :class:`Ladder`, needs only measured seconds and bytes. For the other policies ``tuner`` forecasts
how fast each strategy would train, and limits the time that trying out strategies may cost. They are imported only if a
script names them.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from stretto.autotune.auto import Auto
from stretto.autotune.candidates import Candidate, Policy
from stretto.autotune.decision import Decision
from stretto.autotune.ladder import Ladder

if TYPE_CHECKING:
    from stretto.autotune.policies import Bandit, Fixed, Greedy

__all__ = ["Auto", "Bandit", "Candidate", "Decision", "Fixed", "Greedy", "Ladder", "Policy"]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"stretto.autotune has no {name!r}; it has {', '.join(__all__)}")
    return getattr(import_module(f"{__name__}.policies"), name)
