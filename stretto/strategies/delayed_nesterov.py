"""Asynchronous local SGD on parameter servers: pseudo-gradients are applied as they arrive, the momentum once per
round.
"""

from __future__ import annotations

from stretto.codecs.identity import Identity
from stretto.core import Codec, Strategy
from stretto.core.registry import call_text, parse_or_check, register
from stretto.errors import UsageError
from stretto.strategies.outer_optimizers import DelayedNesterov
from stretto.strategies.peer_averaging import check_decodable_alone
from stretto.strategies.schedules import Every
from stretto.strategies.server_options import ServerOptions
from stretto.strategies.weight_updates import Replace


@register("delayed_nesterov", kind="strategy")
def delayed_nesterov(
    every: int = 32,
    outer_lr: float = 0.7,
    outer_momentum: float = 0.9,
    *,
    staleness: int | None = None,
    codec: Codec | str = Identity(),  # noqa: B008
    pull: Codec | str = Identity(),  # noqa: B008
    replicas: int = 0,
    slot: int = 0,
) -> Strategy:
    """Each agent trains `every` batches with its own optimizer, pushes its pseudo-gradient, and pulls the current
    weights.

    This is ``diloco`` without waiting: servers apply each pseudo-gradient when it arrives, as one n-th of an outer
    step, and add the momentum of the last n together. An agent pushes before it has trained ``every`` batches if all
    agents stop: for a checkpoint, for a joining agent, and at the end.

    If an agent fails, its updates since its last push are lost, and other agents train these samples. The survivors
    lose nothing. A joining agent starts with the weights on the servers and a new inner optimizer.

    Args:
        staleness: maximum number of steps that an agent may start ahead of the slowest. None means no limit.
        codec, pull: codecs for pseudo-gradients and for weights.
        replicas: how many servers hold each partition. The default, 0, means two if there are at least two.
        slot: size of a partition in bytes. The default, 0, means about an eighth of the model.

    Bytes: ((n - 1) / n * (S + B) + S) / every

    When: the network is slow, and some agents are permanent stragglers

    Liu et al.: Asynchronous Local-SGD Training for Language Modeling, 2024 (arXiv 2401.09135), algorithm 3.

    Raises:
        UsageError: ``every`` is below 1, an outer rate is invalid, or ``staleness`` is 0, which would be ``diloco``.

    >>> str(delayed_nesterov(16, codec="int8"))
    'delayed_nesterov(16, codec=int8)'
    """
    values = {"every": every, "outer_lr": outer_lr, "outer_momentum": outer_momentum, "staleness": staleness}
    codecs: dict[str, Codec] = {"codec": parse_or_check(codec, "codec"), "pull": parse_or_check(pull, "codec")}
    text = call_text(delayed_nesterov, {**values, **codecs, "replicas": replicas, "slot": slot})
    for one in codecs.values():
        check_decodable_alone(one, text)
    if staleness == 0:
        raise UsageError(
            f"{text}: with staleness 0 all agents wait for each other: use diloco({every}), or staleness=4 or none"
        )
    return Strategy(
        signal="pseudo_gradient",
        schedule=Every(every),
        exchange=ServerOptions(staleness, pull=codecs["pull"], replicas=replicas, slot=slot),  # type: ignore[arg-type]
        codec=codecs["codec"],
        outer=DelayedNesterov(outer_lr, outer_momentum),
        landing=Replace(),
        text=text,
    )
