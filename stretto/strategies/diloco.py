"""DiLoCo: each agent trains many steps on its own, then an outer optimizer updates the shared weights."""

from __future__ import annotations

from stretto.codecs.identity import Identity
from stretto.collectives.allreduce import AllReduce
from stretto.collectives.topologies.auto import Auto
from stretto.core import Codec, OuterOptimizer, Strategy, Topology
from stretto.core.registry import call_text, parse_or_check, register
from stretto.errors import UsageError
from stretto.strategies import adaptive_outer, isotropic_outer, steady_outer  # noqa: F401  (register their names)
from stretto.strategies.outer_optimizers import Nesterov
from stretto.strategies.schedules import Every
from stretto.strategies.weight_updates import Replace


@register("diloco", kind="strategy")
def diloco(
    every: int = 64,
    outer_lr: float = 0.7,
    outer_momentum: float = 0.9,
    *,
    outer: OuterOptimizer | str | None = None,
    topology: Topology | str = Auto(),  # noqa: B008
    codec: Codec | str = Identity(),  # noqa: B008
) -> Strategy:
    """Each agent trains `every` batches with its own optimizer; the mean pseudo-gradient is used for an outer Nesterov
    step.

    With ``outer_lr=1`` and ``outer_momentum=0``, this is ``local_sgd``. Pseudo-gradients tolerate codecs with few bits.

    The default rates are the paper's, and suit thousands of exchanges. ``outer="isotropic"``
    (:class:`~stretto.strategies.isotropic_outer.Isotropic`) replaces the Nesterov step. It reaches a lower loss
    in short runs, and has no rates to tune. ``outer="adaptive"``
    (:class:`~stretto.strategies.adaptive_outer.Adaptive`) learns less than that, and multiplies no matrices.

    If an agent fails, its updates since the last exchange are lost, and other agents train these samples. The survivors
    lose nothing. A joining agent starts with the shared weights and outer momentum, and a new inner optimizer.

    Bytes: 2 * (n - 1) / n * S / every

    When: the network is slow; try it first, with outer=isotropic and codec=int4

    Douillard et al.: DiLoCo: Distributed Low-Communication Training of Language Models, 2023 (arXiv 2311.08105),
    algorithm 1.

    Args:
        every: batches between two exchanges.
        outer_lr: the learning rate of the outer Nesterov step.
        outer_momentum: its momentum.
        outer: another outer optimizer in place of that step, such as ``"isotropic"``.
        topology: which agents send to which in the all-reduce.
        codec: compresses the pseudo-gradients.

    Raises:
        UsageError: ``every`` is below 1, an outer rate is invalid, or it is given together with ``outer``.

    >>> str(diloco(32, codec="int4"))
    'diloco(32, codec=int4)'
    >>> str(diloco(16, outer="isotropic", codec="int4"))
    'diloco(16, outer=isotropic, codec=int4)'
    """
    chosen_topology: Topology = parse_or_check(topology, "topology")
    chosen_codec: Codec = parse_or_check(codec, "codec")
    nesterov = Nesterov(outer_lr, outer_momentum)
    chosen_outer = parse_outer(outer, nesterov, "diloco")
    values = {
        "every": every,
        "outer_lr": outer_lr,
        "outer_momentum": outer_momentum,
        "outer": chosen_outer,
        "topology": chosen_topology,
        "codec": chosen_codec,
    }
    return Strategy(
        signal="pseudo_gradient",
        schedule=Every(every),
        exchange=AllReduce(chosen_topology),
        codec=chosen_codec,
        outer=chosen_outer or nesterov,
        landing=Replace(),
        text=call_text(diloco, values),
    )


def parse_outer(outer: OuterOptimizer | str | None, nesterov: Nesterov, strategy: str) -> OuterOptimizer | None:
    """Return the outer optimizer that replaces ``nesterov``, if any. Raise UsageError if rates were given too."""
    chosen: OuterOptimizer | None = None if outer is None else parse_or_check(outer, "outer")
    if chosen is not None and nesterov != Nesterov():
        raise UsageError(f"{strategy}: outer={chosen} does not use outer_lr and outer_momentum: leave them out")
    return chosen
