"""Gives each trial of Optuna the leader's values. Its default sampler has no seed."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from typing import Any

from .context import AdapterContext
from .patching import replace


class OptunaAdapter:
    def __init__(self, context: AdapterContext) -> None:
        self._leader = context.rank.leader

    def patch(self, module: Any) -> None:
        replace(module.Trial, "_suggest", self._suggest)

    def _suggest(self, original: Callable[..., Any], trial: Any, name: str, distribution: Any) -> Any:
        """The other ranks get their values from rank 0. Trials in threads cannot be the run's one training."""
        is_first = os.environ.get("RANK", "0") == "0" and threading.current_thread() is threading.main_thread()
        if is_first and name not in trial.params:
            value = self._leader.delegate(
                f"suggestion of {name}", lambda: distribution.to_internal_repr(original(trial, name, distribution))
            )
            if value is not None:
                trial._fixed_params = {**trial._fixed_params, name: distribution.to_external_repr(value)}
        return original(trial, name, distribution)
