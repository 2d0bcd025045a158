"""``stretto compare WORKLOAD --strategies "a; b"``: trains with each strategy over several seeds, and compares them.

The result is a table, an optional HTML page with the loss curves, and for each codec whether it pays off: whether the
time that it saves on the network is longer than the CPU time that it takes.
"""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import click
import msgspec
from rich.console import Console
from rich.table import Table

from stretto.autotune import Auto
from stretto.autotune.auto import parse_strategy_or_auto
from stretto.cli import _options, _output
from stretto.cli._live_table import progress_view
from stretto.cli._networks import link_of
from stretto.cli._spreads import FEWEST_SEEDS, Spread, conclude
from stretto.cli._training_jobs import launch
from stretto.cli._workload_help import encoding_option
from stretto.codecs import Identity
from stretto.core import Strategy, registry
from stretto.errors import StrettoError, UnknownName, UsageError
from stretto.lab import user_namespace
from stretto.lab.trial import LabOptions
from stretto.monitoring.comparison_page import ComparedRun, comparison_page
from stretto.workloads.result import Job, Result

NOT_COUNTED: Final = "-"
_LEGEND: Final = (
    "Medians over the seeds, with their range. kB per step: what each agent sends.\n"
    "times ideal: the time, over that of the same run without any waiting."
)


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """The results of one strategy over all seeds.

    Attributes:
        seconds, samples: until the end of the run, or until it reached ``--target``.
        ideal: the time of the run, divided by what it would be with a network that takes no time.
        cpu_seconds: CPU time of the whole run.
        missed: number of runs that did not reach ``--target``.
        counted: whether bytes and waiting time are known; PyTorch's own strategies do not count them.
        sent: bytes that an agent sends per step, through sockets or shared memory.
        waiting: part of the time that agents wait, from 0 to 1.
        ratio: compression ratio of the codec.
        codec_seconds: CPU time of the codec per step.
        verdict: whether the codec pays off here.
    """

    strategy: str
    accuracy: Spread
    seconds: Spread
    samples: Spread
    ideal: float
    cpu_seconds: float
    missed: int
    counted: bool
    samples_per_second: Spread
    sent: Spread
    waiting: Spread
    ratio: float
    codec_seconds: Spread
    verdict: str


def canonical_text(strategy: str) -> str:
    """Returns the canonical text of a strategy: ``diloco(64)`` becomes ``diloco``."""
    try:
        return str(parse_strategy_or_auto(strategy))
    except UsageError:  # one of PyTorch's own strategies
        return strategy


def without_codec(strategy: str) -> str:
    """Returns the same strategy without its codec, or an empty text if it cannot do without one."""
    try:
        parsed = parse_strategy_or_auto(strategy)
    except UsageError:  # one of PyTorch's own strategies
        return ""
    if isinstance(parsed, Auto):
        return ""
    name, _, arguments = str(parsed).removesuffix(")").partition("(")
    kept = [argument for argument in registry.split(arguments) if not argument.startswith("codec=")]
    plain: Strategy = registry.parse(f"{name}({', '.join(kept)})" if kept else name, "strategy")
    return str(plain) if plain.codec == Identity() else ""


def make_row(strategy: str, results: Sequence[Result], uncompressed: Sequence[Result] = ()) -> Row:
    """Summarizes the runs of a strategy. ``uncompressed``: runs of the same strategy without its codec, if any."""
    ratio = sum(sum(r.dense) for r in results) / max(1, sum(sum(r.coded) for r in results))
    return Row(
        strategy=strategy,
        accuracy=Spread.of([r.accuracy for r in results]),
        seconds=Spread.of([r.seconds for r in results]),
        samples=Spread.of([r.samples for r in results]),
        ideal=statistics.median(r.seconds / max(statistics.fmean(r.computing), 1e-9) for r in results),
        cpu_seconds=statistics.median(sum(r.cpu_seconds) for r in results),
        missed=sum(r.reached is False for r in results),
        counted=any(sum(r.waiting) + sum(r.bytes_sent) > 0 for r in results),
        samples_per_second=Spread.of([r.speed for r in results]),
        sent=Spread.of(_sent_per_step(results)),
        waiting=Spread.of([statistics.fmean(r.waiting) / r.seconds for r in results]),
        ratio=ratio or 1.0,
        codec_seconds=Spread.of(_codec_seconds_per_step(results)),
        verdict=codec_verdict(results, ratio, uncompressed) if ratio else "",
    )


def codec_verdict(results: Sequence[Result], ratio: float, uncompressed: Sequence[Result] = ()) -> str:
    """Says whether a codec pays off on the network that the agents measured.

    The codec pays off if the bytes that it saves would take longer to send than the codec takes to compute. The bytes
    without the codec are those of the ``uncompressed`` runs; without such runs they follow from the compression
    ``ratio``. That is an estimate, unless the step times of such runs confirm it over enough seeds.
    """
    cost, rate = statistics.median(_codec_seconds_per_step(results)), statistics.median(r.rate for r in results)
    sent = statistics.median(_sent_per_step(results))
    before = statistics.median(_sent_per_step(uncompressed)) if uncompressed else ratio * sent
    saved = (before - sent) / rate
    saves = f"saves {_duration(saved)}" if saved > 0 else "saves nothing"
    estimate = f"the codec takes {_duration(cost)} per step and {saves} at {_rate(rate)}"
    pays = saved > cost
    expected = f"{estimate}: it should {'' if pays else 'not '}pay off"
    if not uncompressed:
        return f"{expected} (not measured against the same strategy without the codec)"
    step, plain_step = _seconds_per_step(results), _seconds_per_step(uncompressed)
    measured = f"measured: {_duration(step)} per step, {_duration(plain_step)} without the codec"
    if min(len(results), len(uncompressed)) < FEWEST_SEEDS:
        return f"{expected}, but fewer than {FEWEST_SEEDS} seeds cannot confirm this ({measured})"
    if _is_within_spread(results, uncompressed):
        return f"{expected}, but the step times are within the spread of the seeds ({measured})"
    if (step < plain_step) != pays:
        return f"{expected}, but the step times contradict this ({measured})"
    return f"{estimate}: {'it pays off' if pays else 'slower than no compression'} ({measured})"


def _is_within_spread(results: Sequence[Result], others: Sequence[Result]) -> bool:
    """Returns whether the step times of two strategies overlap over several seeds."""
    ours, theirs = (Spread.of([r.seconds / r.allreduce_steps for r in runs]) for runs in (results, others))
    return ours.overlaps(theirs)


def _sent_per_step(results: Sequence[Result]) -> list[float]:
    """Returns, for each run, the bytes that an agent sends per step."""
    return [statistics.fmean(r.sent_training) / r.allreduce_steps for r in results]


def _codec_seconds_per_step(results: Sequence[Result]) -> list[float]:
    """Returns, for each run, the CPU time that an agent's codec takes per step."""
    return [statistics.fmean(r.codec_seconds) / r.allreduce_steps for r in results]


def _seconds_per_step(results: Sequence[Result]) -> float:
    return statistics.median(r.seconds / r.allreduce_steps for r in results)


def _duration(seconds: float) -> str:
    return f"{1e3 * seconds:.2g} ms" if seconds < 0.0995 else f"{seconds:.2f} s"


def _rate(rate: float) -> str:
    mbit = 8 * rate / 1e6
    return f"{mbit:,.0f} Mbit/s" if mbit < 1000 else f"{mbit / 1000:,.1f} Gbit/s"


def progress_table(rows: Sequence[Row]) -> Table:
    """Returns a table of the accuracy and the time: medians, and the range over several runs in brackets."""
    table = _table("accuracy, %", "seconds", "samples", "samples/s")
    for r in rows:
        numbers = f"{r.samples.median:,.0f}", f"{r.samples_per_second.median:,.0f}"
        table.add_row(r.strategy, r.accuracy.describe(100), r.seconds.describe(), *numbers)
    return table


def cost_table(rows: Sequence[Row]) -> Table:
    """Returns a table of the costs: bytes, CPU time, and how the time compares with that on an ideal network."""
    table = _table("kB\nper step", "codec's\nratio", "codec, ms\nper step", "CPU, s", "computing,\n%", "times\nideal")
    for r in rows:
        network = f"{100 * (1 - r.waiting.median):.0f}", f"{r.ideal:.2f}"
        table.add_row(
            r.strategy,
            f"{r.sent.median / 1e3:,.1f}" if r.counted else NOT_COUNTED,
            f"{r.ratio:.1f}" if r.verdict else NOT_COUNTED,
            f"{1e3 * r.codec_seconds.median:.2f}",
            f"{r.cpu_seconds:.0f}",
            *(network if r.counted else (NOT_COUNTED, NOT_COUNTED)),
        )
    return table


def _table(*names: str) -> Table:
    table = Table(box=None, pad_edge=False)
    table.add_column("strategy", overflow="fold", min_width=16)
    for name in names:
        table.add_column(name, justify="right")
    return table


def conclusions(rows: Sequence[Row], seeds: int, job: Job) -> list[str]:
    """Says which strategies differ by more than their seeds do. A limit of the job is no result, and is left out.

    Args:
        seeds: the fewest runs that a strategy has.
    """
    if len(rows) < 2:
        return []
    if seeds < FEWEST_SEEDS:
        return [f"No strategy is called better: fewer than {FEWEST_SEEDS} seeds do not show how much its runs vary."]
    accuracies = {row.strategy: row.accuracy for row in rows}
    times = {row.strategy: row.seconds for row in rows if not row.missed}
    found = []
    if job.target is None:
        found.append(conclude("Accuracy", "more accurate", accuracies, is_higher_better=True))
    if len(times) > 1 and (job.seconds is None or job.target is not None):
        found.append(conclude("Time", "faster", times, is_higher_better=False))
    return found


def _about_target(rows: Sequence[Row], job: Job) -> list[str]:
    """Names the target, if there is one, and the strategies that reached and missed it."""
    if job.target is None or not rows:
        return []
    sentences = [f"Target: an accuracy of {_output.percent(job.target)}."]
    if reached := [row.strategy for row in rows if not row.missed]:
        sentences.append(f"Each run of {' and '.join(reached)} reached it.")
    if missed := [f"{row.missed} run{'s' * (row.missed > 1)} of {row.strategy}" for row in rows if row.missed]:
        advice = "give more --epochs or --seconds, or a lower --target"
        sentences.append(f"{' and '.join(missed)} missed it. Such a strategy's time is not compared; {advice}.")
    return [" ".join(sentences)]


PEERS = ("ddp", "ddp(fp16)", "ddp(powersgd)", "ddp(stretto)", "ddp(stretto, int8)")


@click.command()
@_options.workload
@click.option(
    "--strategies",
    default="allreduce",
    show_default=True,
    help="Strategies to compare, separated by commas or semicolons.",
)
@click.option(
    "--against",
    default="",
    help=f"DistributedDataParallel variants to compare with, in the same loop: {', '.join(PEERS)}.",
)
@click.option("--seeds", default=3, show_default=True, help="Number of runs of each strategy, with seeds from --seed.")
@click.option(
    "--network",
    metavar="LINK",
    help="Emulate a network of this rate, delay and loss between the agents, for example 100mbit,5ms.",
)
@click.option(
    "--out", type=click.Path(dir_okay=False, path_type=Path), help="Write an HTML page with the table and all curves."
)
@_options.model
@_options.agents
@_options.link
@_options.epochs
@_options.seconds
@_options.target
@_options.batch_size
@_options.seed
@_options.data
@encoding_option
@_options.json
def compare(
    workload: str,
    strategies: str,
    against: str,
    seeds: int,
    network: str | None,
    out: Path | None,
    agents: int,
    seed: int,
    json: str | None,
    **job_options: Any,
) -> None:
    """Train WORKLOAD with several strategies and compare accuracy, time and traffic.

    All strategies train with the first seed, then all with the next one. With --target each run ends when it reaches
    that accuracy, and the table shows how long it took. If a strategy fails, the others still run.
    """
    _output.check_json(json)
    texts, peers = registry.split(strategies), registry.split(against)
    if not texts or seeds < 1:
        raise UsageError('nothing to compare; give --strategies "allreduce; local_sgd(16)" and --seeds 1 or more')
    for peer in peers:
        if peer not in PEERS:
            raise UnknownName("peer", peer, PEERS)
    lab = None
    if network is not None:
        if job_options["link"] not in ("auto", "tcp"):
            raise UsageError(f"--link {job_options['link']} does not work between hosts; leave it out with --network")
        user_namespace.enter()
        lab = msgspec.structs.replace(LabOptions(hosts=agents), **link_of(network))
        job_options["link"] = "tcp"
    jobs = []
    for i in range(seeds):
        jobs += [_options.build_job(workload, agents, strategy=text, seed=seed + i, **job_options) for text in texts]
        jobs += [msgspec.structs.replace(jobs[-1], strategy=peer) for peer in peers]
    comparison = _Comparison(_output.console(json), agents, lab)
    for number, job in enumerate(jobs, 1):
        comparison.train(job, f"{number} of {len(jobs)}")
    findings = _about_target(comparison.rows, jobs[0]) + conclusions(comparison.rows, comparison.fewest_runs, jobs[0])
    comparison.print(findings)
    title = f"{workload}: {agents} agents, {seeds} seed{'s' * (seeds > 1)}" + (f", {network}" if network else "")
    if out is not None:
        out.write_text(comparison_page(title, comparison.page_rows(), findings), encoding="utf-8")
        comparison.console.print(f"written: {out}")
    found = {
        "workload": workload,
        "agents": agents,
        "network": network,
        "rows": comparison.rows,
        "runs": comparison.results,
        "failed": comparison.failed,
    }
    _output.write_json(json, found)
    if comparison.failed:
        first = next(iter(comparison.failed.values()))
        raise StrettoError(f"{len(comparison.failed)} of {len(jobs)} runs failed: {first}")


class _Comparison:
    """Runs the jobs of several strategies and collects the results and the failures."""

    def __init__(self, console: Console, agents: int, lab: LabOptions | None) -> None:
        self.console, self._agents, self._lab = console, agents, lab
        self.results: list[Result] = []
        self.failed: dict[str, str] = {}
        self._strategies: list[str] = []

    def train(self, job: Job, title: str) -> None:
        """Runs one job. A failure is recorded and printed, not raised."""
        self._strategies += [job.strategy] if job.strategy not in self._strategies else []
        program = "stretto.experiments.benchmarks.ddp" if job.strategy in PEERS else "stretto.workloads.job"
        say = _output.printer(self.console)
        job = msgspec.structs.replace(job, has_curve=True)
        with progress_view(self.console, f"{title}: {job.strategy}, seed {job.seed}", self._agents) as view:
            try:
                self.results.append(launch(job, self._agents, view.show, say, program=program, lab=self._lab))
            except StrettoError as e:
                self.failed[f"{job.strategy}, seed {job.seed}"] = str(e)
                say(f"stretto: {job.strategy}, seed {job.seed}, failed: {e}; continuing with the other runs")

    @property
    def rows(self) -> list[Row]:
        """The rows of all strategies that have results."""
        runs = {name: [r for r in self.results if r.strategy == name] for name in self._strategies}
        by_text = {canonical_text(name): results for name, results in runs.items()}
        return [
            make_row(name, results, by_text.get(without_codec(name), ())) for name, results in runs.items() if results
        ]

    @property
    def fewest_runs(self) -> int:
        return min(Counter(result.strategy for result in self.results).values(), default=0)

    def print(self, findings: Sequence[str]) -> None:
        """Prints the tables, what follows from them, the verdicts on codecs, and the failures."""
        rows = self.rows
        if rows:
            self.console.print(progress_table(rows))
            self.console.print(cost_table(rows))
            self.console.print(_LEGEND, *findings, sep="\n")
        for row in rows:
            if row.verdict:
                self.console.print(f"{row.strategy}: {row.verdict}")
        for run, error in self.failed.items():
            self.console.print(f"{run}: failed: {error}")

    def page_rows(self) -> list[ComparedRun]:
        """Returns the rows of the HTML page."""
        found = [
            ComparedRun(
                strategy=row.strategy,
                accuracy=row.accuracy.describe(100),
                seconds=row.seconds.describe(),
                samples=row.samples.describe(digits=0),
                sent=row.sent.describe(1e-3) if row.counted else NOT_COUNTED,
                ideal=f"{row.ideal:.2f}" if row.counted else NOT_COUNTED,
                missed=row.missed,
                curves=[result.curve for result in self.results if result.strategy == row.strategy],
            )
            for row in self.rows
        ]
        return found + [ComparedRun(strategy=run, failed=error) for run, error in self.failed.items()]
