"""Compares ``strategy="auto"`` with fixed strategies, such as the rungs of its ladder, in the simulator.

    python -m benchmarks.auto.ladder

The decisions are made by the real code of the ladder. The seconds of a step come from the forecasts, and the samples
that a strategy needs come from trainings of a small GPT. These take five minutes, and are kept in ladder.jsonl.
"""

from __future__ import annotations

import math
import os
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Final

from benchmarks import pages
from benchmarks.local_steps.replicas import TASKS
from benchmarks.local_steps.worth import Trainings
from stretto.autotune import Ladder
from stretto.autotune.forecast import Costs, Situation, forecast
from stretto.autotune.ladder import RUNGS, LadderTuner, Rung, model_bytes
from stretto.autotune.pace import PaceMeter, is_long_wait
from stretto.autotune.review_cost import review_seconds
from stretto.core import Network, ParameterInfo
from stretto.experiments.benchmarks.tables import Section
from stretto.monitoring.metrics import AgentMetrics, ClusterMetrics, LinkMetrics
from stretto.transport.simulated import SimNetwork

AGENTS, STEP, TARGET = 4, 0.25, 960
"""Agents, the seconds of a step without an exchange, and the steps that ``allreduce`` needs."""
PARAMETERS: Final = tuple(ParameterInfo(f"layer{i}", (500, 500)) for i in range(4))
NETWORKS: Final = {
    "10 Gbit/s": SimNetwork(delay=5e-5, rate=1.25e9),
    "1 Gbit/s": SimNetwork(delay=2e-4, rate=125e6),
    "100 Mbit/s": SimNetwork(delay=5e-3, rate=12.5e6),
    "20 Mbit/s": SimNetwork(delay=2e-2, rate=2.5e6),
    "5 Mbit/s": SimNetwork(delay=4e-2, rate=6.25e5),
    "1 Mbit/s": SimNetwork(delay=4e-2, rate=1.25e5),
}
MIXES: Final = (
    ("10 Gbit/s", "20 Mbit/s"),
    ("5 Mbit/s", "10 Gbit/s"),
    ("1 Gbit/s", "100 Mbit/s", "5 Mbit/s"),
    ("10 Gbit/s", "1 Mbit/s"),
)
OTHER: Final = "diloco(48, codec=int4)"
"""A fixed strategy that is no rung."""
PHASE: Final = 90.0
"""Seconds after which a changing network becomes the next one of its mix."""
_COSTS: Final = Costs(byte=1e-9)
"""With the default cost of a byte, which is that of emulated hosts, no link could carry much more than 1 Gbit/s."""
_CHECK: Final = 1e-3
"""Seconds in which agents compare their waits after a step, without the delay of the network."""
_NOISE: Final = 0.1
"""Standard deviation of the logarithm of each wait."""
ABOUT: Final = f"""\
**All times on this page are from the simulator.** {AGENTS} agents train a model of a million parameters, with steps of
{STEP} s, until they have the loss that `allreduce` has after {TARGET} steps. The real code of the ladder decides. Its
reviews and switches take time. The waits are those of the forecasts, with {_NOISE:.0%} noise.
A byte that is sent takes 1 ns of a core.

The steps that a strategy needs are computed from the loss of a GPT of 60,000 parameters after {TARGET} steps, with one
seed, and from how fast the loss of `allreduce` falls between {TARGET // 2} and {TARGET} steps. A step is assumed to be
worth the same at any time of the training, and never more than one of `allreduce`. Only the rungs in the tables take
part. All agents measure the same, and know the rates of the links. No fixed strategy here overlaps its exchange.
The ladder's limit for local steps was chosen from these same trainings, so the tables do not test that choice."""


def measure_worth(trainings: Trainings, steps: int) -> dict[str, float]:
    """Returns, for each rung that exchanges several times in ``steps`` steps, its step in steps of ``allreduce``."""
    task = replace(TASKS[0], steps=steps)
    exact = trainings.loss(task, "allreduce", AGENTS)
    power = math.log2(trainings.loss(replace(task, steps=steps // 2), "allreduce", AGENTS) / exact)
    lower = [text for text in (*RUNGS[1:], OTHER) if rung_of(text).interval <= steps // 4]
    losses = {RUNGS[0]: exact} | {text: trainings.loss(task, text, AGENTS) for text in lower}
    return {text: min(1.0, (exact / loss) ** (1 / power)) for text, loss in losses.items() if not math.isnan(loss)}


@cache
def rung_of(strategy: str) -> Rung:
    return Rung.of(strategy, PARAMETERS, 0, AGENTS)


@cache
def _situation(network: str) -> Situation:
    return Situation(parameters=PARAMETERS, compute=(STEP,) * AGENTS, network=NETWORKS[network], costs=_COSTS)


@cache
def exchange_seconds(strategy: str, network: str) -> float:
    """Returns how long agents wait for an exchange."""
    return (forecast(strategy, _situation(network)).seconds - STEP) * max(1, rung_of(strategy).interval)


@dataclass(frozen=True)
class Outcome:
    """The seconds to the target, and the strategies in the order of their use."""

    seconds: float
    used: tuple[str, ...]


def simulate(mix: Sequence[str], worth: Mapping[str, float], fixed: str = "", policy: Ladder = Ladder()) -> Outcome:  # noqa: B008
    """Trains with a ``fixed`` strategy, or else with the rungs in ``worth``."""
    tuner, rungs, draw = LadderTuner(policy), [rung_of(text) for text in worth if text in RUNGS], random.Random(0)
    first = Network(NETWORKS[mix[0]].delay, NETWORKS[mix[0]].rate)
    used = [fixed or tuner.choose_first(rungs, first, lambda: math.inf, model_bytes(PARAMETERS))]
    meter = PaceMeter(policy.waiting, 1.0, 0.0)
    now = waited = progress = reviewed = 0.0
    step = reviewed_step = 0
    while progress < TARGET:
        rung, step, now = rung_of(used[-1]), step + 1, now + STEP
        network, progress = mix[int(now / PHASE) % len(mix)], progress + worth[rung.strategy]
        if rung.interval:
            meter.on_step(now, waited, step)
        if step % max(1, rung.interval) and progress < TARGET:
            continue
        is_due = meter.is_review_due and not fixed  # (the request travels with the exchange)
        wait = exchange_seconds(rung.strategy, network) * draw.lognormvariate(0, _NOISE)
        now, waited = now + wait, waited + wait
        if not rung.interval:
            meter.on_step(now, waited, step)
        pace = meter.pace(waited, math.inf)
        if tuner.checked_work:
            now += _CHECK + 2 * NETWORKS[network].delay
            if is_long_wait(wait, tuner.checked_work):
                is_due, pace = True, pace._replace(work=tuner.checked_work, waits=(wait,))
        if is_due and progress < TARGET:
            metrics = _metrics(rung.strategy, network, step, step - reviewed_step, now - reviewed)
            decision = tuner.decide(metrics, [pace] * AGENTS, rungs, rung)
            review = review_seconds(rung.strategy, _situation(network))
            averages_moments = rung.interval and not rung_of(decision.strategy).interval
            now += review + (2 * exchange_seconds(RUNGS[0], network) if averages_moments else 0.0)
            meter = PaceMeter(policy.allowed(rung_of(decision.strategy).interval), decision.pause, review)
            reviewed, reviewed_step = now, step
            used.append(decision.strategy)
    return Outcome(now, (used[0], *(after for before, after in pairwise(used) if after != before)))


def _metrics(strategy: str, network: str, step: int, steps: int, seconds: float) -> ClusterMetrics:
    link = LinkMetrics(NETWORKS[network].delay, NETWORKS[network].rate)
    exchanges = steps * rung_of(strategy).exchanges_per_step() * rung_of(strategy).compresses
    coding = exchanges * 2 * _COSTS.codec * model_bytes(PARAMETERS)  # (each byte is encoded, and decoded twice)
    row = AgentMetrics(steps=steps, seconds=seconds, computing=steps * STEP, coding=coding, links=(link,) * AGENTS)
    return ClusterMetrics(step, step, strategy, (row,) * AGENTS)


def _short(strategy: str) -> str:
    return strategy.replace("outer=isotropic, codec=int4", "…").replace("(…", "(64, …")


def compare(title: str, mixes: Sequence[Sequence[str]], worth: Mapping[str, float]) -> Section:
    cells, rows = [], []
    for mix in mixes:
        auto = simulate(mix, worth)
        rows.append([auto.seconds, *(simulate(mix, worth, strategy).seconds for strategy in worth)])
        ratio, used = auto.seconds / min(rows[-1][1:]), " → ".join(f"`{_short(text)}`" for text in auto.used)
        cells.append((", ".join(mix), *(f"{x:,.0f}" for x in rows[-1]), f"{ratio:.2f}", used))
    means = [fmean(column) for column in zip(*rows, strict=True)]
    cells.append(("mean", *(f"{x:,.0f}" for x in means), f"{means[0] / min(means[1:]):.2f}", ""))
    headers = ("network", "`auto`", *(f"`{_short(text)}`" for text in worth), "`auto` / best", "`auto` used")
    return Section(title=title, headers=headers, cells=tuple(cells))


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--data", type=Path, default=os.environ.get("STRETTO_DATA"))
    parser.add_argument("--page", action="store_true", help="train nothing: leave out strategies without a result")
    options = pages.parse(parser)
    trainings = Trainings(options.folder / "ladder.jsonl", options.data, trains=not options.page)
    worth = measure_worth(trainings, 64 if options.quick else TARGET)
    needed = tuple((f"`{strategy}`", f"{1 / one:.2f}") for strategy, one in worth.items())
    sections = [
        compare("Seconds on constant networks", [(name,) for name in NETWORKS], worth),
        compare(f"Seconds on networks that change every {PHASE:.0f} s", MIXES, worth),
        Section(title="Steps to the same loss", headers=("strategy", "relative to `allreduce`"), cells=needed),
    ]
    pages.write(options.folder, "ladder", "The ladder beside fixed strategies", ABOUT, sections)


if __name__ == "__main__":
    pages.run(main)
