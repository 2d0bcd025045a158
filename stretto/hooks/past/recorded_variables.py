"""Records the numbers that each call of a model changes, so that a loop reads the right ones while it replays."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import nn

from ..resuming.variable_watch import VariableWatch
from .mode import Mode
from .record import VARIABLES, Recorder
from .replay import Replay


class RecordedVariables:
    """Such numbers are a counter in ``forward()``, or the statistics that a hook collects."""

    def __init__(self, mode: Mode, recorder: Recorder, replay: Replay, watch: VariableWatch) -> None:
        self._mode = mode
        self._recorder = recorder
        self._replay = replay
        self._watch = watch

    def call_model(self, module: nn.Module, call: Callable[[Any], Any], shapes: Any) -> Any:
        """Return ``call(shapes)``, which skips or computes this model."""
        variables = self._watch.variables
        counts = {} if self._mode.replays else variables.count_items()
        result = self._watch.call_model(module, lambda: call(shapes))
        if self._mode.replays:
            variables.repeat_changes(self._replay.take(VARIABLES) or {})
        else:
            self._recorder.add(VARIABLES, variables.list_changes(counts) or None)
        return result
