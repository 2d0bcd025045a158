"""What is shown of a run of ``stretto join``."""

import io
import math

import pytest
from rich.console import Console
from support.joined_logs import TimedRun

from stretto.cli.watch import screen
from stretto.monitoring import Run
from stretto.monitoring.events import parse_event
from stretto.monitoring.trackers.points import Points


def seen(timed, writers=(0, 1, 2), now=None):
    run = Run("a run")
    assert all(run.add_event(event) for event in timed.events if event["agent"] in (-1, *writers))
    return run.snapshot(now=now)


@pytest.mark.parametrize(
    ("given", "speedup", "advice"),
    [
        ({}, 3.0, ""),
        ({"is_divided": False}, 3.0, ""),
        ({"exchange": 1.0}, 1.5, "50% of the time went to exchanges"),
        ({"pause": 1.0}, 2.0, "50% of the time went to pauses"),
        ({"step_seconds": (0.1, 0.1, 0.3)}, 1.0, "waiting for machine 2 (<b>2). Next time use --share 3,3,1"),
    ],
    ids=str,
)
def test_the_last_lines_have_the_speedup_and_name_the_largest_waste(given, speedup, advice):
    summary, *rest = TimedRun(**given).train(30).finish()
    assert f"about {speedup} times as fast as the fastest machine alone" in summary
    assert advice in rest[0] if advice else not rest


@pytest.mark.parametrize(
    ("given", "left"), [({}, "0:10 left in the epoch"), ({"last_step": 1000}, "1:10 left"), ({"is_divided": False}, "")]
)
def test_the_time_left_reaches_only_as_far_as_is_known(given, left):
    assert seen(TimedRun(**given).train(31)).progress.describe_time_left() == left


@pytest.mark.parametrize("writers", [(1,), (2,), (0, 1, 2)], ids=str)
def test_any_machine_shows_the_whole_training_and_each_change_once(writers):
    timed = TimedRun().train(10).train(10, without=0).train(10)
    timed.finish()
    snapshot = seen(timed, writers)
    assert [event.what for event in snapshot.happenings] == [
        "machine 0 (<b>0) has left or is lost, after its step 100",
        "machine 1 (<b>1) leads from now on",
        "machine 0 (<b>0) is back",
    ]
    assert snapshot.trained == 80 * (30 + 30 + 18), "the first two rounds after a return do not count"
    assert [(p.machine, p.begin, p.end) for p in snapshot.joined.periods if p.state == "lost"] == [(0, 11, 21)]


def test_the_terminal_has_a_row_for_each_machine():
    console = Console(file=io.StringIO(), width=80)
    console.print(screen(seen(TimedRun(exchange=1.0).train(5).train(5, without=0)), 80))
    text = " ".join(console.file.getvalue().split())
    assert "loss in backward() 2.5, learning rate 0.003" in text and "agent" not in text
    assert "0 (<b>0) lost 33% 50 80 50% 1 (<b>1) training, leads 33% 100 80 50%" in text


def test_a_machine_that_has_left_does_not_say_what_the_others_do():
    timed = TimedRun().train(5)
    timed.write("leave", 1, failed=False)
    assert {row.state for row in seen(timed, (1,)).joined.now.machines} == {"unknown"}


def test_a_silent_run_promises_no_end():
    snapshot = seen(TimedRun().train(10), now=1100)
    assert snapshot.joined.silent_seconds == 90 and snapshot.progress.seconds_left is None


def test_a_loss_that_is_not_finite_replaces_the_last_good_one():
    snapshot = seen(TimedRun().train(5).train(2, loss=math.nan))
    assert snapshot.progress.loss is None and snapshot.metrics[0].nonfinite_step == 60


def test_quick_rounds_are_logged_once_a_second():
    assert len(TimedRun((0.001, 0.001)).train(300).events) <= 2 * 5


def test_trackers_get_the_loss_of_the_scripts():
    points = Points()
    found = [point for event in TimedRun().train(3).events for point in points.add(parse_event(event))]
    assert [(point.step, point.value) for point in found if point.name == "stretto/loss"] == [(10, 2.0), (20, 2.0)]
