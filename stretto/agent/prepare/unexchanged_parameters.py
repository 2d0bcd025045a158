"""What happens when a parameter gets a gradient and is not exchanged yet, because the script has just unfrozen it.

* Strategies that exchange gradients in each backward pass begin to exchange it in the same backward pass. So all agents
  learn that other parameters train now.
* With local steps it trains locally, and is exchanged from the next full synchronization on.
* Otherwise it must not train before that, so its gradient is dropped.
"""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor

from stretto.core import Strategy
from stretto.errors import UsageError
from stretto.strategies.traits import averages_in_backward
from stretto.training.gradient_weight import GradientWeight
from stretto.training.prepared_models import PreparedModels

GradientHook = Callable[[Tensor], None]


def choose_hook(prepared: PreparedModels, weight: GradientWeight, *, is_split: bool) -> GradientHook:
    """Return the hook for parameters that are not exchanged yet. ``is_split``: the agent has several processes."""
    if averages_in_backward(prepared.strategy):
        return lambda _: prepared.synchronizer.exchange_after_backward()
    if is_split:
        return _reject(prepared.strategy)
    if prepared.strategy.signal == "gradient":
        return _drop_gradient
    return _record_value(prepared, weight)


def _record_value(prepared: PreparedModels, weight: GradientWeight) -> GradientHook:
    """Return a hook that records the value before the first local step, and weights the gradient."""

    def on_gradient(p: Tensor) -> None:
        if id(p) not in prepared.initial_values:
            prepared.initial_values[id(p)] = p.detach().clone()
        if weight.value != 1.0 and p.grad is not None:
            p.grad.mul_(weight.value)

    return on_gradient


def _reject(strategy: Strategy) -> GradientHook:
    """Return a hook that raises UsageError."""

    def on_gradient(p: Tensor) -> None:
        raise UsageError(
            f"{strategy}: a parameter of shape {list(p.shape)} began to train after prepare(). Agents of several "
            "processes support that only with a strategy that exchanges gradients at each step, such as allreduce"
        )

    return on_gradient


def _drop_gradient(p: Tensor) -> None:
    p.grad = None
