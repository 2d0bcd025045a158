"""Gives each trial of Optuna the leader's values. Its default sampler has no seed."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any

from ..data.random_streams import is_main_thread
from ..intercept.patch import replace
from ..shared.errors import UsageError
from .context import AdapterContext


class OptunaAdapter:
    """The patches that give each trial the leader's values."""

    def __init__(self, context: AdapterContext) -> None:
        self._leader = context.rank.leader
        self._pruned: set[tuple[str, int]] = set()

    def patch(self, module: Any) -> None:
        replace(module.Trial, "_suggest", self._suggest)
        replace(module.Trial, "should_prune", self._should_prune)

    def _should_prune(self, original: Callable[[Any], bool], trial: Any) -> bool:
        if is_pruned := original(trial):
            self._pruned.add((trial.study.study_name, trial.number))
        return is_pruned

    def _check_pruned(self) -> None:
        """A script that fast-forwards skips the evaluations by which its own callback prunes."""
        pruned = self._leader.delegate("pruned trials", lambda: len(self._pruned))
        if self._leader.is_restarted and (pruned or 0) > len(self._pruned):
            raise UsageError(
                "the run has pruned a trial that this restarted script has not, so it cannot find the run's step. "
                "If no other machine finishes the search, start a new run for the remaining trials"
            )

    def _suggest(self, original: Callable[..., Any], trial: Any, name: str, distribution: Any) -> Any:
        """The other ranks get their values from rank 0. Trials in threads cannot be the run's one training."""
        is_first = os.environ.get("RANK", "0") == "0" and is_main_thread()
        if is_first and not trial.params:
            self._check_pruned()
        if is_first and name not in trial.params:
            value = self._leader.delegate(
                f"suggestion of {name}", lambda: distribution.to_internal_repr(original(trial, name, distribution))
            )
            if value is not None and name not in trial.params and self._leader.is_restarted:
                _advance_sampler(trial, name, distribution)
            if value is not None:
                trial._fixed_params = {**trial._fixed_params, name: distribution.to_external_repr(value)}
        return original(trial, name, distribution)


def _advance_sampler(trial: Any, name: str, distribution: Any) -> None:
    """Draw a value as the first start has. Otherwise a sampler with a seed would repeat it for a later trial."""
    if not (name in trial._fixed_params or distribution.single() or trial._is_relative_param(name, distribution)):
        frozen = trial.storage.get_trial(trial._trial_id)
        study = sys.modules["optuna.pruners"]._filter_study(trial.study, frozen)
        trial.study.sampler.sample_independent(study, frozen, name, distribution)
