"""Synchronous data parallelism: all agents use the mean gradient of all at every step."""

from __future__ import annotations

from stretto.codecs.identity import Identity
from stretto.collectives.allreduce import AllReduce
from stretto.collectives.topologies.auto import Auto, Native
from stretto.core import Codec, Strategy, Topology
from stretto.core.registry import call_text, parse_or_check, register, register_alias
from stretto.errors import UsageError
from stretto.strategies.outer_optimizers import Mean
from stretto.strategies.schedules import Every
from stretto.strategies.weight_updates import Replace


@register("allreduce", kind="strategy")
def allreduce(*, topology: Topology | str = Auto(), codec: Codec | str = Identity()) -> Strategy:  # noqa: B008
    """Average the gradients of all agents at every step.

    The result is the same as with one process that trains the whole batch.

    If an agent fails, only time is lost: the survivors complete the step if together they received all of it, and
    otherwise repeat it with the gradients they still have. Other agents train the failed agent's samples.

    Bytes: 2 * (n - 1) / n * S

    When: the network is fast, or results must be exact

    >>> str(allreduce(topology="ring"))
    'allreduce(topology=ring)'

    Raises:
        UsageError: ``topology`` is ``native`` and there is a codec.
    """
    chosen_topology: Topology = parse_or_check(topology, "topology")
    chosen_codec: Codec = parse_or_check(codec, "codec")
    text = call_text(allreduce, {"topology": chosen_topology, "codec": chosen_codec})
    if isinstance(chosen_topology, Native) and chosen_codec != Identity():
        raise UsageError(
            f"{text}: the transport's own all-reduce (native) cannot compress: use topology=auto with a codec"
        )
    return Strategy(
        signal="gradient",
        schedule=Every(1),
        exchange=AllReduce(chosen_topology),
        codec=chosen_codec,
        outer=Mean(),
        landing=Replace(),
        text=text,
    )


register_alias("sync", allreduce)
register_alias("ring", allreduce, topology="ring")
register_alias("star", allreduce, topology="star")
register_alias("tree", allreduce, topology="tree")
