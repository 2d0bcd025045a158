"""``stretto train WORKLOAD``: trains an example workload with several agents on this machine."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

import click
import msgspec
from rich.console import Console
from rich.table import Table

from stretto.cli import _event_logs, _options, _output, _policies, _strategy_costs, _tracking
from stretto.cli._live_table import progress_view
from stretto.cli._training_jobs import launch
from stretto.cli._workload_help import TrainCommand, encoding_option, use_option
from stretto.errors import StrettoError, UsageError
from stretto.launch.local import DEFAULT_OPTIONS, LaunchOptions
from stretto.workloads.result import Job, Result
from stretto.workloads.worlds import WORLDS


@click.command(cls=TrainCommand)
@_options.workload
@_options.model
@_options.agents
@_options.servers
@_options.strategy
@click.option(
    "--replay",
    metavar="RUN",
    help="Repeat the decisions that auto made in an earlier run. RUN is its event log or part of its name.",
)
@_options.link
@_options.epochs
@_options.seconds
@_options.target
@_options.batch_size
@_options.seed
@click.option("--render", metavar="FILE", help="Save an animation (GIF) of the trained cartpole or spread policy.")
@_options.data
@encoding_option
@use_option
@_options.launch_options
@_options.json
def train(
    workload: str,
    agents: int,
    servers: int,
    replay: str | None,
    render: str | None,
    json: str | None,
    restarts: int | None,
    min_agents: int | None,
    checkpoint: str | None,
    checkpoint_every: float | None,
    track: str | None,
    **job_options: Any,
) -> None:
    """Train WORKLOAD with several agents on this machine.

    \b
    WORKLOAD       what it learns                               your own data: --data PATH
    digits         images of 8 x 8 pixels; a few seconds        -
    mnist          images of 28 x 28 pixels                     a directory with IDX files
    fashion-mnist  the same, of clothes                         a directory with IDX files
    images         the class of an image                        a directory with a subdirectory per class
    text           the class of a text                          a table: text, label; or a subdirectory per class
    ner            names of persons, places, ... in sentences   CoNLL: a word and its tag in each line
    wnut17         the same, of short texts from the web        the same
    shakespeare    the next character of a text                 a text file
    recommender    the ratings that users give to items         a table: user, item, rating
    forecast       the next day of an hourly time series        a table: time, ..., value
    cartpole       to balance a pole (RL)                       -
    spread         to cover landmarks with three actors (RL);   -
                   a short run only learns to approach them

    \b
    stretto train text                             published data
    stretto train text --data reviews.csv          your own
    stretto train text --data reviews.xlsx --use label=stars    name a column
    stretto train ner --data own.conll             your own sentences, tagged word by word
    stretto train forecast --data power.csv        your own time series
    stretto train text --model google-bert/bert-base-uncased    fine-tune a Hugging Face model
    stretto predict text new.csv                   predictions of the newest run
    stretto train ner --help                       all about one workload

    Training stops at the first limit it reaches: --epochs, --seconds or --target. Without a limit, it runs for
    the workload's default number of epochs.
    """
    _output.check_json(json)
    launch_options = _options.to_launch_options(
        agents,
        restarts=restarts,
        min_agents=min_agents,
        checkpoint=checkpoint,
        checkpoint_every=checkpoint_every,
        track=track,
    )
    launch_options = _tracking.with_start_time(launch_options)
    if workload in WORLDS:
        _policies.check_options(workload)
        if job_options["use"]:
            raise UsageError(f"--use is for workloads with training data, and {workload} has none")
        chosen = {name: job_options[name] for name in ("strategy", "link", "seed")}
        policy = _policies.train_policy(
            _output.console(json), workload, agents, launch_options, film=render or "", **chosen
        )
        _output.write_json(json, policy)
        return
    if render is not None:
        raise UsageError(f"--render shows how agents act, and {workload} has no world: take {' or '.join(WORLDS)}")
    if replay is not None:
        job_options["strategy"] = f"auto(replay='{_event_logs.find(replay)}')"
    saved_at = checkpoint or os.environ.get("STRETTO_CHECKPOINT")
    job = _options.build_job(workload, agents, checkpoint=saved_at, with_baseline=True, **job_options)
    _options.check_servers(servers, job.link)
    result = run_and_summarize(_output.console(json), job, agents, launch_options, servers)
    _output.write_json(json, result)
    if result.reached is False:
        raise StrettoError(
            f"accuracy {result.accuracy:.3f} after {result.seconds:.1f} s; --target {job.target:g} was not reached; "
            "give it more --epochs or --seconds, or another --model"
        )


def run_and_summarize(
    console: Console, job: Job, agents: int, launch_options: LaunchOptions = DEFAULT_OPTIONS, servers: int = 0
) -> Result:
    """Trains a job, shows its progress on the console, and prints a summary of the result."""
    who = f"{agents} agent{'s' * (agents > 1)}" + (f", {servers} server{'s' * (servers > 1)}" if servers else "")
    title = f"{job.workload}, {job.model}: {who}, {job.strategy}, link {job.link}"
    with progress_view(console, title, agents) as view:
        environ = _event_logs.begin(job.workload)
        model = _event_logs.new_model_path(job.workload, environ)
        job = msgspec.structs.replace(job, saved_model=str(model))
        result = launch(
            job, agents, view.show, _output.printer(console), launch_options, servers=servers, environ=environ
        )
    print_summary(console, result)
    if os.path.exists(model):
        console.print(f"predictions: stretto predict {model.stem} FILE; the model is {model}")
        if _event_logs.page_path(model).exists():
            console.print(f"charts: {_event_logs.page_path(model)}")
    console.print(f"\n{_strategy_costs.describe_training(result, servers)}")
    return result


def print_summary(console: Console, result: Result) -> None:
    """Prints a result in a few lines."""
    console.print()
    metrics = "".join(f", {name} {value:.4f}" for name, value in result.metrics.items())
    console.print(f"accuracy {_output.percent(result.accuracy)}{metrics}, {_loss_text(result)} on the test data")
    if (baseline := result.baseline) is not None:
        value = _output.percent(baseline.value) if baseline.metric == "accuracy" else f"{baseline.value:.4f}"
        console.print(f"baseline: {baseline.metric} {value} by {baseline.method}")
    if result.metrics_by_type:
        console.print(_table_of_types(result.metrics_by_type))
    samples, seconds = result.session
    resumed = f", {samples:,} of them in this session," if result.before[0] else ""
    console.print(
        f"{result.steps:,} steps, {result.samples:,} samples{resumed} in {seconds:.1f} s "
        f"({result.speed:,.0f} samples/s)"
    )
    equal = len(set(result.digests)) == 1
    weights = (
        f"weight checksums of {len(result.digests)} agents are equal: {result.digests[0]}"
        if equal
        else f"the weights differ between agents, checksums: {', '.join(result.digests)}"
    )
    console.print(f"{result.proof}; {weights}")


def _table_of_types(metrics: Mapping[str, Mapping[str, float]]) -> Table:
    table, shares = Table("entity", box=None, pad_edge=False), ("precision", "recall", "F1")
    for name in (*shares, "in the test data"):
        table.add_column(name, justify="right")
    for kind, values in metrics.items():
        table.add_row(kind, *(f"{values[name]:.4f}" for name in shares), f"{values['support']:,.0f}")
    return table


def _loss_text(result: Result) -> str:
    if result.rmse is None:
        return f"loss {result.loss:.3f}"
    if result.floor is None or result.ratio is None:
        return f"RMSE {result.rmse:.4f}"
    return f"RMSE {result.rmse:.4f}, {result.ratio:.4f} times the lowest possible RMSE of {result.floor:.4f},"
