"""Calls an outer optimizer with the arguments that it takes.

To add one, write a frozen dataclass that implements ``OuterOptimizer``, with ``@register("name", kind="outer")``, and
import it in ``diloco.py``. ``diloco(outer=name)`` then uses it. ``outer_optimizers.py`` has short examples.

``update()`` gets flat pieces that consist of whole rows. To get their shapes or the number of agents, add the class to
``update_for()``. The class runs on the CPU and gets whole buckets, unless you add it to ``SELF_TUNING``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from torch import Tensor

from stretto.core import CodecState, OuterOptimizer
from stretto.strategies.adaptive_outer import Adaptive
from stretto.strategies.isotropic_outer import Isotropic
from stretto.strategies.steady_outer import Steady

SELF_TUNING: Final = (Adaptive, Isotropic, Steady)
"""These keep a state for each piece of a bucket, and compute on any device."""


def update_for(
    agents: int, outer: OuterOptimizer, mean: Tensor, state: CodecState, parameters: Sequence[Tensor] = ()
) -> tuple[Tensor, CodecState]:
    """Return ``outer.update()``. Pass on the number of agents and the parameters if ``outer`` takes them."""
    if type(outer) is Isotropic or type(outer) is Steady:
        return outer.update(mean, state, agents=agents, parameters=parameters)
    return outer.update(mean, state, agents=agents) if type(outer) is Adaptive else outer.update(mean, state)
