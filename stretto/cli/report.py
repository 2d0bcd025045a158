"""``stretto report``: writes a run as one HTML page, or exports it to other tools."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import click

from stretto.cli import _output, _runs_on_hosts, _tracking
from stretto.cli._safety import SafetyNote
from stretto.errors import DataError, NetworkError, UsageError
from stretto.monitoring import Run, Snapshot, Tail, page
from stretto.monitoring.export import chrome_trace, send_opentelemetry, write_tensorboard

FORMATS = {"html": ".html", "chrome": ".json", "tensorboard": "", "opentelemetry": ""}


@click.command()
@click.argument("run", required=False)
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    help="File or directory to write. [default: the run's name, in the current directory]",
)
@click.option(
    "--format",
    "kind",
    type=click.Choice(list(FORMATS)),
    default="html",
    show_default=True,
    help="chrome writes a trace for ui.perfetto.dev; opentelemetry sends to $OTEL_EXPORTER_OTLP_ENDPOINT.",
)
@click.option(
    "--track",
    metavar="TRACKERS",
    help="Send the metrics to these trackers instead of writing a file; see stretto run --track.",
)
@_runs_on_hosts.finding_options
def report(run: str | None, out: Path | None, kind: str, track: str | None, hosts: str | None, ssh: str | None) -> None:
    """Write a report of RUN: metrics, strategy changes, time spent, network traffic, failures and rejoins.

    RUN is an event log, or part of the name of a run. The default is the newest run. For a run with --hosts, the events
    are fetched from all hosts. For other runs on several machines, concatenate their event logs first.
    """
    if track and (out is not None or kind != "html"):
        raise UsageError("--track says where to write, as in --track tensorboard:FOLDER; leave --out and --format out")
    with _runs_on_hosts.event_log(run, hosts, ssh) as (name, path):
        state = Run(name)
        with closing(Tail(path)) as tail:
            for line in tail.read_lines():
                state.add_line(line)
        if not state.has_agents:
            raise DataError(
                f"{name} has no events of any agent or machine; start the run with stretto join, stretto run, or "
                "STRETTO_TRACE=run.jsonl"
            )
        if not track:
            snapshot = SafetyNote(name).add_to(state.snapshot(damaged=tail.damaged))
            _write(snapshot, path, kind, out or Path(name + FORMATS[kind]))
        elif not _tracking.send_log(path, track, name):
            raise NetworkError(f"not all metrics of {name} were written; remove the cause above, and try again")


def _write(snapshot: Snapshot, event_log: Path, kind: str, target: Path) -> None:
    try:
        if kind == "html":
            target.write_text(page(snapshot), encoding="utf-8")
        elif kind == "chrome":
            with closing(Tail(event_log)) as tail, target.open("wb") as file:
                file.writelines(chrome_trace(filter(Run("").add_event, tail.read_new())))
        elif kind == "tensorboard":
            write_tensorboard(snapshot, target)
        else:
            send_opentelemetry(snapshot)
    except OSError as e:
        raise DataError(f"cannot write {target}: {e.strerror}") from e
    damaged = f"; skipped {snapshot.damaged} damaged lines" if snapshot.damaged else ""
    count = len(snapshot.spans)
    strategies = f"{count} strateg{'y' if count == 1 else 'ies'}"
    what = strategies if snapshot.joined is None else f"{snapshot.progress.agents} machines"
    written = "sent" if kind == "opentelemetry" else target
    _output.console(None).print(f"{written}: {snapshot.seconds:,.0f} s of training, {what}{damaged}")
