"""``stretto watch`` and ``stretto report`` show a run from its event log."""

from __future__ import annotations

import io
import itertools
import json
import os
import socket
import sys
import threading
import time
import urllib.error
import urllib.request
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner
from rich.console import Console
from support.for_each import for_each
from support.written_logs import WALL, event, pulse, run, write_log

from stretto.cli import _event_logs
from stretto.cli.report import report
from stretto.cli.watch import screen, watch
from stretto.errors import DataError, NetworkError, UsageError
from stretto.monitoring import Run, RunServer, Snapshot, Tail, forward_events, page, serve
from stretto.monitoring.curves import MAX_POINTS, Curve
from stretto.transport.addresses import split


@pytest.fixture(autouse=True)
def _own_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.delenv("STRETTO_TRACE", raising=False)


def pictured(events: Any, **given: Any) -> Snapshot:
    found = Run("a run")
    for one in events:
        found.add_event(one)
    return found.snapshot(**given)


def test_a_snapshot_follows_from_the_events() -> None:
    seen = pictured(run())
    assert (seen.step, seen.trained, seen.strategy, seen.ended) == (250, 8000, "local_sgd(4)", True)
    assert [span.strategy for span in seen.spans] == ["allreduce", "local_sgd(4)"]
    assert seen.spans[0].end == seen.spans[1].begin and seen.spans[1].end == pytest.approx(seen.seconds)
    assert seen.speed == pytest.approx(1600, rel=0.05) and seen.loss[-1][2] < seen.loss[0][2]
    assert [one.what for one in seen.happenings] == ["step 100: allreduce → local_sgd(4): agents <wait> too long"]


def test_waiting_time_is_attributed_to_the_slowest_agent() -> None:
    seen = pictured(run(work=0.018))
    quick, slow = seen.agents[0].parts, seen.agents[3].parts
    assert quick["agent 3"] == pytest.approx(10 * 25 * 0.008, rel=0.15), "8 ms of each step, but in the first pulse"
    assert quick["wire"] < 0.2 * quick["agent 3"] + 0.5 and not any(name.startswith("agent") for name in slow)
    assert seen.slow == "agent 3 computes 1.8 times as long as the others"
    assert "agent 3 reads its data" in pictured(run(work=0.005, data=0.014)).slow


def test_the_wait_at_the_end_of_an_interval_is_attributed_to_the_slowest_agent() -> None:
    """Agent 0 makes 100 local steps in 2 s. Then it waits 4 s for agent 1, and 1 s for the network."""
    events = [one for one in run(2, 0.0) if one["event"] != "leave"]
    events.append(pulse(1, 0.1, work=0.06, waiting=0.0))
    events += [pulse(0, tick / 2, work=0.02, waiting=0.0, coding=0.0) for tick in (1, 2, 3)]
    events.append(pulse(0, 7.0, work=0.02, waiting=5.0, coding=0.0))
    parts = pictured(events).agents[0].parts
    assert (parts["agent 1"], parts["wire"]) == pytest.approx((4.0, 1.0))


def test_bad_links_of_one_agent_are_distinguished_from_a_single_bad_link() -> None:
    def ways(agent: int, bad: tuple[set[int], ...]) -> dict[int, list[float]]:
        return {
            other: [0.005, 1e6 if {agent, other} in bad else 12e6, 0.0] for other in ((agent + 1) % 4, (agent - 1) % 4)
        }

    def slow(*bad: set[int]) -> str:
        events = [one for one in run() if one["event"] != "leave"]
        return pictured(
            one | ({"ways": ways(one["agent"], bad)} if one["event"] == "pulse" else {}) for one in events
        ).slow

    assert slow() == ""
    assert slow({1, 2}, {2, 3}) == "the link of agent 2 has 8 Mbit/s, others 96 Mbit/s"
    assert slow({1, 2}) == "the link 1↔2 has 8 Mbit/s, others 96 Mbit/s"


def test_leaving_and_joining_agents_are_reported_once() -> None:
    went = [
        event("view", agent, 3.0, number=2, labels=[0, 1, 2], servers=[], entry=9, why="agent 3 died")
        for agent in range(3)
    ]
    came = [event("view", agent, 4.0, number=3, labels=[0, 1, 2, 3], servers=[], entry=9, why="") for agent in range(4)]
    before = [one for one in run(seconds=3.0) if one["event"] != "leave"]
    seen = pictured([*before, *went])
    assert [one.what for one in seen.happenings][-1] == "the others continue without agent 3: agent 3 died"
    assert [one.state for one in seen.agents] == ["trains"] * 3 + ["gone"]
    back = pictured([*before, *went, event("join", 3, 3.5, hosts=[0, 1, 2, 3]), *came])
    assert back.happenings[-1].what == "agent 3 joined" and back.agents[3].state == "trains"


def test_an_agent_without_recent_events_is_silent() -> None:
    events = [one for one in run() if one["event"] != "leave"]
    assert {one.state for one in pictured(events, now=WALL + 5.5).agents} == {"trains"}
    assert {one.state for one in pictured(events, now=WALL + 60).agents} == {"silent"}


def test_a_curve_of_any_length_has_a_bounded_number_of_points() -> None:
    curve = Curve()
    for step in range(100_000):
        curve.add(step / 50, 32 * step, 2.0 if step < 50_000 else 1.0)
    assert MAX_POINTS // 2 <= len(curve.points) <= MAX_POINTS
    assert curve.points[0][2] == 2.0 and curve.points[-1][2] == 1.0
    assert [a[0] < b[0] for a, b in itertools.pairwise(curve.points)].count(False) == 0


def test_damaged_lines_are_skipped_and_counted(tmp_path: Path) -> None:
    path = write_log(tmp_path / "run.jsonl", run())
    lines = path.read_bytes().splitlines(keepends=True)
    lines[20:20] = [b'{"event":"pu', b"nonsense\n", b'{"event":"pulse","agent":0,"wall":1}\n', b'{"some":"json"}\n']
    path.write_bytes(b"".join(lines)[:-7])
    tail, told = Tail(path), Run("run")
    for one in tail.read_new():
        told.add_event(one)
    tail.close()
    assert tail.damaged == 2 and told.snapshot().step == 250


ODD: Any = ["x", "<b>0</b>", None, [], {}, [["x"]], {"x": 1}, -5, 0.5, 10**30, 1e300, True]


def test_events_with_invalid_fields_are_skipped_and_counted(tmp_path: Path) -> None:
    """Each kind of event is added with each invalid value in each field, and without that field."""
    usual = list(run())
    kinds = {one["event"]: one for one in usual} | {
        "checkpoint": event("checkpoint", 0, 1.0, step=5),
        "resume": event("resume", 0, 1.0, step=5),
        "recovered": event("recovered", 0, 1.0, lost="agent 1"),
        "loss": event("loss", 0, 1.0, trained=5, loss=0.1),
    }
    odd = [
        {key: value for key, value in (one | {name: value}).items() if value != "left out"}
        for one in kinds.values()
        for name in one
        for value in (*ODD, "left out")
    ]
    before, after = usual[: len(usual) // 2], usual[len(usual) // 2 :]
    station = RunServer(Run("a run"), None, live=False)
    for some in (before, odd, after):
        station.add_lines(write_log(tmp_path / "part", some).read_bytes())
        seen = msgspec.json.decode(msgspec.json.encode(station.snapshot()), type=Snapshot)
    assert seen.damaged > len(odd) / 2 and seen.ended
    assert {agent.label for agent in seen.agents} == set(range(4))
    path = write_log(tmp_path / "run.jsonl", [*before, *odd, *after])
    for kind in ("html", "chrome"):
        out = ["--format", kind, "--out", str(tmp_path / "out")]
        output = CliRunner().invoke(report, [str(path), *out], catch_exceptions=False).output
        assert "skipped" in output and "damaged lines" in output


def test_a_growing_event_log_is_followed(tmp_path: Path) -> None:
    path = tmp_path / "run.jsonl"
    path.write_bytes(b'{"event":"a","agent":0,"wall":1}\n{"event":"b","ag')
    tail = Tail(path)
    assert [one["event"] for one in tail.read_new()] == ["a"]
    with path.open("ab") as file:
        file.write(b'ent":0,"wall":2}\n')
    assert [one["event"] for one in tail.read_new()] == ["b"]
    tail.close()


# Reports


def test_a_report_is_one_file_that_needs_nothing_else(tmp_path: Path) -> None:
    out = tmp_path / "run.html"
    found = CliRunner().invoke(
        report, [str(write_log(tmp_path / "run.jsonl", run())), "--out", str(out)], catch_exceptions=False
    )
    text = out.read_text()
    assert found.exit_code == 0 and "2 strategies" in found.output
    assert "http:" not in text and "https:" not in text and "src=" not in text
    assert "\\u003cwait> too long" in text and "<wait>" not in text, "no markup of others"


def test_run_names_may_contain_any_characters(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    name = "[bold]a :zap:"
    write_log(Path(f"{name}.jsonl"), run())
    assert f"{name}.html: 5 s" in CliRunner().invoke(report, [f"{name}.jsonl"], catch_exceptions=False).output
    assert "step 250" in CliRunner().invoke(watch, [f"{name}.jsonl"], catch_exceptions=False).output


def test_a_report_is_written_for_perfetto(tmp_path: Path) -> None:
    out = tmp_path / "run.json"
    CliRunner().invoke(
        report,
        [str(write_log(tmp_path / "run.jsonl", run())), "--format", "chrome", "--out", str(out)],
        catch_exceptions=False,
    )
    entries = json.loads(out.read_text())["traceEvents"]
    assert {one["args"]["name"] for one in entries if one["ph"] == "M"} == {f"agent {n}" for n in range(4)}
    assert any(one["ph"] == "X" and one["name"] == "switch" and one["dur"] == 1e4 for one in entries)


def test_a_report_is_written_for_tensorboard(tmp_path: Path) -> None:
    pytest.importorskip("tensorboard", reason="pip install tensorboard")
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    write_log(tmp_path / "run.jsonl", run())
    given = [str(tmp_path / "run.jsonl"), "--format", "tensorboard", "--out", str(tmp_path / "events")]
    CliRunner().invoke(report, given, catch_exceptions=False)
    found = EventAccumulator(str(tmp_path / "events"))
    found.Reload()
    losses = [one.value for one in found.Scalars("loss")]
    assert len(losses) > 5 and losses[-1] < losses[0] and "seconds/computing" in found.Tags()["scalars"]


@pytest.mark.network
def test_a_report_is_sent_to_opentelemetry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip(
        "opentelemetry.exporter.otlp.proto.http", reason="pip install opentelemetry-sdk and its exporter"
    )
    heard: list[bytes] = []

    class Collector(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            heard.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_: Any) -> None: ...

    with HTTPServer(("127.0.0.1", 0), Collector) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{server.server_address[1]}")
        given = [str(write_log(tmp_path / "run.jsonl", run())), "--format", "opentelemetry"]
        CliRunner().invoke(report, given, catch_exceptions=False)
        server.shutdown()
    assert b"local_sgd(4)" in b"".join(heard)


def test_a_missing_run_raises_an_error(tmp_path: Path) -> None:
    empty = tmp_path / "empty.jsonl"
    empty.touch()
    with pytest.raises(DataError, match="has no events of any agent"):
        CliRunner().invoke(report, [str(empty)], catch_exceptions=False)
    with pytest.raises(DataError, match="there is no file and no run named 'missing'"):
        CliRunner().invoke(report, ["missing"], catch_exceptions=False)
    with pytest.raises(DataError, match="there is no run yet"):
        CliRunner().invoke(watch, [], catch_exceptions=False)


def test_the_newest_runs_are_kept_and_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(_event_logs.KEPT + 3):
        path = Path(_event_logs.begin(f"run{number}")["STRETTO_TRACE"])
        os.utime(path, (number, number))
    assert len(list(_event_logs.folder().iterdir())) == _event_logs.KEPT
    assert "run22" in _event_logs.find(None).name and "run7" in _event_logs.find("run7").name
    monkeypatch.setenv("STRETTO_TRACE", "elsewhere")
    assert _event_logs.begin("a") == {}


# Terminals


def drawn(picture: Snapshot, width: int) -> str:
    paper = io.StringIO()
    Console(file=paper, width=width, color_system=None).print(screen(picture, width))
    return paper.getvalue()


@pytest.mark.parametrize("width", [40, 80, 160])
def test_a_terminal_of_any_width_shows_where_time_goes(width: int) -> None:
    text = drawn(pictured(run(work=0.018)), width)
    assert "slowed down: agent 3" in text.replace("\n", " ") and "ccc" in text and "WW" in text
    assert max(map(len, text.splitlines())) <= width


def test_without_a_terminal_lines_are_printed(tmp_path: Path) -> None:
    found = CliRunner().invoke(watch, [str(write_log(tmp_path / "run.jsonl", run()))], catch_exceptions=False)
    assert found.exit_code == 0 and "allreduce → local_sgd(4)" in found.output and "step 250" in found.output


# Pages


def fetched(address: str, path: str = "", **headers: str) -> bytes:
    base, _, query = address.partition("?")
    request = urllib.request.Request(f"{base}{path}" + (f"?{query}" if query else ""), headers=headers)
    with urllib.request.urlopen(request, timeout=10) as answer:
        return bytes(answer.read())


@pytest.mark.network
def test_the_server_returns_the_current_state(tmp_path: Path) -> None:
    path = write_log(tmp_path / "run.jsonl", list(run())[:30])
    with serve(RunServer(Run("a run"), Tail(path))) as address:
        assert fetched(address) == page().encode()
        before = msgspec.json.decode(fetched(address, "picture"), type=Snapshot)
        write_log(tmp_path / "rest", list(run())[30:])
        with path.open("ab") as file:
            file.write((tmp_path / "rest").read_bytes())
        after = msgspec.json.decode(fetched(address, "picture"), type=Snapshot)
        assert before.step < after.step == 250
        assert b'stretto_agent_up{agent="0"} 0' in fetched(address, "metrics")
        with urllib.request.urlopen(address.replace("?", "events?"), timeout=10) as events:
            assert events.readline().startswith(b'data: {"name":"a run"')


@pytest.mark.network
@for_each("host", ["127.0.0.1", "0.0.0.0"])
def test_requests_need_a_token_and_may_not_come_from_other_sites(host: str, tmp_path: Path) -> None:
    path = write_log(tmp_path / "run.jsonl", run())
    with serve(RunServer(Run("a run"), Tail(path)), host, 0, "word") as address:
        bare = address.partition("?")[0]
        own = {"Host": bare.split("/")[2], "Origin": bare.strip("/")}
        assert fetched(address, "picture", **own) and fetched(bare, "picture", Authorization="Bearer word")
        assert fetched(address, "picture", Host="localhost:8080")
        refused: list[tuple[str, str, dict[str, str]]] = [
            (bare, "picture", {}),
            (bare, "metrics", {}),
            (address + "s", "picture", {}),
            (address, "picture", {"Origin": "http://elsewhere.example"}),
            (address, "picture", {"Origin": "null"}),
        ]
        if host == "127.0.0.1":
            refused += [(address, "", {"Host": "elsewhere.example"})]
        for where, what, headers in refused:
            with pytest.raises(urllib.error.HTTPError, match="403"):
                fetched(where, what, **headers)
        with pytest.raises(urllib.error.HTTPError, match="403"):
            urllib.request.urlopen(f"{bare}events", b"{}", timeout=10)
    with pytest.raises(NetworkError, match="cannot read http"):
        CliRunner().invoke(watch, [address], catch_exceptions=False)


@pytest.mark.network
def test_slow_clients_are_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules["stretto.monitoring.web_server"], "TIMEOUT", 0.2)
    with serve(RunServer(Run("a run"), None)) as address:
        host, port = split(address.split("/")[2])
        token = address.partition("?")[2].encode()
        for sent in (b"", b"GET /pic", b"POST /events?" + token + b" HTTP/1.1\r\nContent-Length: 9999\r\n\r\n{"):
            with socket.create_connection((host, port), timeout=20) as sock:
                sock.sendall(sent)
                with suppress(ConnectionError):
                    for _ in range(1000):  # a byte now and then does not help
                        time.sleep(0.01)
                        sock.sendall(b"x")
                    pytest.fail("it is still listened to")


@pytest.mark.network
def test_a_port_in_use_raises_an_error(tmp_path: Path) -> None:
    station = RunServer(Run("a run"), None)
    with serve(station) as address, pytest.raises(UsageError, match="give another --port"):
        port = split(address.split("/")[2])[1]
        with serve(station, port=port):
            pass


@pytest.mark.network
def test_other_machines_send_events_to_the_page(tmp_path: Path) -> None:
    here, there = tmp_path / "here.jsonl", tmp_path / "there.jsonl"
    write_log(here, (one for one in run() if one["agent"] < 2))
    write_log(there, (one for one in run() if one["agent"] >= 2))
    said: list[str] = []
    with serve(RunServer(Run("a run"), Tail(here)), token="word") as address:
        assert len(msgspec.json.decode(fetched(address, "picture"), type=Snapshot).agents) == 2
        with forward_events(there, address.partition("?")[0], "word", said.append):
            pass
        assert len(msgspec.json.decode(fetched(address, "picture"), type=Snapshot).agents) == 4 and not said
    with forward_events(there, address.partition("?")[0], "word", said.append):
        pass
    assert len(said) == 1 and "trying again" in said[0]


@pytest.mark.slow
def test_a_run_of_many_agents_and_steps_is_drawn_quickly() -> None:
    """What a page is given stays small; ``python -m benchmarks monitoring.costs`` measures its time."""
    told = Run("large")
    for agent in range(64):
        told.add_event(event("join", agent, 0.0, hosts=list(range(64))))
    for tick in range(1, 200):
        for agent in range(64):
            told.add_event(pulse(agent, 10.0 * tick, ways={(agent + 1) % 64: [0.001, 1e7, 0.0]}))
    begin = time.process_time()
    size = len(msgspec.json.encode(told.snapshot()))
    assert size < 200_000 and time.process_time() - begin < 5
