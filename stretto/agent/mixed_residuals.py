"""Detects optimizers that take turns while gradients are compressed with error feedback.

A parameter has one residual, whichever loss its gradient comes from. In a GAN the loss of the generator reaches the
discriminator too. The script discards that gradient, but most of it stays in the residual, and is applied later.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from weakref import WeakKeyDictionary

from torch.optim import Optimizer

from stretto.agent.prepared_models import PreparedModels
from stretto.agent.replaced_optimizers import call_before_every_step
from stretto.core import Strategy
from stretto.core.logging import logger


def feeds_back_gradients(strategy: Strategy) -> bool:
    """Whether what a codec loses of a gradient is added to the next one. (The text of a codec includes inner ones.)"""
    return strategy.signal == "gradient" and "feedback(" in str(strategy.codec)


class MixedResiduals:
    """Warns once if the gradients of an optimizer are exchanged for the step of another one, and again for its own.

    Args:
        prepared: the objects of all ``prepare()`` calls, also of later ones.
        is_first: returns whether this is the first agent. Only that one warns.
    """

    def __init__(self, prepared: Sequence[PreparedModels], is_first: Callable[[], bool]) -> None:
        self._prepared, self._is_first, self._has_warned = prepared, is_first, False
        self._at_own_step = WeakKeyDictionary[Optimizer, int]()
        """For each optimizer the number of exchanges of its models, at its last step."""
        self._at_other_step = WeakKeyDictionary[Optimizer, int]()
        """The same at the first step since then that another optimizer has made after a new exchange."""
        call_before_every_step(self, MixedResiduals._before_step)

    def _before_step(self, stepping: Optimizer) -> None:
        optimizers = [(optimizer, prepared) for prepared in self._prepared for optimizer in prepared.optimizers]
        if self._has_warned or len(optimizers) < 2 or all(optimizer is not stepping for optimizer, _ in optimizers):
            return
        for optimizer, prepared in optimizers:
            count = prepared.gradient_exchanges
            if optimizer is stepping:
                self._at_own_step[optimizer] = count
                if self._at_other_step.pop(optimizer, count) < count and feeds_back_gradients(prepared.strategy):
                    self._warn(prepared.strategy)
            elif count > self._at_own_step.get(optimizer, count):
                self._at_other_step.setdefault(optimizer, count)

    def _warn(self, strategy: Strategy) -> None:
        self._has_warned = True
        if self._is_first():
            logger.warning(
                f"{strategy}: optimizers take turns, as in a GAN, and error feedback adds what is left of the "
                "gradients of one loss to those of the next. This trains something else than one process does. Take a "
                "codec without feedback, or diloco; or prepare() each network by itself, and freeze it for the other's "
                "loss"
            )
