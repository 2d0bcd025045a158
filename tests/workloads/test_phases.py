"""Long phases of ``stretto train`` show their progress and the time left."""

from __future__ import annotations

from queue import Queue
from typing import Any

import pytest
from support.jobs import SingleAgent

from stretto import workloads
from stretto.cli import _live_table, _output
from stretto.workloads import phases
from stretto.workloads.result import Progress
from stretto.workloads.train import evaluate, train


def test_a_phase_tells_the_time_left_or_else_the_time_so_far() -> None:
    assert phases.Phase("reading", 8, began=10.0, done=2).describe(40.0) == "reading: 25 %, 1:30 left"
    assert phases.Phase("reading", 0, began=10.0).describe(40.0) == "reading: 0:30 so far"


def test_an_evaluation_reports_while_a_batch_takes_long(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = Queue[str]()
    monkeypatch.setattr(phases.logger, "info", lambda _, line: lines.put(line))
    for name in ("_QUIET_SECONDS", "_LINE_INTERVAL", "_POLL_SECONDS"):
        monkeypatch.setattr(phases, name, 0.001)
    expected = ["evaluating: 0:", "evaluating: 50 %"]

    def wait_for_line(*_: Any) -> None:
        begin = expected.pop(0)
        assert any(lines.get(timeout=60).startswith(begin) for _ in range(10_000))

    workload = workloads.get("digits")
    data = workload.load(None)
    model = workload.model("mlp")
    model.register_forward_pre_hook(wait_for_line)
    with phases.reporting():
        evaluate(SingleAgent(), workload, model, data.test, data)
    assert not expected


def test_a_training_shows_how_much_is_done_and_left(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(_live_table, "LINE_INTERVAL", 0)
    told: list[Progress] = []
    train(SingleAgent(), workloads.get("digits"), "mlp", epochs=4, batch_size=1437, progress=told.append)
    _live_table.PlainLines(_output.console(None), "", 1).show(told[0])
    assert "; 25 % done, " in capsys.readouterr().out and told[-1].done == 1
