"""Automatic choice of the synchronization strategy, ``strategy="auto"``.

The default policy, :class:`Ladder`, needs only measured seconds and bytes. For the other policies :class:`Tuner`
forecasts how fast each strategy would train, and limits the time that trying out strategies may cost. They are imported
only if a script names them.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from stretto.autotune.auto import Auto, parse_strategy_or_auto
from stretto.autotune.budget import TrialBudget
from stretto.autotune.candidates import Candidate, Policy, TrainingPhase, min_steps
from stretto.autotune.decision import Decision
from stretto.autotune.ladder import Ladder

if TYPE_CHECKING:
    from stretto.autotune.policies import Bandit, Fixed, Greedy, Rules
    from stretto.autotune.step_times import StepTimes
    from stretto.autotune.strategy_forecasts import StrategyForecasts
    from stretto.autotune.tuner import Tuner

_ON_DEMAND: Final = {
    **dict.fromkeys(("Bandit", "Fixed", "Greedy", "Rules"), "policies"),
    "StepTimes": "step_times",
    "StrategyForecasts": "strategy_forecasts",
    "Tuner": "tuner",
}

__all__ = [
    "Auto",
    "Bandit",
    "Candidate",
    "Decision",
    "Fixed",
    "Greedy",
    "Ladder",
    "Policy",
    "Rules",
    "StepTimes",
    "StrategyForecasts",
    "TrainingPhase",
    "TrialBudget",
    "Tuner",
    "min_steps",
    "parse_strategy_or_auto",
]


def __getattr__(name: str) -> Any:
    if name not in _ON_DEMAND:
        raise AttributeError(f"stretto.autotune has no {name!r}; it has {', '.join(__all__)}")
    return getattr(import_module(f"{__name__}.{_ON_DEMAND[name]}"), name)
