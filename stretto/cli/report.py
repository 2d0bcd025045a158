"""``stretto report``: writes a run as one HTML page, or exports it to other tools."""

from __future__ import annotations

from pathlib import Path

import click

from stretto.cli import _output, _runs_on_hosts
from stretto.errors import DataError
from stretto.monitoring import Run, Tail, page
from stretto.monitoring.export import chrome_trace, send_opentelemetry, write_tensorboard

FORMATS = {"html": ".html", "chrome": ".json", "tensorboard": "", "opentelemetry": ""}


@click.command()
@click.argument("run", required=False)
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    help="File or folder to write. [default: the name of the run, in the current folder]",
)
@click.option(
    "--format",
    "kind",
    type=click.Choice(list(FORMATS)),
    default="html",
    show_default=True,
    help="chrome writes a trace for ui.perfetto.dev; opentelemetry sends to $OTEL_EXPORTER_OTLP_ENDPOINT.",
)
@_runs_on_hosts.finding_options
def report(run: str | None, out: Path | None, kind: str, hosts: str | None, ssh: str | None) -> None:
    """Write a report of RUN: loss, strategy changes, time spent, network traffic, agents that joined or left.

    RUN is an event log, or part of the name of a run. The default is the newest run. Of a run with --hosts, the events
    are fetched from all hosts. For other runs on several machines, concatenate their event logs first.
    """
    with _runs_on_hosts.event_log(run, hosts, ssh) as (name, path):
        tail, state = Tail(path), Run(name)
        events = [event for event in sorted(tail.read_new(), key=lambda event: event["wall"]) if state.add_event(event)]
        tail.close()
    if not state.has_agents:
        raise DataError(
            f"{name} has no events of any agent; start the run with stretto run, or with STRETTO_TRACE=run.jsonl"
        )
    snapshot = state.snapshot(damaged=tail.damaged)
    target = out or Path(name + FORMATS[kind])
    try:
        if kind == "html":
            target.write_text(page(snapshot), encoding="utf-8")
        elif kind == "chrome":
            target.write_bytes(chrome_trace(events))
        elif kind == "tensorboard":
            write_tensorboard(snapshot, target)
        else:
            send_opentelemetry(snapshot)
    except OSError as e:
        raise DataError(f"cannot write {target}: {e.strerror}") from e
    damaged = f"; skipped {snapshot.damaged} damaged lines" if snapshot.damaged else ""
    count = len(snapshot.spans)
    written = "sent" if kind == "opentelemetry" else target
    _output.console(None).print(
        f"{written}: {snapshot.seconds:,.0f} s of training, {count} strateg{'y' if count == 1 else 'ies'}{damaged}"
    )
