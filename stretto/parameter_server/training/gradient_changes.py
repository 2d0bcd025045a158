"""Finds out whether a script changes gradients before ``optimizer.step()``, where they are not averaged yet.

With parameter servers ``.grad`` is this agent's own gradient. Clipping its norm is not the same as clipping the norm of
the mean gradient, so the result differs from that of one process. The first steps are checked, and the user is warned
once.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from torch import Tensor, nn

from stretto.core.torch_internals import count_writes

CHECKED_STEPS: Final = 3
"""How many steps are checked."""


class GradientChanges:
    """Compares the gradients of ``parameters`` at the end of backward and before the optimizer's step."""

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self._parameters = [p for p in parameters if p.requires_grad]
        self._after_backward: dict[int, tuple[int, int]] = {}
        self._steps_left = CHECKED_STEPS
        self._hooks = [p.register_post_accumulate_grad_hook(self._record) for p in self._parameters]

    def found_before_step(self) -> bool:
        """Return whether the script has changed gradients since backward. True at most once."""
        if not self._steps_left:
            return False
        changed = any(self._after_backward.get(id(p)) not in (None, _version(p)) for p in self._parameters)
        self._steps_left = 0 if changed else self._steps_left - 1
        if not self._steps_left:
            self.close()
        return changed

    def close(self) -> None:
        """Stop checking."""
        self._steps_left = 0
        for hook in self._hooks:
            hook.remove()

    def _record(self, p: Tensor) -> None:
        self._after_backward[id(p)] = _version(p)


def _version(p: Tensor) -> tuple[int, int]:
    """Return the ``id`` of the gradient tensor, and how often it was written."""
    return id(p.grad), count_writes(p.grad) if p.grad is not None else 0
