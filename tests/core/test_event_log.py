"""The event log: writing JSON lines and reading them back."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from stretto.core.event_log import LONGEST_LIST, LONGEST_TEXT, EventLog, read_events
from stretto.errors import DataError


def test_events_are_read_back_in_order(tmp_path: Path) -> None:
    path = tmp_path / "t.jsonl"
    with EventLog(path, agent=3) as log:
        log.event("step", number=1, loss=0.5, peers=[0, 2])
        log.event("leave", why=None)
    first, second = read_events(path)
    assert (first["event"], first["agent"], first["number"], first["loss"], first["peers"]) == (
        "step",
        3,
        1,
        0.5,
        [0, 2],
    )
    assert second["event"] == "leave" and second["why"] is None
    assert second["time"] >= first["time"] and second["wall"] > 1.6e9


def test_an_event_log_without_a_path_writes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    EventLog(None, 0).event("step")
    assert not list(tmp_path.iterdir())


def test_agents_append_to_one_file_without_tearing_lines(tmp_path: Path) -> None:
    path = tmp_path / "t.jsonl"
    with EventLog(path, 0) as one, EventLog(path, 1) as two:
        for _ in range(50):
            one.event("a", text="x" * 300)
            two.event("b", text="y" * 300)
    assert [e["agent"] for e in read_events(path)] == [0, 1] * 50


def test_long_field_values_are_truncated(tmp_path: Path) -> None:
    path = tmp_path / "t.jsonl"
    with EventLog(path, 0) as log:
        log.event(
            "e",
            text="x" * 10_000,
            many=list(range(1000)),
            huge=16**5000,
            nan=math.nan,
            odd=Path("/a"),
            d={1: {2: {3: 4}}},
        )
    (event,) = read_events(path)
    assert len(event["text"]) == LONGEST_TEXT and len(event["many"]) == LONGEST_LIST
    assert len(event["huge"]) == LONGEST_TEXT and event["nan"] is None and event["odd"] == "/a"
    assert path.stat().st_size < 4096


def test_an_incomplete_last_line_is_skipped(tmp_path: Path) -> None:
    path = tmp_path / "t.jsonl"
    path.write_text('{"event":"a"}\n{"event":')
    assert [e["event"] for e in read_events(path)] == ["a"]


def test_the_error_for_a_damaged_line_names_file_and_line_number(tmp_path: Path) -> None:
    path = tmp_path / "t.jsonl"
    path.write_text('{"event":"a"}\nnonsense\n')
    with pytest.raises(DataError, match=r"t\.jsonl, line 2"):
        list(read_events(path))


def test_a_missing_file_raises_data_error(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="No such file"):
        list(read_events(tmp_path / "none"))


def test_a_full_disk_stops_the_log_but_not_the_training(capfd: pytest.CaptureFixture[str]) -> None:
    with EventLog(Path("/dev/full"), 3) as log:
        log.event("step")
        log.event("step")
        assert not log.enabled
    assert capfd.readouterr().err == "stretto: agent 3 stopped writing its event log: No space left on device\n"


@pytest.mark.slow
def test_the_log_of_a_day_stays_below_20_megabytes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulates a possible event every 50 ms, each as long as a real pulse event."""
    now = [0.0]
    monkeypatch.setattr("stretto.core.event_log.time.monotonic", lambda: now[0])
    path, written = tmp_path / "t.jsonl", 0
    with EventLog(path, 0) as log:
        while now[0] < 86_400:
            now[0] += 0.05
            if log.due:
                written += 1
                if written == 1:
                    log.event(
                        "pulse", **{f"number{n}": n / 7 for n in range(20)}, ways={1: [0.1 / 7] * 3, 2: [0.1 / 7] * 3}
                    )
    assert written > 10_000 and written * path.stat().st_size < 20e6
