"""Records the numbers that a model, a hook or an optimizer changes, so that a replay reads the right ones."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from torch import nn
from torch.optim import Optimizer

from ..resuming.variable_watch import VariableWatch
from .mode import Mode
from .record import BACKWARD_VARIABLES, VARIABLES, Recorder
from .replay import Replay


class RecordedVariables:
    """Such numbers are a counter in ``forward()``, the statistics that a hook collects, or the losses of a closure."""

    def __init__(self, mode: Mode, recorder: Recorder, replay: Replay, watch: VariableWatch) -> None:
        self._mode = mode
        self._recorder = recorder
        self._replay = replay
        self._watch = watch
        self._step: tuple[Callable[[], None], dict[str, Any]] | None = None

    def call_model(
        self, module: nn.Module, call: Callable[[Any], Any], arguments: Sequence[object], shapes: Any
    ) -> Any:
        """Return ``call(shapes)``, which skips or computes this model."""
        self._watch.variables.follow_arguments(module, arguments)
        counts = self._count_items()
        result = self._watch.call_model(module, lambda: call(shapes), arguments)
        self._follow_changes(counts)
        return result

    @contextmanager
    def in_backward(self) -> Iterator[None]:
        counts = self._count_items()
        yield
        self._follow_changes(counts, BACKWARD_VARIABLES)

    def before_step(self, optimizer: Optimizer, closures: Sequence[Any]) -> None:
        note_changes = self._watch.begin_step(optimizer, closures)
        self._step = None if note_changes is None else (note_changes, self._count_items())

    def after_step(self) -> None:
        if self._step is not None:
            note_changes, counts = self._step
            self._step = None
            note_changes()
            self._follow_changes(counts)

    def _count_items(self) -> dict[str, Any]:
        return {} if self._mode.replays else self._watch.variables.count_items()

    def _follow_changes(self, counts: dict[str, Any], kind: str = VARIABLES) -> None:
        variables = self._watch.variables
        if self._mode.replays:
            variables.repeat_changes(self._replay.take(kind) or {})
        else:
            self._recorder.add(kind, variables.list_changes(counts) or None)
