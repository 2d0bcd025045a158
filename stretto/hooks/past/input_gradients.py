"""The gradients of untrained tensors, such as an adversarial perturbation, that a loop reads after its update.

A save lies between the backward pass and that read. So they get their labels right after the pass.
"""

from __future__ import annotations

from typing import Final

from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from ..intercept.tensors import peek_gradient
from ..script.history.verdict import LOST_TENSOR, Verdict
from ..shared.torch_internals import without_subclasses
from .kept import KeptTensors, find_storage
from .mode import Mode

_MAX_INPUTS: Final = 64
"""Each backward pass goes through all of them."""


class InputGradients:
    """The tensors whose gradients the loop has read after an update."""

    def __init__(self, mode: Mode, kept: KeptTensors, verdict: Verdict) -> None:
        self._mode = mode
        self._kept = kept
        self._verdict = verdict
        self._inputs = WeakIdKeyDictionary()
        self._is_replayed = False
        """Whether the last backward pass was."""

    def after_backward(self) -> None:
        self._is_replayed = self._mode.replays
        with without_subclasses():
            for x in list(self._inputs):
                if (gradient := peek_gradient(x)) is not None:
                    self._kept.on_call("grad", (x,), [x], [gradient])

    def on_late_read(self, x: object) -> None:
        """The save lacks the gradient of a tensor that the loop has not read before."""
        if not isinstance(x, Tensor):
            return
        kept = self._kept
        with without_subclasses():
            if kept.is_trained(x) or x in self._inputs or find_storage(x) is None or kept.is_of_model(x):
                return
            if x.is_leaf and len(self._inputs) < _MAX_INPUTS:
                self._inputs[x] = None
        if self._is_replayed and not self._mode.replays:
            self._verdict.fail(LOST_TENSOR)
