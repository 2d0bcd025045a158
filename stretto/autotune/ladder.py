"""The default policy of ``strategy="auto"``: the most exact strategy with which agents wait only a little.

The strategies are the *rungs* of a ladder. The top rung is ``allreduce``, and each rung below it sends fewer bytes. At
each review the agents know how long their latest exchanges took. An exchange of another rung takes as long, except that
the time on the wire follows its bytes. All time that an exchange adds to a step counts as waiting: also the outer step,
and the time in which the exchange has the training's core. The policy never looks at the loss: see
:meth:`Ladder.allowed`.

All agents have the same measurements, so they make the same decision. This module has no clock and no network.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from statistics import median_low
from typing import Any, ClassVar, Final, NamedTuple

from stretto.autotune.decision import Decision
from stretto.autotune.forecast import Situation, forecast
from stretto.autotune.pace import Pace
from stretto.autotune.progress_model import local_steps
from stretto.codecs import Identity
from stretto.core import Network, ParameterInfo, Strategy
from stretto.core.registry import parse, register
from stretto.errors import UsageError
from stretto.monitoring.metrics import ClusterMetrics
from stretto.strategies import diloco
from stretto.strategies.traits import averages_in_backward

LOCAL_RUNGS: Final = {n: str(diloco(n, outer="isotropic", codec="int4")) for n in (2, 4, 8, 16, 32, 64, 128, 256, 512)}
"""The strategies with local steps, by interval. With equal bytes, 4 bits trained a better model than 1, 2 or 8."""
RUNGS: Final = ("allreduce", "allreduce(codec=int8)", *LOCAL_RUNGS.values())
"""The ladder, unless the user names other strategies."""

_FIRST_WAIT: Final = 1.0
"""Before a step is measured, agents take the most exact rung that makes a step wait at most this many seconds."""
_LONG_INTERVAL: Final = 16
"""From this interval on, doubling it costs about a fifth more steps to the same loss, in the benchmarks."""
_LONG_FACTOR: Final = 4.5
"""With a long interval, the allowed waiting for each second of work grows by this factor: from 1/9 s to 1/2 s.

Doubling the interval then shortens a step from 1.5 to 1.25 s. With a fifth more steps, the training takes as long."""
_MARGIN: Final = 0.7
"""Agents climb to a rung only if they expect this part of the allowed waiting there, so that they do not alternate."""
_PATIENCE: Final = 100.0
"""After a climb that had to be taken back, agents stay for this multiple of the time that they waited there."""
_CAUTION: Final = 40.0
"""After agents have left all-reduce, they stay away for this multiple of its last wait. When the network slows down,
they make one or two slow exchanges before they switch. So a network that keeps changing costs them at most 5%."""
_WORK_PER_CHECK: Final = 100.0
"""Agents compare their waits after each exchange of gradients if they work this many times as long as that takes."""
_MIN_STEPS: Final = 2
"""An interval has at least this number of optimizer steps, if any rung has. It counts batches, not steps."""
_REQUEST: Final = 1e-3
"""Seconds that even an empty exchange takes, from the training process to its communicator and back."""
_CODING_FACTOR: Final = 4.0
"""What the rate of the links does not explain counts as coding, up to this multiple of the codec's CPU time. Copies
and waiting for a core are not in that time. The limit protects against a rate that is out of date."""
_FAIR_SHARE: Final = 0.5
"""The training keeps at least this part of a core that it shares with the communicator."""
_USABLE_MEMORY: Final = 0.8
"""A rung may take this part of the free memory."""
_TRAINING_COPIES: Final = 3
"""The first step allocates about this many copies of the parameters: the gradients, and the two moments of Adam."""
_MIN_PAUSE, _MAX_PAUSE = 2.0, 8.0
"""Seconds between two reviews: after a change, and at most, if nothing changes."""


@register("ladder", kind="policy")
@dataclass(frozen=True)
class Ladder:
    """Takes the most exact strategy that fits into memory, and with which agents wait little for the network.

    Args:
        waiting: the share of the time that agents may wait with ``allreduce``. With local steps they may wait up to 4.5
            times as long, because a longer interval learns less.

    Raises:
        UsageError: ``waiting`` is not between 0 and 1.
    """

    waiting: float = 0.1
    kind: ClassVar[str] = "policy"

    def __post_init__(self) -> None:
        if not 0 < self.waiting < 1:
            raise UsageError(f"{self}: waiting is a share of the time, above 0 and below 1; 0.1 is usual")

    def allowed(self, interval: int) -> float:
        """Return the share of the time that agents may wait with ``interval`` local steps; 0 stands for none.

        >>> [round(Ladder().allowed(interval), 2) for interval in (0, 4, 16, 512)]
        [0.1, 0.17, 0.33, 0.33]
        """
        waiting = self.waiting * (1 + (_LONG_FACTOR - 1) * min(1.0, interval / _LONG_INTERVAL))
        return waiting / (waiting + (1 - self.waiting))


def interval_for(step_seconds: float, exchange_seconds: float, current: int | None = None) -> int:
    """Return the interval of ``LOCAL_RUNGS`` that the default ladder takes.

    Args:
        step_seconds: of a step without an exchange.
        exchange_seconds: how long an exchange holds up the agent that arrives last, with the outer step.
        current: the interval in use. A shorter one is taken only with a margin, so that agents do not alternate.

    >>> [interval_for(1.0, seconds) for seconds in (0.1, 0.5, 2.0, 7.0, 1e6)], interval_for(1.0, 7.0, current=32)
    ([2, 4, 8, 16, 512], 32)
    """
    for interval in LOCAL_RUNGS:
        allowed = Ladder().allowed(interval) * (_MARGIN if current is not None and interval < current else 1.0)
        if exchange_seconds <= allowed * (exchange_seconds + interval * step_seconds):
            return interval
    return max(LOCAL_RUNGS)


class Rung(NamedTuple):
    """A strategy, and what it costs for one model.

    Attributes:
        interval: batches between two exchanges; 0 if gradients are exchanged in each step.
        sent: bytes that an agent sends in an exchange.
        memory: bytes that an agent holds for the exchange, without the parameters.
        overlaps: whether agents train on during an exchange.
    """

    strategy: str
    interval: int
    sent: float
    memory: float
    compresses: bool
    is_synchronous: bool
    overlaps: bool = False

    @classmethod
    def of(cls, strategy: str, parameters: tuple[ParameterInfo, ...], buffers: int, agents: int) -> Rung:
        """Count the bytes of a strategy by a forecast for two agents.

        Raises:
            UsageError: the strategy cannot train these parameters.
        """
        parsed: Strategy = parse(strategy, "strategy")
        found = forecast(strategy, Situation(parameters=parameters, buffers=buffers, compute=(1.0, 1.0)))
        interval = local_steps(strategy)
        sent = found.sent * max(1, interval) * 2 * max(1, agents - 1) / max(2, agents)
        memory = found.memory - model_bytes(parameters)
        traits = parsed.codec != Identity(), averages_in_backward(parsed), bool(parsed.landing.behind)
        return cls(strategy, interval, sent, memory, *traits)

    def exchanges_per_step(self, batches: float = 1.0, passes: float = 1.0) -> float:
        """Return how many exchanges it makes in a step. The arguments are those of :class:`Pace`."""
        return batches / self.interval if self.interval else passes


def model_bytes(parameters: Sequence[ParameterInfo]) -> int:
    """Return the bytes of these parameters in float32."""
    return 4 * sum(parameter.numel for parameter in parameters)


def fits_at_start(rung: Rung, rungs: Sequence[Rung], free: float, nbytes: int) -> bool:
    """Whether a rung fits into the memory that is free before the first step, or takes no more than the top rung."""
    return rung.memory <= max(_USABLE_MEMORY * (free - _TRAINING_COPIES * nbytes), _in_order(rungs)[0].memory)


@dataclass(slots=True)
class _State:
    """The names are stored in checkpoints.

    Attributes:
        climbs_from: the ``elapsed`` seconds before which the agents do not climb.
        has_climbed: whether the last review has led to a more exact rung.
        synchronous_from: the ``elapsed`` seconds before which the agents do not return to an exchange in each step.
        checked_work: see :attr:`LadderTuner.checked_work`.
    """

    reviews: int = 0
    elapsed: float = 0.0
    pause: float = _MIN_PAUSE
    climbs_from: float = 0.0
    has_climbed: bool = False
    synchronous_from: float = 0.0
    checked_work: float = 0.0


class LadderTuner:
    """Decides by the policy :class:`Ladder`. It is in the same state on all agents."""

    def __init__(self, policy: Ladder, *, balance: bool = True) -> None:
        self._policy, self._balance, self._state = policy, balance, _State()
        self.is_stuck = False
        """Whether agents wait too long at the last review, and memory or the script allow no better rung."""

    @property
    def checked_work(self) -> float:
        """The seconds of a step without its exchange, if agents compare their waits after each exchange; else 0."""
        return self._state.checked_work

    def choose_first(self, rungs: Sequence[Rung], network: Network, free: Callable[[], float], nbytes: int) -> str:
        """Return the strategy to begin with: the top rung, unless even a few steps with it would wait long.

        Args:
            free: returns the least free memory of any agent.
            nbytes: of the parameters.
        """
        top, *lower = _in_order(rungs)

        def wait(rung: Rung) -> float:
            return (2 * network.delay + rung.sent / network.rate) * rung.exchanges_per_step()

        if network.rate <= 0 or wait(top) <= _FIRST_WAIT:
            return top.strategy
        least = free()
        fitting = [top, *(rung for rung in lower if fits_at_start(rung, rungs, least, nbytes))]
        return min(fitting, key=lambda rung: max(wait(rung), _FIRST_WAIT)).strategy

    def decide(self, metrics: ClusterMetrics, paces: Sequence[Pace], rungs: Sequence[Rung], current: Rung) -> Decision:
        """Choose among ``rungs``. The agents have used ``current`` since the last review."""
        state, measured = self._state, _Exchange.of(metrics, paces, current)
        state.reviews, state.elapsed = state.reviews + 1, state.elapsed + metrics.seconds
        shortest = min(_MIN_STEPS * measured.batches, max((rung.interval for rung in rungs), default=0))
        rungs = [rung for rung in rungs if not 0 < rung.interval < shortest]
        room = _USABLE_MEMORY * min(pace.free for pace in paces)
        fitting = [rung for rung in rungs if rung == current or rung.memory - current.memory <= room] or [current]
        chosen = self._choose(fitting, measured) if measured.seconds else current
        wanted = self._choose(rungs or [current], measured) if measured.seconds else current
        if state.has_climbed and _height(chosen) < _height(current):
            state.climbs_from = state.elapsed + _PATIENCE * metrics.seconds * measured.share(current)
        if current.is_synchronous and not chosen.is_synchronous:
            state.synchronous_from = state.elapsed + _CAUTION * measured.wait(current)
        is_checked = chosen.is_synchronous and measured.work / measured.passes >= _WORK_PER_CHECK * _latency(metrics)
        state.checked_work = measured.work if is_checked else 0.0
        state.has_climbed = _height(chosen) > _height(current)
        state.pause = min(2 * state.pause, _MAX_PAUSE) if chosen == current else _MIN_PAUSE
        waits_too_long = measured.share(current) > self._policy.allowed(current.interval)
        self.is_stuck = chosen == current and waits_too_long and (wanted != chosen or len(rungs) < 2)
        return Decision(
            step=metrics.step,
            review=state.reviews,
            called=metrics.review_batch,
            before=current.strategy,
            strategy=chosen.strategy,
            shares=metrics.shares if self._balance else (),
            why=_reason(metrics, measured, chosen, wanted, has_choice=len(rungs) > 1),
            pause=state.pause,
            step_seconds=measured.work + measured.wait(chosen),
            gain=(1 - measured.share(chosen)) / (1 - measured.share(current)),
            spent=0.0,
            elapsed=state.elapsed,
        )

    def _choose(self, rungs: Sequence[Rung], measured: _Exchange) -> Rung:
        """Return the most exact rung at which agents wait little enough, or else the one at which they wait least."""
        may_climb, height = self._state.elapsed >= self._state.climbs_from, _height(measured.rung)
        for rung in _in_order(rungs):
            allowed = self._policy.allowed(rung.interval) * (1.0 if _height(rung) <= height else _MARGIN * may_climb)
            is_barred = rung.is_synchronous and self._state.elapsed < self._state.synchronous_from
            if measured.share(rung) <= allowed and not is_barred:
                return rung
        return min(_in_order(rungs), key=measured.share)

    def state(self) -> Any:
        """Return the state as plain values."""
        return asdict(self._state)

    def load(self, state: Any) -> None:
        """Load :meth:`state`. What another policy has saved is of no use here."""
        self._state = _State(**state) if isinstance(state, dict) else _State()


@dataclass(frozen=True, slots=True)
class _Exchange:
    """How long an exchange of one rung takes, and what follows for other rungs. All times are seconds.

    Attributes:
        seconds: of an exchange; 0 if none was measured.
        latency, coding: the parts of it that do not depend on the bytes that are sent. Only a codec has the second.
        hidden: further time on the wire, in which agents train on. Other rungs would wait for it.
        work: of a step of the slowest agent, without the exchange.
        batches, passes, outer: as in :class:`Pace`.
    """

    rung: Rung
    seconds: float
    latency: float
    coding: float
    hidden: float
    work: float
    batches: float
    passes: float
    outer: float

    @classmethod
    def of(cls, metrics: ClusterMetrics, paces: Sequence[Pace], rung: Rung) -> _Exchange:
        """The agent that arrives last waits only for the network. No rung shortens the waiting for a slow agent.

        With local steps, ``work`` is measured in steps that have no exchange. So nothing displaces it.
        """
        least = [min(waits) for waits in zip(*(pace.waits for pace in paces), strict=False)]
        batches, passes = max(pace.batches for pace in paces), max(pace.passes for pace in paces)
        per_step, links = rung.exchanges_per_step(batches, passes), metrics.links().values()
        slowest = max(1e-6, *(pace.work for pace in paces))
        undisturbed = max(_FAIR_SHARE * slowest, *(pace.work - pace.displaced for pace in paces))
        work = slowest if rung.interval else undisturbed
        seconds = (median_low(least or [0.0]) + (slowest - work)) / max(1.0, per_step)
        latency = min(seconds, _latency(metrics))
        coding = min(agent.coding / max(1.0, agent.steps * per_step) for agent in metrics.agents)
        on_wire = rung.sent / min((link.rate for link in links), default=math.inf)
        coding = max(0.0, min(_CODING_FACTOR * coding, seconds - latency - on_wire))
        hidden = max(0.0, on_wire - seconds) * rung.overlaps
        outer = max(pace.outer for pace in paces) if rung.interval else 0.0
        return cls(rung, seconds, latency, coding, hidden, work, batches, passes, outer)

    def wait(self, rung: Rung) -> float:
        """Return how long a step waits with this rung, on average."""
        measured = self.seconds - self.latency - self.coding + self.hidden * (rung != self.rung)
        on_wire = measured * rung.sent / max(1.0, self.rung.sent)
        exchange = self.latency + self.coding * rung.compresses + on_wire + (self.outer if rung.interval else 0.0)
        return exchange * rung.exchanges_per_step(self.batches, self.passes)

    def share(self, rung: Rung) -> float:
        """Return the share of the time that agents wait with this rung."""
        return self.wait(rung) / (self.wait(rung) + self.work)


def _latency(metrics: ClusterMetrics) -> float:
    """Return the seconds of an empty exchange."""
    return _REQUEST + 2 * max((link.delay for agent in metrics.agents for link in agent.links), default=0.0)


def _height(rung: Rung) -> tuple[bool, float]:
    """Plain all-reduce is the top rung. Of the others, those that send more bytes for a batch count as more exact."""
    return rung.is_synchronous and not rung.compresses, rung.sent * rung.exchanges_per_step()


def _in_order(rungs: Sequence[Rung]) -> list[Rung]:
    return sorted(rungs, key=_height, reverse=True)


def _reason(metrics: ClusterMetrics, measured: _Exchange, chosen: Rung, wanted: Rung, *, has_choice: bool) -> str:
    """Return the reason as a sentence for the user. ``wanted`` would have been chosen with more memory."""
    current = measured.rung
    reasons = [f"exchanges took {measured.share(current):.0%} of the time"]
    if chosen != current:
        reasons.append(f"expected now: {measured.share(chosen):.0%}")
    if wanted != chosen:
        reasons.append(f"too little memory is free for {wanted.strategy}, which holds {wanted.memory / 1e6:,.0f} MB")
    if chosen == current and not has_choice:
        reasons.append("no other strategy can be used with what was prepared")
    if slow := metrics.describe_bottleneck():
        reasons.append(slow)
    what = f"keeps {current.strategy}" if chosen == current else f"{current.strategy} → {chosen.strategy}"
    return f"step {metrics.step:,}: {what}: {'; '.join(reasons)}"
