"""Exports a run to other tools: Chrome's trace format, TensorBoard, OpenTelemetry and Prometheus."""

from __future__ import annotations

import logging
import os
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any

import msgspec

from stretto.core.optional_packages import needs_packages
from stretto.core.redaction import redact
from stretto.core.world import name_of
from stretto.errors import NetworkError, UsageError
from stretto.monitoring.events import Log, Pulse, Switch, parse_event
from stretto.monitoring.snapshot import Snapshot

_PARTS = ("computing", "data", "waiting")
_DEFAULT_COLLECTOR = "http://localhost:4318"


def chrome_trace(events: Iterable[dict[str, Any]]) -> Iterator[bytes]:
    """Yield the events as JSON in the Trace Event Format (Duman and Sinclair, 2016), which Perfetto reads.

    Agents are processes, events are instants, and the shares of time are counters in percent.

    Args:
        events: events that :meth:`stretto.monitoring.Run.add_event` has accepted, in the order of their times.
    """
    yield b'{"displayTimeUnit":"ms","traceEvents":['
    for number, entry in enumerate(_entries(events)):
        yield b"," * (number > 0) + msgspec.json.encode(entry)
    yield b"]}"


def _entries(events: Iterable[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    labels, start = set[int](), 0.0
    for event in events:
        start = start if labels else event["wall"]
        if (label := event["agent"]) not in labels:
            labels.add(label)
            yield {"ph": "M", "name": "process_name", "pid": label, "tid": 0, "args": {"name": name_of(label)}}
        name, time, parsed = event["event"], (event["wall"] - start) * 1e6, parse_event(event)
        common = {"pid": event["agent"], "tid": 0, "ts": time}
        if isinstance(parsed, Pulse):
            seconds = max(parsed.seconds, 1e-9)
            shares = {part: round(100 * getattr(parsed, part) / seconds, 1) for part in _PARTS}
            yield {"ph": "C", "name": "time, %", "args": shares, **common}
            if parsed.loss is not None:
                yield {"ph": "C", "name": "loss", "args": {"loss": parsed.loss}, **common}
        elif isinstance(parsed, Log):
            for metric, points in parsed.values.items():
                if points and points[-1][1] is not None and metric != "loss":
                    yield {"ph": "C", "name": metric, "args": {"value": points[-1][1]}, **common}
        else:
            fields = {key: value for key, value in event.items() if key not in ("event", "agent", "wall", "time")}
            duration = parsed.seconds * 1e6 if isinstance(parsed, Switch) else 0.0
            span = (
                {"ph": "X", "dur": duration, **common, "ts": time - duration}
                if duration
                else {"ph": "i", "s": "p", **common}
            )
            yield {"name": name, "args": fields, **span}


def write_tensorboard(snapshot: Snapshot, folder: Path) -> None:
    """Write event files with the loss over samples, the logged metrics, and what each agent's time went to.

    Raises:
        UsageError: TensorBoard is not installed.
    """
    with needs_packages("a report for TensorBoard", "tensorboard"):
        from torch.utils.tensorboard import SummaryWriter  # noqa: PLC0415
    began = snapshot.began
    with SummaryWriter(str(folder)) as writer:
        for at, samples, loss in snapshot.loss:
            writer.add_scalar("loss", loss, samples, walltime=began + at)
        for at, steps, mean in snapshot.returns:
            writer.add_scalar("return", mean, steps, walltime=began + at)
        for metric in snapshot.metrics:
            for at, step, value in metric.points:
                writer.add_scalar(f"by step/{metric.name}", value, step, walltime=began + at)
        for agent in snapshot.agents:
            for part, seconds in agent.parts.items():
                writer.add_scalar(f"seconds/{part}", seconds, agent.label, walltime=began + snapshot.seconds)
        for event in snapshot.happenings:
            verbatim = textwrap.indent(event.what, "    ")  # (TensorBoard renders texts as Markdown)
            writer.add_text("happened", verbatim, round(event.at), walltime=began + event.at)


def send_opentelemetry(snapshot: Snapshot) -> None:
    """Send a span for the run, and in it one for each strategy, to ``OTEL_EXPORTER_OTLP_ENDPOINT``.

    Raises:
        UsageError: OpenTelemetry is not installed, or its environment variables turn it off.
        NetworkError: the collector has not accepted the spans.
    """
    with needs_packages("a report for OpenTelemetry", "opentelemetry-sdk", "opentelemetry-exporter-otlp-proto-http"):
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter  # noqa: PLC0415
        from opentelemetry.sdk.trace.export import SpanExportResult  # noqa: PLC0415
    spans = _record_spans(snapshot)
    if not spans:
        raise UsageError("nothing was sent: OTEL_SDK_DISABLED or OTEL_TRACES_SAMPLER turns OpenTelemetry off")
    variables = [os.environ.get(f"OTEL_EXPORTER_OTLP_{name}") for name in ("TRACES_ENDPOINT", "ENDPOINT")]
    endpoint, exporter = next(filter(None, variables), _DEFAULT_COLLECTOR), OTLPSpanExporter()
    with _captured_log("opentelemetry") as records:  # (the exporter gives its reasons only there)
        result = exporter.export(spans)
    exporter.shutdown()
    if result is not SpanExportResult.SUCCESS:
        reason = redact(endpoint, records[0].getMessage()) if records else "it gave no reason"
        raise NetworkError(
            f"nothing was sent: no collector at {redact(endpoint)} has accepted the report. Start one, or name it in "
            f"OTEL_EXPORTER_OTLP_ENDPOINT ({reason})"
        )


def _record_spans(snapshot: Snapshot) -> Sequence[Any]:
    """Return the finished spans. A span processor that sends them would not tell whether they have arrived."""
    from opentelemetry.sdk.resources import Resource  # noqa: PLC0415
    from opentelemetry.sdk.trace import SpanLimits, TracerProvider  # noqa: PLC0415
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor  # noqa: PLC0415
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter  # noqa: PLC0415
    from opentelemetry.trace import set_span_in_context  # noqa: PLC0415

    def at(seconds: float) -> int:
        return round((snapshot.began + seconds) * 1e9)

    recorder, limits = InMemorySpanExporter(), SpanLimits(max_events=len(snapshot.happenings))
    provider = TracerProvider(resource=Resource.create({"service.name": "stretto"}), span_limits=limits)
    provider.add_span_processor(SimpleSpanProcessor(recorder))
    tracer = provider.get_tracer("stretto")
    attributes = {"steps": snapshot.step, "samples": snapshot.trained, "agents": len(snapshot.agents)}
    run_span = tracer.start_span(snapshot.name, start_time=at(0), attributes=attributes)
    for event in snapshot.happenings:
        run_span.add_event(event.what, {"kind": event.kind}, timestamp=at(event.at))
    for span in snapshot.spans:
        strategy_span = tracer.start_span(span.strategy, set_span_in_context(run_span), start_time=at(span.begin))
        strategy_span.end(at(span.end))
    run_span.end(at(snapshot.seconds))
    provider.shutdown()
    return list(recorder.get_finished_spans())


@contextmanager
def _captured_log(name: str) -> Iterator[list[logging.LogRecord]]:
    """Collect what a library logs. With a handler, Python does not print it."""
    handler = BufferingHandler(capacity=1000)
    logging.getLogger(name).addHandler(handler)
    try:
        yield handler.buffer
    finally:
        logging.getLogger(name).removeHandler(handler)


def prometheus_text(snapshot: Snapshot) -> str:
    """Return the metrics of a run in Prometheus' text format.

    See https://prometheus.io/docs/instrumenting/exposition_formats/.
    """
    return "\n".join(_lines(snapshot)) + "\n"


def _lines(snapshot: Snapshot) -> Iterator[str]:
    def family(name: str, kind: str, description: str) -> Iterator[str]:
        yield f"# HELP stretto_{name} {description}"
        yield f"# TYPE stretto_{name} {kind}"

    yield from family("step", "gauge", "Steps of the run.")
    yield f"stretto_step {snapshot.step}"
    yield from family("samples_total", "counter", "Samples trained by all agents.")
    yield f"stretto_samples_total {snapshot.trained}"
    if snapshot.loss:
        yield from family("loss", "gauge", "The mean loss of the agents lately.")
        yield f"stretto_loss {snapshot.loss[-1][2]!r}"
    if snapshot.returns:
        yield from family("return", "gauge", "The mean return of the agents' last episodes.")
        yield f"stretto_return {snapshot.returns[-1][2]!r}"
    if snapshot.metrics:
        yield from family("logged", "gauge", "The latest value of each metric that the script logs.")
    for metric in snapshot.metrics:
        if metric.points:
            name = metric.name.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
            yield f'stretto_logged{{name="{name}"}} {metric.points[-1][2]!r}'
    yield from family("agent_up", "gauge", "1 where the agent trains.")
    for row in snapshot.joined.now.machines if snapshot.joined else ():
        yield f'stretto_agent_up{{agent="{row.number}"}} {int(row.state == "training")}'
    for agent in snapshot.agents:
        yield f'stretto_agent_up{{agent="{agent.label}"}} {int(agent.state == "trains")}'
    yield from family("agent_seconds_total", "counter", "Where the time of each agent went.")
    for agent in snapshot.agents:
        for part, seconds in agent.parts.items():
            label = part if not part.startswith("agent ") else "waiting for " + part
            yield f'stretto_agent_seconds_total{{agent="{agent.label}",part="{label}"}} {seconds!r}'
    yield from family("agent_sent_bytes_per_second", "gauge", "Bytes that each agent sends.")
    for agent in snapshot.agents:
        yield f'stretto_agent_sent_bytes_per_second{{agent="{agent.label}"}} {agent.sent!r}'
    yield from family("way_bytes_per_second", "gauge", "What each way between agents carries.")
    for a, b, _, rate, _ in snapshot.ways:
        if rate > 0:
            yield f'stretto_way_bytes_per_second{{from="{a}",to="{b}"}} {rate!r}'
