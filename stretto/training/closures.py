"""Optimizers that are called with a closure, such as ``LBFGS``, and evaluate it as often as they need.

After ``backward()`` gradients are already the mean over agents. But the loss decides how far a line search goes and
when it ends. So it must be the mean too, or the agents would take different steps.

PyTorch's own optimizers call the closure once before they do anything else. Stretto calls it for them before the step
begins, and passes the result on. So parameter servers can receive the gradients in time, and an agent that joins during
its first backward pass loads the state of the others before its optimizer reads its own.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import LBFGS, Optimizer

from stretto.core import Strategy
from stretto.errors import UsageError
from stretto.training.peers import Peers

type Closure = Callable[[], Any]


def check_closures(strategy: Strategy, optimizers: Sequence[Optimizer]) -> None:
    """Check that the strategy provides gradients when an optimizer calls its closure.

    Raises:
        UsageError: the strategy applies gradients one step late, and an optimizer is ``LBFGS``.
    """
    if strategy.signal == "gradient" and strategy.landing.behind and any(isinstance(o, LBFGS) for o in optimizers):
        raise UsageError(
            f"{strategy}: LBFGS cannot be used, because gradients are applied one step late, and it needs them for the "
            "weights that it has just tried: use allreduce() or local_sgd()"
        )


def with_first_evaluation(optimizer: Optimizer, closure: Closure) -> Closure:
    """Call the closure now, and return a closure whose first call returns that result.

    For an optimizer that is not PyTorch's own nothing is called before: it may do something else first.
    """
    evaluate: Closure = torch.enable_grad()(closure)
    if getattr(torch.optim, type(optimizer).__name__, None) is not type(optimizer):
        return evaluate
    first = [evaluate()]
    return lambda: first.pop() if first else evaluate()


def average_loss(loss: Any, weight: float, peers: Peers) -> Any:
    """Return the weighted mean of the agents' losses. All agents call it.

    Args:
        loss: what the closure returned. If it is not a number, it is returned unchanged.
        weight: the weight of this agent.
    """
    value = loss.detach() if isinstance(loss, Tensor) else loss
    number = (
        float(value) if isinstance(value, int | float) or (isinstance(value, Tensor) and value.numel() == 1) else None
    )
    own_weight = weight if number is not None else 0.0
    weighted = own_weight * number if number is not None and own_weight else 0.0
    weighted_sum, weight_sum = peers.mean([weighted, own_weight], "optimizer.step(closure)").tolist()
    if number is None or not weight_sum:
        return loss
    return (
        torch.full_like(loss.detach(), weighted_sum / weight_sum)
        if isinstance(loss, Tensor)
        else weighted_sum / weight_sum
    )
