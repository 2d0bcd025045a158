"""``stretto compare`` shows the spread of the seeds, and calls no strategy better within it."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from support.jobs import job, outcome

from stretto.cli import compare, main
from stretto.workloads.result import Job, Result, combine

RUNS = {
    "allreduce": [(0.90, 5.0), (0.92, 6.0), (0.95, 7.0)],
    "local_sgd": [(0.88, 1.0), (0.89, 2.0), (0.90, 3.0)],
    "asp": [(0.89, 2.5), (0.91, 4.0), (0.93, 4.5)],
}
"""The accuracy and the seconds of each seed."""


@pytest.fixture
def compared(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path) -> Any:
    """Compares the strategies of ``RUNS`` without training, and returns the output and the page."""

    def launch(job: Job, *_: Any, **__: Any) -> Result:
        accuracy, seconds = RUNS[job.strategy][job.seed]
        return combine(job, [outcome(0, accuracy=accuracy, seconds=seconds)])

    def run(*options: str) -> tuple[str, str]:
        with pytest.raises(SystemExit):
            main(["compare", "--strategies", ";".join(RUNS), "--out", str(tmp_path / "page.html"), *options])
        return capsys.readouterr().out, (tmp_path / "page.html").read_text()

    monkeypatch.setattr(compare, "launch", launch)
    return run


def test_the_page_and_the_terminal_call_a_strategy_better_only_beyond_the_spread(compared: Any) -> None:
    for text in compared():
        assert "92.0 (90.0 to 95.0)" in text and "2.0 (1.0 to 3.0)" in text
        assert "Accuracy: the differences are within the spread of the seeds" in text
        assert "each run of local_sgd was faster than each run of allreduce. Its difference to asp is within" in text


def test_two_seeds_show_their_range_but_decide_nothing(compared: Any) -> None:
    for text in compared("--seeds", "2"):
        assert "91.0 (90.0 to 92.0)" in text and "No strategy is called better" in text and "faster" not in text


def test_a_strategy_that_missed_the_target_is_not_called_faster(compared: Any) -> None:
    _, page = compared("--target", "0.885")
    assert "each run of asp was faster than each run of allreduce" in page and "Accuracy:" not in page
    assert 'local_sgd <span class="word">(runs that missed the target: 1)' in page


def test_the_target_is_named_also_if_only_one_strategy_reached_it(compared: Any) -> None:
    for text in compared("--target", "0.895"):
        assert "Target: an accuracy of 89.5 %. Each run of allreduce reached it." in text
        assert "2 runs of local_sgd and 1 run of asp missed it." in text


def test_a_time_limit_is_no_result(compared: Any) -> None:
    assert "Time:" not in "".join(compared("--seconds", "7"))


def test_the_bytes_of_asynchronous_agents_are_those_of_a_step_of_all() -> None:
    result = combine(job(), [outcome(0, steps=400, allreduce_steps=100, sent_training=5000)])
    assert compare.make_row("asp", [result]).sent.median == 50


def test_a_strategy_without_a_codec_has_no_ratio(compared: Any) -> None:
    assert re.search(r"local_sgd +0\.9 +- ", compared()[0])
