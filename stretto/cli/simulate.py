"""``stretto simulate``: tests strategies in thousands of simulated runs in which agents die and the network fails."""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

import click
import msgspec
from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

from stretto.cli import _options, _output
from stretto.core import registry
from stretto.errors import StrettoError, UnknownName, UsageError
from stretto.experiments.benchmarks.tables import markdown_table
from stretto.simulation import (
    MIXES,
    Failure,
    SimulationOptions,
    Tally,
    all_strategies,
    compressed_strategies,
    merge_tallies,
    run_many,
    trace_run,
)
from stretto.simulation.search import JOINED, SHARED_STEPS, Subject


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The result of all runs.

    Attributes:
        per_minute: runs per minute, of all processes together.
        rows: one for each strategy.
    """

    command: str
    faults: str
    runs: int
    seconds: float
    per_minute: float
    rows: tuple[Tally, ...]

    @property
    def failures(self) -> list[Failure]:
        return [failure for row in self.rows for failure in row.breaks]


@click.command()
@click.option("--faults", default="storm", show_default=True, help=f"Kinds of faults to inject: {', '.join(MIXES)}.")
@click.option(
    "--seeds", default=100, show_default=True, help="Number of runs of each strategy, with seeds from --seed."
)
@click.option(
    "--strategy",
    help="Strategies to test, separated by semicolons. [default: all, and all-reduce with each topology]",
)
@click.option("--codecs", is_flag=True, help="Test all codecs instead of all strategies.")
@click.option(
    "--joined", is_flag=True, help="Test the machines of stretto join, at least two. Their scripts fail, too."
)
@click.option("--shared-steps", is_flag=True, help="With --joined: the machines share each step, and change speed.")
@click.option("--agents", default="1..5", show_default=True, help="Range of the number of agents.")
@click.option("--servers", default=0, show_default=True, help="Number of parameter servers. They can fail, too.")
@click.option("--seed", default=0, show_default=True, help="First seed.")
@click.option("--trace", "traced", is_flag=True, help="Run only the seed --seed, and print every event.")
@click.option("--jobs", type=int, help="Number of processes. [default: one per core]")
@click.option("--page", metavar="PATH", help="Write the result to this file as Markdown.")
@_options.json
def simulate(
    faults: str,
    seeds: int,
    strategy: str | None,
    codecs: bool,
    joined: bool,
    shared_steps: bool,
    agents: str,
    servers: int,
    seed: int,
    traced: bool,
    jobs: int | None,
    page: str | None,
    json: str | None,
) -> None:
    """Test strategies in simulated runs while agents are killed, stopped and cut off from the network.

    Each agent runs a small training script with Stretto's real code. The network and the clock are simulated. If a run
    violates a guarantee, the command looks for the fewest faults that still cause it.
    """
    import stretto.strategies  # noqa: F401, PLC0415  registers the strategies

    _output.check_json(json)
    _output.check_json(page)
    options = _simulation_options(faults, agents, servers)
    if joined and (strategy is not None or codecs or servers or options.most < 2):
        raise UsageError("--joined needs two or more --agents, and takes no --strategy, --codecs or --servers")
    if shared_steps and not joined:
        raise UsageError("--shared-steps tests the machines of stretto join; add --joined")
    machines: Subject = SHARED_STEPS if shared_steps else JOINED
    flags = "--joined --shared-steps" if shared_steps else "--joined"
    chosen: Sequence[Subject] = [machines] if joined else _choose_strategies(strategy, codecs=codecs)
    console = _output.console(json)
    if traced:
        if len(chosen) > 1:
            raise UsageError("--trace shows one run; give one --strategy, for example 'allreduce(topology=ring)'")
        _print_trace(console, seed, chosen[0], options)
        return
    if seeds < 1 or (jobs is not None and jobs < 1):
        raise UsageError("give --seeds and --jobs 1 or more")
    command = f"stretto simulate --faults {faults} --seeds {seeds} --agents {agents} --seed {seed}"
    command += f" --servers {servers}" if servers else ""
    command += f" --strategy '{strategy}'" if strategy else " --codecs" if codecs else f" {flags}" if joined else ""
    started, runs = time.monotonic(), seeds * len(chosen)
    tallies = []
    with Live(console=console, transient=True) as live:
        work = run_many(chosen, range(seed, seed + seeds), options, jobs or len(os.sched_getaffinity(0)))
        for tally in work:
            tallies.append(tally)
            live.update(_progress(tallies, runs, time.monotonic() - started))
    seconds = time.monotonic() - started
    result = Result(
        command=command,
        faults=faults,
        runs=runs,
        seconds=round(seconds, 2),
        per_minute=round(60 * runs / seconds),
        rows=tuple(merge_tallies(tallies)),
    )
    show(console, result)
    _output.write_json(json, result)
    if page is not None:
        Path(page).write_text(_page(result, _ABOUT_JOINED if joined else ABOUT), encoding="utf-8")
    if result.failures:
        first = result.failures[0]
        subject = flags if joined else f"--strategy '{first.strategy}'"
        raise StrettoError(
            f"{len(result.failures)} of {runs} runs violated a guarantee; look at one with: stretto simulate --faults "
            f"{faults} --agents {agents}{f' --servers {servers}' if servers else ''} {subject} "
            f"--seed {first.seed} --trace"
        )


def _choose_strategies(strategy: str | None, *, codecs: bool) -> Sequence[Subject]:
    if strategy is None:
        return compressed_strategies() if codecs else all_strategies()
    if codecs:
        raise UsageError("--codecs tests all codecs; give either --codecs or --strategy")
    return [registry.parse(one, "strategy") for one in registry.split(strategy)]


def _simulation_options(faults: str, agents: str, servers: int) -> SimulationOptions:
    if faults not in MIXES:
        raise UnknownName("choice of --faults", faults, MIXES)
    least, _, most = agents.partition("..")
    try:
        options = SimulationOptions(faults, int(least), int(most or least), servers)
    except ValueError:
        raise UsageError(f"--agents {agents}: give a number, or a range such as 3..5") from None
    if not 1 <= options.fewest <= options.most:
        raise UsageError(f"--agents {agents}: give at least 1, and the smaller number first")
    if servers < 0:
        raise UsageError(f"--servers {servers}: give 0 or more")
    return options


def _print_trace(console: Console, seed: int, strategy: Subject, options: SimulationOptions) -> None:
    """Runs one seed and prints every event."""
    say = _output.printer(console)
    say(f"seed {seed}, {strategy}")
    error = trace_run(seed, strategy, options, say)
    if error is not None:
        raise StrettoError(f"{type(error).__name__}: {error}")
    say("the run violated no guarantee")


def _progress(tallies: list[Tally], runs: int, seconds: float) -> Text:
    done, failed = sum(t.runs for t in tallies), sum(len(t.breaks) for t in tallies)
    return Text(f"{done:,} of {runs:,} runs, {60 * done / seconds:,.0f} per minute; {failed} violated a guarantee")


def show(console: Console, result: Result) -> None:
    """Prints the result as a table, and the first violations with the faults that cause them."""
    table = Table(box=None, pad_edge=False)
    for name in HEADERS:
        table.add_column(name, justify="left" if name == HEADERS[0] else "right")
    for row in rows(result):
        table.add_row(*row)
    if not console.is_terminal:
        console.width = FILE_WIDTH
    console.print(table)
    for line in _explain_impossible(result):
        console.print(line)
    for failure in result.failures[:10]:
        console.print(f"seed {failure.seed}, {failure.agents} agents, {failure.strategy}: {failure.why}")
        for fault in failure.faults:
            console.print(f"  {fault}")
    console.print(f"{result.runs:,} runs in {result.seconds:,.0f} s: {result.per_minute:,.0f} per minute")


ABOUT = """\
Each run trains with up to five agents and their coordinator. Each agent is a small training script that runs the real
step, session and membership; the network and the clock are simulated. Agents and the coordinator are killed (some while
they send their n-th message), restarted, cut off from the network, stopped, and wrongly reported as lost. Each run
checks these guarantees:

* There is one sequence of membership views, and a majority voted for each.
* All members of a view that applied a step applied the same bits.
* No agent passes on its state before it has received the state of the others.
* Every sample is trained exactly once in each epoch.
* The final weights are within 1e-12 of those of a single process that trains the same samples. This is checked where
  no codec loses information and the weights follow from who trained what between two full synchronizations
  (`allreduce`, `local_sgd`, `diloco`, …).
* Pushes to parameter servers are linearizable for each partition. An acknowledged push is in the final history exactly
  once. What an agent reads is in the history, and never older than what it read before. (A step of all agents that is
  undone after a death has not been read completely by any agent.) No agent is ahead of the others by more than the
  staleness bound. All replicas of a partition have the same bits, and the final weights follow from the values that
  each push was computed with.
* Training ends soon after the last fault, if an agent that has the model is alive.

*impossible*: the training could not end. No agent that had the model was alive, all replicas of a partition were lost,
too few agents were left for a majority, or all had left. *one step ahead*: agents that left during a membership change
and have one step more than the others."""
_ABOUT_JOINED = "`docs/details/joined-simulation.md` says what these runs check, and why some cannot end."
FILE_WIDTH = 200
"""Columns of the table where the output is no terminal."""
HEADERS = ("strategy", "runs", "faults", "steps", "ended", "impossible", "one step ahead", "violations")


def rows(result: Result) -> Iterator[tuple[str, ...]]:
    """Yields the rows of the table; :data:`ABOUT` explains the columns."""
    for t in result.rows:
        ended, faults = t.outcomes.get("ended", 0), sum(t.faults.values())
        impossible = sum(t.outcomes.values()) - ended
        numbers = (t.runs, faults, t.steps, ended, impossible, t.torn, len(t.breaks))
        yield (t.strategy, *(f"{n:,}" for n in numbers))


def _explain_impossible(result: Result) -> list[str]:
    outcomes = sum((Counter(row.outcomes) for row in result.rows), Counter[str]())
    reasons = [f"{reason} {count:,}" for reason, count in outcomes.most_common() if reason != "ended"]
    return [f"impossible: {', '.join(reasons)}"] if reasons else []


def _page(result: Result, about: str) -> str:
    lines = [
        "# Simulated runs with faults",
        "",
        f"Written by `{result.command} --page PATH`: {result.runs:,} runs in {result.seconds:,.0f} s "
        f"({result.per_minute:,} per minute on {len(os.sched_getaffinity(0))} cores).",
        "",
        about,
        "",
        *markdown_table(HEADERS, rows(result)),
        *(f"\n{line}" for line in _explain_impossible(result)),
    ]
    return "\n".join(lines) + "\n"
