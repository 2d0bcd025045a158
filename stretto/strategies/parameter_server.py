"""Training with parameter servers: synchronous (BSP), with bounded staleness (SSP), or asynchronous (ASP)."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from stretto.codecs.identity import Identity
from stretto.core import Codec, Schedule, Strategy
from stretto.core.registry import call_text, parse_or_check, register, register_alias
from stretto.errors import UsageError
from stretto.strategies.outer_optimizers import Mean
from stretto.strategies.peer_averaging import check_decodable_alone
from stretto.strategies.schedules import Every, PerLayer
from stretto.strategies.server_options import ServerOptions
from stretto.strategies.weight_updates import Replace


@register("bsp", kind="strategy")
def bsp(
    *,
    codec: Codec | str = Identity(),  # noqa: B008
    pull: Codec | str = Identity(),  # noqa: B008
    lazy: bool = False,
    replicas: int = 0,
    slot: int = 0,
) -> Strategy:
    """Servers update the weights once per step with the mean gradient of all agents (bulk synchronous parallel).

    The result is the same as with ``allreduce``. But the optimizer state is partitioned, and stored only once (plus
    replicas), and each optimizer step is computed once.

    If an agent fails, only time is lost, as in ``allreduce``: a step that only some partitions have made is undone and
    repeated by the survivors, and other agents train the failed agent's samples.

    Chen, Monga, Bengio, Jozefowicz: Revisiting distributed synchronous SGD, 2016 (arXiv 1604.00981), without its backup
    workers; partitions use chain replication (van Renesse and Schneider, OSDI 2004).

    Bytes: (n - 1) / n * (S + B) + S / n

    When: all agents have the same speed, and the optimizer needs too much memory or time
    """
    return _server_strategy(bsp, 0, {"codec": codec, "pull": pull}, {"lazy": lazy, "replicas": replicas, "slot": slot})


@register("ssp", kind="strategy")
def ssp(
    staleness: int = 4,
    *,
    codec: Codec | str = Identity(),  # noqa: B008
    pull: Codec | str = Identity(),  # noqa: B008
    damped: bool = False,
    compensate: float = 0.0,
    schedule: Schedule | str = Every(1),  # noqa: B008
    lazy: bool = False,
    replicas: int = 0,
    slot: int = 0,
) -> Strategy:
    """Servers apply each gradient as it arrives; no agent may be more than `staleness` steps ahead of the slowest.

    With staleness 0, this is ``bsp``. Agents that delay the others for a long time get smaller batches.

    If an agent fails, the gradients that it had not pushed are lost, and other agents train those samples. A push in
    progress may have reached only some partitions; that affects at most one batch.

    Ho et al.: More effective distributed ML via a stale synchronous parallel parameter server, NeurIPS 2013; DC-ASGD:
    Zheng et al., ICML 2017 (arXiv 1609.08326), equation 10.

    Args:
        damped: multiply a gradient that is tau pushes old by 1 / (1 + tau).
        compensate: the lambda of DC-ASGD (Zheng et al. 2017, arXiv 1609.08326); 0 disables delay compensation.
        schedule: ``per_layer({'head.*': 4})`` pushes and pulls these parameters only at every 4th step.
        lazy: pull only the rows of embedding tables that are looked up.
        replicas: how many servers hold each partition. The default, 0, means two if there are at least two.
        slot: size of a partition in bytes. The default, 0, means about an eighth of the model.

    Bytes: (n - 1) / n * (S + B) + S

    When: the speed of agents varies, but is about equal in the long run
    """
    more = {"damped": damped, "compensate": compensate, "lazy": lazy, "replicas": replicas, "slot": slot}
    return _server_strategy(ssp, staleness, {"codec": codec, "pull": pull}, more, schedule)


@register("asp", kind="strategy")
def asp(
    *,
    codec: Codec | str = Identity(),  # noqa: B008
    pull: Codec | str = Identity(),  # noqa: B008
    damped: bool = False,
    compensate: float = 0.0,
    schedule: Schedule | str = Every(1),  # noqa: B008
    lazy: bool = False,
    replicas: int = 0,
    slot: int = 0,
) -> Strategy:
    """Asynchronous SGD: servers apply each gradient as it arrives, and no agent waits.

    If an agent fails, the gradients that it had not pushed are lost, and other agents train those samples. A push in
    progress may have reached only some partitions, which affects at most one batch.

    Dean et al.: Large scale distributed deep networks, NeurIPS 2012 (Downpour SGD); DC-ASGD: Zheng et al., ICML 2017
    (arXiv 1609.08326), equation 10.

    Bytes: (n - 1) / n * (S + B) + S

    When: some agents are permanent stragglers, or gradients are sparse

    Args:
        codec, pull: the codecs for gradients and for weights.
        damped: multiply a gradient that is tau pushes old by 1 / (1 + tau).
        compensate: the lambda of DC-ASGD; 0 disables delay compensation.
        schedule: ``per_layer({'head.*': 4})`` pushes and pulls these parameters only at every 4th step.
        lazy: pull only the rows of embedding tables that are looked up.
        replicas: how many servers hold each partition. The default, 0, means two if there are at least two.
        slot: size of a partition in bytes. The default, 0, means about an eighth of the model.
    """
    more = {"damped": damped, "compensate": compensate, "lazy": lazy, "replicas": replicas, "slot": slot}
    return _server_strategy(asp, None, {"codec": codec, "pull": pull}, more, schedule)


def _server_strategy(
    made: Callable[..., Strategy],
    staleness: int | None,
    codecs: dict[str, Codec | str],
    more: Mapping[str, object],
    schedule: Schedule | str | None = None,
) -> Strategy:
    """Create a strategy that exchanges with parameter servers. ``staleness`` None means no limit."""
    coerced: dict[str, Codec] = {name: parse_or_check(codec, "codec") for name, codec in codecs.items()}
    when: Schedule = parse_or_check(schedule or Every(1), "schedule")
    bound = {"staleness": staleness} if made is ssp else {}
    timed = {} if schedule is None else {"schedule": when}
    text = call_text(made, {**bound, **coerced, **more, **timed})
    for codec in coerced.values():
        check_decodable_alone(codec, text)
    _check_schedule(when, staleness, text)
    exchange = ServerOptions(staleness, pull=coerced["pull"], **more)  # type: ignore[arg-type]
    return Strategy(
        signal="gradient",
        schedule=when,
        exchange=exchange,  # type: ignore[arg-type]
        codec=coerced["codec"],
        outer=Mean(),
        landing=Replace(),
        text=text,
    )


def _check_schedule(schedule: Schedule, staleness: int | None, text: str) -> None:
    if isinstance(schedule, PerLayer) and staleness == 0:
        raise UsageError(
            f"{text}: with staleness 0 all parameters are exchanged at every step: omit schedule, or use ssp(4)"
        )
    if not isinstance(schedule, PerLayer) and schedule != Every(1):
        raise UsageError(
            f"{text}: gradients are pushed at every step; use schedule=per_layer({{'head.*': 4}}) to push some "
            "parameters less often, or delayed_nesterov to push all less often"
        )


register_alias("async", asp)
