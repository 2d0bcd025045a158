"""The web page of a run, in a real browser."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from support.joined_logs import TimedRun
from support.written_logs import event as written
from support.written_logs import large_run, pulse, run, write_log

from stretto.monitoring import Event, Run, RunServer, Tail, page, serve

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
pytestmark = [
    pytest.mark.network,
    pytest.mark.skipif(CHROMIUM is None, reason="there is no browser; apt install chromium"),
]


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    playwright = pytest.importorskip("playwright.sync_api", reason="pip install playwright")
    with playwright.sync_playwright() as play:
        found = play.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
        yield found
        found.close()


def opened(browser: Any, address: str, **context: Any) -> tuple[Any, list[str]]:
    """Open the page; return it with a list of errors that is filled later."""
    tab, errors = browser.new_context(**context).new_page(), list[str]()
    tab.on("pageerror", lambda error: errors.append(str(error)))
    tab.on("console", lambda line: errors.append(line.text) if line.type == "error" else None)
    tab.on("request", lambda request: errors.append(request.url) if not request.url.startswith(address[:16]) else None)
    tab.goto(address)
    return tab, errors


@pytest.mark.sampled(1)
@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("width", [360, 1280])
def test_a_saved_report_shows_everything(browser: Any, tmp_path: Path, width: int, scheme: str) -> None:
    a_run = Run("a run")
    for event in run(work=0.018):
        a_run.add_event(event)
    path = tmp_path / "run.html"
    path.write_text(page(a_run.snapshot()))
    tab, errors = opened(
        browser, path.as_uri(), viewport={"width": width, "height": 800}, color_scheme=scheme, offline=True
    )
    assert tab.get_by_role("heading", name="a run").is_visible()
    assert tab.get_by_role("img", name="Loss over time").is_visible()
    assert "agent 3 computes 1.8 times as long" in tab.inner_text("#slow")
    assert "agents <wait> too long" in tab.inner_text("#happened")
    assert tab.get_by_role("rowheader", name="3").is_visible()
    assert tab.get_by_role("img", name="waiting for agent 3").count() == 3
    assert tab.evaluate("document.documentElement.scrollWidth <= innerWidth"), "nothing is cut off at the side"
    assert not [url for url in errors if not url.startswith("data:")]


def test_the_page_of_joined_machines_shows_a_loss_and_a_return(browser: Any, tmp_path: Path) -> None:
    a_run, path = Run("a run"), tmp_path / "run.html"
    assert all(map(a_run.add_event, TimedRun().train(10).train(20, without=0).train(5).events))
    path.write_text(page(a_run.snapshot()))
    tab, errors = opened(browser, path.as_uri(), viewport={"width": 360, "height": 800})
    assert tab.get_by_role("rowheader").all_inner_texts() == ["0 (<b>0)", "1 (<b>1)", "2 (<b>2)"]
    for name in ("lost from 11 s to 31 s", "leading from 12 s", "Training loss over time", "learning rate in use"):
        assert tab.get_by_role("img", name=name).is_visible(), name
    text = tab.inner_text("body")
    assert "Not the script's own model (local steps)" in text
    assert "as the fastest machine alone" in text and "went to machines that were lost" in text and "agent" not in text
    assert tab.evaluate("document.documentElement.scrollWidth <= innerWidth")
    assert not [url for url in errors if not url.startswith("data:")]


TEXTS = [
    "<b>0</b>",
    "</script><script>throw 1</script>",
    "</title></svg><img src=x onerror='throw 2'>",
    '" onmouseover="throw 3" x="',
    "' autofocus onfocus='throw 4",
    "[bold]a[/bold] {{b}} ${c} `d`",
    "&lt;i&gt; &amp; \\u003c",
    "訓練 обучение אימון تدريب 🚀",
    "constructor __proto__ \u2028",
]


def test_text_from_the_log_is_never_markup(browser: Any, tmp_path: Path) -> None:
    a_run = Run(TEXTS[0])
    for one in run():
        a_run.add_event(one)
    plain, span = a_run.snapshot(), a_run.snapshot().spans[0]
    agents = [replace(plain.agents[0], label=text, parts={text: 1.0}, lately={text: 1.0}) for text in TEXTS]
    changed = replace(
        plain,
        strategy=TEXTS[1],
        slow=TEXTS[2],
        agents=agents,
        ways=[(text, TEXTS[0], 0.1, 1e6, 0.0) for text in TEXTS],  # type: ignore[misc]
        spans=[replace(span, strategy=text) for text in TEXTS],
        happenings=[Event(1.0, "decided", text) for text in TEXTS],
    )
    path = tmp_path / "run.html"
    path.write_text(page(changed), encoding="utf-8")
    tab, errors = opened(browser, path.as_uri())
    assert tab.title().startswith(TEXTS[0]) and tab.inner_text("h1") == TEXTS[0]
    assert tab.text_content("#facts").startswith(TEXTS[1]) and tab.text_content("#slow").endswith(TEXTS[2])
    for place in ("#agents th", "#happened li span", "#strategies li", "#ways svg text"):
        found = tab.locator(place).all_text_contents()
        assert sorted(found) == sorted(TEXTS), place
    assert tab.locator("main :is(img, script, b, i:not(.key i)), [onmouseover], [onfocus]").count() == 0
    assert not [line for line in errors if not line.startswith("data:")]


def test_metrics_and_settings_stay_text_and_the_pointer_shows_a_value(browser: Any, tmp_path: Path) -> None:
    a_run, values = Run("a run"), {text: [[100, 0.25], [200, -0.5]] for text in TEXTS}
    logged = [written("log", 0, 5.0, step=250, values=values), written("settings", 0, 5.0, values={TEXTS[1]: TEXTS[2]})]
    assert all(map(a_run.add_event, [*run(), *logged]))
    path = tmp_path / "run.html"
    path.write_text(page(a_run.snapshot()), encoding="utf-8")
    tab, errors = opened(browser, path.as_uri(), viewport={"width": 400, "height": 800})
    assert tab.locator("#metrics bdi").all_text_contents() == TEXTS
    assert tab.locator("#settings *").all_text_contents() == TEXTS[1:3]
    tab.get_by_label("steps", exact=True).check()
    tab.locator("#metric-0").hover(position={"x": 200, "y": 50})
    assert tab.inner_text("#tip").startswith("0.25 at step 100")
    assert tab.evaluate("document.documentElement.scrollWidth <= innerWidth")
    assert not [line for line in errors if not line.startswith("data:")]


def test_the_page_works_with_the_keyboard(browser: Any, tmp_path: Path) -> None:
    a_run = Run("a run")
    for event in run():
        a_run.add_event(event)
    path = tmp_path / "run.html"
    path.write_text(page(a_run.snapshot()))
    tab, _ = opened(browser, path.as_uri())
    tab.keyboard.press("Tab")
    tab.keyboard.press("ArrowRight")
    tab.get_by_role("img", name="Loss over samples").wait_for()


def test_the_page_follows_a_running_training(browser: Any, tmp_path: Path) -> None:
    events = [event for event in run() if event["event"] != "leave"]
    path = write_log(tmp_path / "run.jsonl", events)
    with serve(RunServer(Run("a run"), Tail(path))) as address:
        tab, errors = opened(browser, address)
        tab.get_by_text("live").wait_for()
        with path.open("ab") as file:
            file.write(write_log(tmp_path / "more", [pulse(0, 9.0, step=4321)]).read_bytes())
        tab.get_by_text("4,321").first.wait_for()
        assert not [url for url in errors if not url.startswith("data:")]
        tab.close()


@pytest.mark.proof
def test_a_large_run_is_drawn_within_a_frame(browser: Any, tmp_path: Path) -> None:
    """64 agents, 100,000 steps. (On a slow machine a frame may take longer, so much more is allowed here; what it
    takes is measured by benchmarks/monitoring/costs.py.)"""
    path = tmp_path / "run.html"
    path.write_text(page(large_run().snapshot()))
    tab, _ = opened(browser, path.as_uri())
    draw = "() => { const begin = performance.now(); draw(); return performance.now() - begin; }"
    assert min(tab.evaluate(draw) for _ in range(2)) < 1000  # (the others may have waited for the processor)
