"""What a loop that trains alone gets from its models and its loaders, beyond the values that it reads.

The record has the shapes, and the save has the tensors that the loop keeps. So a replay needs to neither compute nor
load. If it would, the first job says so.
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
from .former_saves import FormerNames
from .mode import Mode
from .record import OUTPUT_SHAPES, Recorder
from .replay import Replay
from .stand_ins import mark

_CHECKED_CALLS: Final = 16


class LoneResults:
    """The handlers of outputs and batches. ``may_mark`` is false for a script that has failed on stand-ins."""

    def __init__(
        self,
        mode: Mode,
        recorder: Recorder,
        replay: Replay,
        resumption: Resumption,
        former: FormerNames,
        *,
        may_mark: bool,
    ) -> None:
        self._former = former
        self._mode = mode
        self._recorder = recorder
        self._replay = replay
        self._resumption = resumption
        self._may_mark = may_mark
        self.calls = 0

    def warn_of_loading(self, reason: str) -> None:
        self._resumption.warn_of_loading(reason)

    def on_model(self, module: nn.Module, call: Callable[[Any], Any]) -> Any:
        """Return ``call(shapes)``, which skips or computes a model."""
        if self._mode.replays:
            return self.on_result("output", call(self._replay.take(OUTPUT_SHAPES) if self._mode.has_save else None))
        result = call(None)
        self._recorder.add(OUTPUT_SHAPES, list_shapes(result))
        self.calls += 1
        if self.calls <= _CHECKED_CALLS:
            self._check(module, result)
        return result

    def _check(self, module: nn.Module, result: Any) -> None:
        others = [x for x in leaves(result) if not (x is None or isinstance(x, torch.Tensor) or is_cache(x))]
        if others or not (list_tensors(result) and can_imitate([x.detach() for x in list_tensors(result)])):
            kind = f"value of type {type(others[0]).__name__}" if others else "tensor of a special kind"
            self._resumption.warn_of_slow_replay(
                f"compute {type(module).__name__} for all finished steps, because that returns a {kind}",
                "Let it return only plain tensors",
            )

    def on_result(self, kind: str, result: Any) -> Any:
        """A replay may compute an output, but with other weights."""
        if self._mode.replays:
            if kind == "output" and self._mode.has_save and self._may_mark and not self._mode.is_exact:
                mark(result)
            self._former.restore(kind, result)
        return result


def list_shapes(tree: Any) -> list[list[int]] | None:
    with without_subclasses():
        tensors = list_tensors(tree)
        return None if any(x.is_nested for x in tensors) else [list(x.shape) for x in tensors]
