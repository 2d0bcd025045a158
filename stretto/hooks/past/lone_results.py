"""What a loop that trains alone gets from its models and its loaders, beyond the values that it reads.

The record has the shapes, and the numbers that a model counts. The save has the latest tensors. So a replay needs to
neither compute nor load. If it would, the first job says so.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import torch
from torch import nn

from ..calls.outputs import can_imitate, is_cache
from ..calls.trees import leaves, list_tensors
from ..resuming.resumption import Resumption
from ..shared.torch_internals import without_subclasses
from .mode import Mode
from .record import OUTPUT_SHAPES, VARIABLES, Recorder
from .replay import Replay
from .stand_ins import mark, settle
from .verdict import TRAINS_ON_KEPT

_CHECKED_CALLS: Final = 16


class LoneResults:
    """The handlers of outputs and batches. ``may_mark`` is false for a script that has failed on stand-ins."""

    def __init__(
        self, mode: Mode, recorder: Recorder, replay: Replay, resumption: Resumption, *, may_mark: bool
    ) -> None:
        self._mode = mode
        self._recorder = recorder
        self._replay = replay
        self._resumption = resumption
        self._may_mark = may_mark
        self.calls = 0

    def train_again(self) -> None:
        self._resumption.train_again(TRAINS_ON_KEPT)

    def warn_of_loading(self, reason: str) -> None:
        self._resumption.warn_of_loading(reason)

    def on_model(self, module: nn.Module, call: Callable[[Any], Any]) -> Any:
        """Return ``call(shapes)``, which skips or computes a model."""
        variables = self._resumption.variables
        if self._mode.replays:
            shapes = self._replay.take(OUTPUT_SHAPES) if self._mode.has_save else None
            changes = self._replay.take(VARIABLES)
            result = self._resumption.watch_call(module, lambda: call(shapes))
            variables.repeat_changes(changes or {})
            return self.on_result("output", result)
        counts = variables.count_items()
        result = self._resumption.watch_call(module, lambda: call(None))
        self._recorder.add(OUTPUT_SHAPES, list_shapes(result))
        self._recorder.add(VARIABLES, variables.list_changes(counts) or None)
        self.calls += 1
        if self.calls <= _CHECKED_CALLS:
            self._check(module, result)
        return self.on_result("output", result)

    def _check(self, module: nn.Module, result: Any) -> None:
        others = [x for x in leaves(result) if not (x is None or isinstance(x, torch.Tensor) or is_cache(x))]
        if others or not (list_tensors(result) and can_imitate([x.detach() for x in list_tensors(result)])):
            kind = f"value of type {type(others[0]).__name__}" if others else "tensor of a special kind"
            self._resumption.warn_of_slow_replay(
                f"compute {type(module).__name__} for all finished steps, because that returns a {kind}",
                "Let it return only plain tensors",
            )

    def on_result(self, kind: str, result: Any) -> Any:
        """Keep the tensors of an output or of a batch, or give them the values that were kept."""
        outputs = self._resumption.outputs
        for name, x in outputs.name(kind, result).items():
            if not self._mode.replays:
                outputs.keep(name, x)
                continue
            saved = outputs.pop_saved(name)
            with without_subclasses():
                if saved is not None and (saved.shape, saved.dtype) == (x.shape, x.dtype):
                    settle(x, saved)
                    outputs.keep(name, x)
                elif kind == "output" and self._mode.has_save and self._may_mark and not self._is_exact:
                    mark(x)
        return result

    @property
    def _is_exact(self) -> bool:
        """The script may have loaded a file that is not the run's."""
        self._mode.is_exact &= self._resumption.is_exact
        return self._mode.is_exact


def list_shapes(tree: Any) -> list[list[int]] | None:
    with without_subclasses():
        tensors = list_tensors(tree)
        return None if any(x.is_nested for x in tensors) else [list(x.shape) for x in tensors]
