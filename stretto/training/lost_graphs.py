"""After ``backward(create_graph=True)`` a ``.grad`` is a mean over agents, and has lost its graph.

A script that differentiates it would silently get nothing. It gets an error. Scripts that never do so are not affected.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd import Function

from stretto.core.torch_internals import is_in_backward
from stretto.errors import UsageError


def refuse_second_derivatives(parameters: Iterable[nn.Parameter]) -> None:
    """Call it at the end of a backward pass, when the gradients are set."""
    if torch.is_grad_enabled() and is_in_backward():  # (only with create_graph=True)
        for p in parameters:
            if p.grad is not None:
                p.grad = _Refusal.apply(p.grad.detach(), p)


class _Refusal(Function):
    @staticmethod
    def forward(ctx: Any, gradient: Tensor, parameter: Tensor) -> Tensor:
        return gradient.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Any:
        raise UsageError(
            "after backward(create_graph=True) .grad is the mean over agents, which cannot be differentiated. Write: "
            "gradients = agent.mean(torch.autograd.grad(loss, parameters, create_graph=True), weight=len(batch))"
        )
