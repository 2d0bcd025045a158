"""The page of ``examples/watch_agents_learn.py`` tells what happened by the figures of the runs."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from stretto.autotune.choices_page import choices_page
from stretto.autotune.choices_story import Story, Timeline, read_timeline

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
QUIET = ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-quic"]
RATES = [(0, 10e9), (3, 2e6), (15, 10e9)]
BEGAN = 1000.0


def timeline(folder: Path, strategy: str, first: str, steps: dict[int, int], *others: dict[str, Any]) -> Timeline:
    """Reads a log with a pulse at each of the seconds of ``steps``."""
    pulse = {"event": "pulse", "trained": 0, "loss": None, "memory": 0, "staleness": {}, "ways": {}, "seconds": 1}
    events = [{"event": "prepare", "at": -1, "strategy": first}, *others]
    events += [pulse | {"at": at, "step": step, "waiting": 0.5} for at, step in steps.items()]
    lines = (json.dumps(event | {"agent": agent, "wall": BEGAN + event["at"]}) for event in events for agent in (0, 1))
    (log := folder / "log").write_text("\n".join(lines))
    return read_timeline(log, strategy=strategy, began=BEGAN, seconds=max(steps), loss=0.1, accuracy=0.98)


@pytest.fixture
def story(tmp_path: Path) -> Story:
    review = {"event": "decide", "step": 0, "why": ""}
    events = (
        review | {"at": -1},
        review | {"at": 1, "waiting": 0.9, "rate": 1e8},
        review | {"at": 5, "waiting": 0.44, "rate": 4e5},
        {"event": "switch", "at": 5, "step": 150, "before": "diloco(8)", "strategy": "local_sgd(32)"},
        {"event": "switch", "at": 18, "step": 800, "before": "local_sgd(32)", "strategy": "diloco(8)"},
    )
    chosen = timeline(tmp_path, "auto(bandit)", "diloco(8)", {3: 140, 15: 640, 24: 1000}, *events)
    exact = timeline(tmp_path, "allreduce", "allreduce", {3: 140, 15: 146, 36: 1000})
    return Story(RATES, chosen, [exact, timeline(tmp_path, "diloco(8)", "diloco(8)", {25: 1000})])


def test_three_sentences_have_the_figures_of_the_runs(story: Story) -> None:
    measured, chosen, gained = story.sentences()
    assert "second 3 to 15, the link had 2 Mbit/s instead of 10 Gbit/s" in measured
    assert "waited up to 44% of the time, and a rate as low as 3.2 Mbit/s" in measured
    assert "every 32 steps) 2.0 s after the link had slowed down, and made 1 other change." in chosen
    assert "made 500 steps, against 6 by keeping allreduce and 480 by keeping the first choice" in gained
    assert "24 s, 12 s sooner than by keeping allreduce and about as soon as by keeping the first choice" in gained


def test_agents_that_did_nothing_and_lost_are_not_praised(story: Story) -> None:
    idle = replace(story.chosen, seconds=50, reviews=[], spans=story.chosen.spans[:1])
    page = choices_page(replace(story, chosen=idle))
    assert "did not review their strategy" in page and "made no change on the slow link" in page
    assert "14 s later than by keeping allreduce" in page


@pytest.mark.slow
@pytest.mark.skipif(CHROMIUM is None, reason="there is no browser; apt install chromium")
def test_all_charts_have_one_time_axis_in_a_browser(story: Story, tmp_path: Path) -> None:
    playwright = pytest.importorskip("playwright.sync_api", reason="pip install playwright")
    with playwright.sync_playwright() as play:
        tab = play.chromium.launch(executable_path=CHROMIUM, args=QUIET).new_context(offline=True).new_page()
        tab.set_content(choices_page(replace(story, chosen=replace(story.chosen, strategy="auto(<b>)"))))
        assert tab.locator("#story li").all_inner_texts() == story.sentences()
        assert "auto(<b>)" in tab.inner_text("header")
        for width in (360, 1280):
            tab.set_viewport_size({"width": width, "height": 800})
            slow_times = [chart.locator("rect").first.bounding_box() for chart in tab.get_by_role("img").all()]
            assert len(slow_times) == 5 and len({(round(box["x"]), round(box["width"])) for box in slow_times}) == 1
            assert tab.evaluate("document.documentElement.scrollWidth <= innerWidth"), "nothing is cut off at the side"


@pytest.mark.proof
def test_the_example_writes_its_page(tmp_path: Path) -> None:
    example = Path(__file__).parents[2] / "examples" / "watch_agents_learn.py"
    ended = subprocess.run([sys.executable, example], cwd=tmp_path, capture_output=True, text=True, check=False)
    if "cannot emulate its link" in ended.stderr:
        pytest.skip("needs iproute2 and user namespaces")
    assert not ended.returncode, ended.stderr
    assert "they ended all 1,000 steps" in ended.stdout and "What that gained" in (tmp_path / "agents.html").read_text()
