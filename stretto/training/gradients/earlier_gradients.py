"""Separates the gradients of one ``backward()`` from those that ``.grad`` held before.

``backward()`` adds to ``.grad``. What is there from an earlier backward of the same step is a mean over agents already,
and must not be exchanged again together with the new gradients.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor, nn


class EarlierGradients:
    """For these ``parameters``. Only gradients that :meth:`set_gradient` has set are separated, not accumulated
    ones.
    """

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self._means: dict[int, Tensor] = {}
        self._earlier: dict[int, Tensor] = {}
        # (A hook of the tensor itself would be called by torch.autograd.grad(), too, which leaves .grad as it is.)
        self._nodes = [(torch.autograd.graph.get_gradient_edge(p).node, p) for p in parameters if not p.is_meta]
        self._hooks = [node.register_prehook(partial(self._before_accumulation, p)) for node, p in self._nodes]

    def close(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()
        self._means.clear()

    def take(self, p: nn.Parameter) -> Tensor | None:
        """Return what ``p.grad`` held before this backward, and leave only the new gradient in it."""
        if p.grad is not None and p.grad is self._means.get(id(p)):
            self._set_aside(p)
        return self._earlier.pop(id(p), None)

    def set_gradient(self, p: nn.Parameter, gradient: Tensor | None) -> None:
        """Set ``p.grad`` to a mean over agents."""
        p.grad = gradient
        if gradient is None:
            self._means.pop(id(p), None)
        else:
            self._means[id(p)] = gradient

    def _before_accumulation(self, p: nn.Parameter, _: object) -> None:
        self._set_aside(p)

    def _set_aside(self, p: nn.Parameter) -> None:
        if p.grad is not None and p.grad is self._means.get(id(p)):
            self._earlier[id(p)], p.grad = p.grad, None
