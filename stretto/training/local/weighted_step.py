"""Weights an optimizer's step by this agent's share of the samples, for strategies with local steps.

For SGD it is enough to scale the gradients. Adam divides by their size, so scaling them changes nothing: there the
change of the parameters is scaled.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.optim import SGD, Optimizer


class WeightedStep:
    """Call :meth:`begin` before and :meth:`end` after the step of an optimizer."""

    def __init__(self) -> None:
        self._before: list[tuple[Tensor, Tensor]] = []
        self._share = 1.0

    @torch.no_grad()
    def begin(self, optimizer: Optimizer, share: float) -> None:
        """Prepare the step: ``optimizer`` has gradients that are scaled by ``share``."""
        self._before, self._share = [], share
        if share == 1.0 or isinstance(optimizer, SGD):
            return
        for p in (p for group in optimizer.param_groups for p in group["params"] if p.grad is not None):
            self._before.append((p, p.detach().clone()))
            if share:
                p.grad.div_(share)

    @torch.no_grad()
    def end(self) -> None:
        """Scale the change of the parameters."""
        for p, before in self._before:
            p.copy_(torch.lerp(before, p, self._share))
        self._before = []
