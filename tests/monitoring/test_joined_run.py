"""What is shown of a run of ``stretto join``."""

import io
import itertools
import math
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from rich.console import Console
from support.joined_logs import TimedRun

from stretto.cli import _output, _runs_on_hosts
from stretto.cli._machine_table import show_machines
from stretto.cli.status import _show_training
from stretto.cli.watch import _show, screen
from stretto.joined.protocol.ledger import Mark
from stretto.joined.protocol.reporting.history import Traffic
from stretto.joined.protocol.reporting.notices import Notices
from stretto.joined.protocol.reporting.progress import mean_loss
from stretto.joined.protocol.reporting.summary import describe_end
from stretto.joined.protocol.status import Report, Status
from stretto.launch.hosts.client import Contact
from stretto.monitoring import Run
from stretto.monitoring.events import parse_event
from stretto.monitoring.slow_links import find_slow_links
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
        ({"hooks": 0.02}, 2.4, ""),
        ({"exchange": 1.0}, 1.5, "50% of the machines' time went to exchanges"),
        ({"pause": 1.0}, 2.0, "50% of the machines' time went to pauses"),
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
    assert snapshot.trained == 80 * (30 + 30 + 19), "the first round after a return does not count"
    assert [(p.machine, p.begin, p.end) for p in snapshot.joined.periods if p.state == "lost"] == [(0, 11, 21)]


def test_a_lost_host_is_named_only_if_the_machines_do_not_name_it():
    timed = TimedRun().train(10)
    timed.write("host lost", -1, host="<b>0")
    assert [event.what for event in seen(timed).happenings] == ["host <b>0 is lost"]
    went = [event.what for event in seen(timed.train(5, without=0), (1,)).happenings if event.kind == "went"]
    assert len(went) == 1 and went[0].startswith("machine 0")


def test_a_spare_host_that_is_lost_together_with_a_machine_is_named():
    timed = TimedRun().train(10)
    for host in ("<b>0", "spare"):
        timed.write("host lost", -1, host=host)
    assert "host spare is lost" in [event.what for event in seen(timed.train(5, without=0), (1,)).happenings]


def test_a_spare_host_that_is_lost_while_a_script_fails_is_named():
    timed = TimedRun().train(10)
    timed.write("host lost", -1, host="spare")
    timed.train(1).events[-1]["overview"]["machines"][0]["state"] = "failed"
    happenings = [event.what for event in seen(timed, (2,)).happenings]
    assert happenings == ["host spare is lost", "the script of machine 0 (<b>0) has failed"]


def test_a_loss_is_shown_although_a_spare_takes_over_at_once():
    timed, said = TimedRun().train(10), []
    replaced = [*timed.statuses[:2], Status(label=3, machine=2, state="starting", host="d")]
    notices = Notices(said.append)
    for statuses in (timed.statuses, replaced, replaced):
        notices.on_statuses(statuses, [], timed.state, timed.config)
        timed.observers[0].on_statuses(statuses, timed.state, timed.config)
    for (line,) in (said, [event.what for event in seen(timed, (0,)).happenings]):
        assert line.startswith("machine 2 (<b>2) has left") and line.endswith("spare takes over as 2 (d)")


def test_the_terminal_has_a_row_for_each_machine():
    console = Console(file=io.StringIO(), width=80)
    console.print(screen(seen(TimedRun(exchange=1.0).train(5).train(5, without=0)), 80))
    text = " ".join(console.file.getvalue().split())
    assert "training loss 2.5, learning rate 0.003" in text and "agent" not in text
    assert "0 (<b>0) lost 33% 50 50% 5.0 MB 1 (<b>1) training, leads 33% 100 80 50%" in text


@pytest.mark.slow
@pytest.mark.parametrize("has_old_log", [True, False], ids=["returned", "replacement"])
def test_a_machine_shows_what_happened_while_it_was_away(has_old_log):
    timed = TimedRun().train(10).train(500, without=0)
    timed.events = [event for event in timed.events if has_old_log or event["agent"] != 0]
    timed.restart(0, sender=1).train(10).finish()
    own, other, merged = seen(timed, (0,)), seen(timed, (1,)), seen(timed)
    assert [e.what for e in own.happenings] == [e.what for e in other.happenings] == [e.what for e in merged.happenings]
    assert [own.began + event.at for event in own.happenings] == [1011, 1012, 1511]
    assert own.joined.now.speedup == pytest.approx(other.joined.now.speedup)
    assert max(b[0] - a[0] for a, b in itertools.pairwise(own.loss)) < 10
    assert len(timed.observers[1].recall().overviews) == 200


def test_the_speedup_says_if_it_covers_only_the_time_since_a_resume():
    assert "resumed" not in TimedRun().train(5).restart(2, sender=0).train(10).finish()[0]
    assert "since the run resumed" in TimedRun().train(5).restart(0).restart(1).restart(2).train(10).finish()[0]


def test_a_short_power_cut_is_shown_and_the_steps_go_on_although_the_scripts_count_anew():
    timed = TimedRun().train(15)
    timed.time, timed.rounds = timed.time + 10, [0, 0, 0]
    picture = seen(timed.restart(0).restart(1).restart(2).train(12))
    assert [event.what for event in picture.happenings] == ["the run continues from its saved state of step 150"]
    assert picture.joined.now.step == 240 and not any(one.begin < 20 < one.end for one in picture.joined.periods)


def test_a_slow_first_round_lowers_the_speedup():
    assert "about 2.0 times" in TimedRun().train(1, delay=10).train(20).finish()[0]


def test_the_wait_for_a_lost_machine_is_put_down_to_its_loss():
    advice = TimedRun().train(27).train(1, delay=10).train(3, without=0).finish()[1]
    assert advice.startswith(("27%", "28%")) and "machines that were lost" in advice, "11 of 40 seconds"


def test_the_last_loss_is_the_mean_of_the_last_tenth_of_the_steps():
    timed = TimedRun().train(37, loss=2.0).train(3, loss=1.0)
    assert timed.finish()[0].endswith("from step 360 on, the training loss was about 2.4")


def test_the_loss_of_a_machine_counts_by_its_work():
    assert mean_loss([Report(steps=4, loss=1.0, loss_weight=3.0), Report(steps=4, loss=5.0, loss_weight=1.0)]) == 2


def test_the_evaluations_are_the_leaders_and_each_is_drawn_once():
    timed = TimedRun().train(4, evaluation=(20, 7.0)).train(4, without=0, evaluation=(20, 7.0))
    snapshot = seen(timed.train(4, evaluation=(90, 5.0)).train(2, evaluation=(130, math.nan)))
    [curve] = [one for one in snapshot.metrics if one.name == "evaluation loss"]
    assert [point[1:] for point in curve.points] == [(20, 7.0), (90, 6.0)] and curve.nonfinite_step == 130


def test_the_status_says_whether_the_model_is_the_scripts_own(capsys):
    events = TimedRun().train(5, evaluation=(20, 7.0)).events
    _show_training(_output.console(None), [*map(parse_event, events)], "running")
    text = " ".join(capsys.readouterr().out.split())
    assert "not the script's own model (local steps). So far they" in text and "evaluation loss 7 at step 20" in text


@pytest.mark.parametrize(
    ("exchange", "rates", "slow"),
    [(1.0, (1e6, 1e8), [(0, 1)]), (1.0, (1e6, 1e6), [(0, 1), (0, 2)]), (0.0, (1e6, 1e8), []), (1.0, (1e7, 1e8), [])],
    ids=["one", "all", "nobody waits", "they wait for something else"],
)
def test_a_link_is_marked_only_if_it_slows_the_training(exchange, rates, slow):
    ways = [(0, to, 0.001, rate, 0.02) for to, rate in enumerate(rates, 1)]
    assert find_slow_links(replace(seen(TimedRun(exchange=exchange).train(10)), ways=ways)) == slow


def test_a_narrow_terminal_loses_no_words(monkeypatch, capsys):
    for name, value in {"FORCE_COLOR": "1", "TERM": "xterm", "COLUMNS": "60"}.items():
        monkeypatch.setenv(name, value)
    timed = TimedRun(exchange=1.0).train(10)
    timed.finish()
    _show(_output.console(None), lambda: seen(timed))
    assert "or more free CPU cores" in " ".join(capsys.readouterr().out.split())


def test_the_status_has_what_only_the_hosts_report_once(capsys):
    timed = TimedRun().train(5)
    for name in ("host lost", "host lost", "host back"):
        timed.write(name, -1, host="spare")
    _show_training(_output.console(None), [parse_event(event) for event in timed.events], "running")
    text = capsys.readouterr().out
    assert text.count("host spare is lost") == text.count("host spare is back") == 1


def test_the_status_has_the_losses_and_the_time_of_an_epoch(capsys):
    events = [parse_event(e) for e in TimedRun().train(5).train(5, without=0).events if e["event"] == "training"]
    now, stepped_at = _show_training(_output.console(None), events, "running")
    assert (now.step, stepped_at) == (90, 1011)
    text = capsys.readouterr().out
    assert "0:11 left in the epoch, 0:20 for each further one" in text and "0 (<b>0) has left or is lost" in text


@pytest.mark.parametrize(("command", "seconds"), [(["python"], 4), ([], 60)])
def test_a_silent_host_is_awaited_only_if_no_other_one_has_its_events(monkeypatch, command, seconds):
    run = SimpleNamespace(job=SimpleNamespace(command=command), present={0, 1}, hosts=[SimpleNamespace(agents=1)] * 2)
    contacts, waits = {0: Contact(), 1: Contact(is_running=True, is_current=True)}, []
    client = SimpleNamespace(run=run, awaited=contacts, is_current=False, receive=lambda: waits.append(1))
    monkeypatch.setattr(_runs_on_hosts, "time", SimpleNamespace(monotonic=lambda: len(waits)))
    assert len([*itertools.islice(_runs_on_hosts.catch_up(client), 60)]) == seconds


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


@pytest.mark.parametrize(("position", "is_said"), [(1600, False), (800, True)])
def test_a_script_has_ended_early_only_if_its_share_is_not_trained(position, is_said):
    timed, said = TimedRun().train(10).train(2, without=2), []
    shares = timed.state.data.shards
    shares[2] = replace(shares[2], mark=Mark(0, position))
    notices = Notices(said.append)
    for _ in range(3):
        notices.on_statuses(
            [*timed.statuses, Status(label=2, machine=2, state="finished")], [], timed.state, timed.config
        )
    assert ["has ended early" in line for line in said] == [True] * is_said


@pytest.mark.parametrize(("epoch", "is_said"), [(0, False), (3, True)])
def test_the_last_lines_say_if_the_script_has_ended_before_it_came_to_new_data(epoch, is_said):
    timed = TimedRun().train(20)
    shares = timed.state.data.shards
    shares[0] = replace(shares[0], mark=Mark(epoch, 1600))
    lines = describe_end([replace(timed.statuses[0], state="finished", global_step=5)], timed.state, timed.config)
    assert any("the run has failed" in str(line) for line in lines) == is_said


def test_the_traffic_of_the_whole_run_is_shown_also_by_a_machine_that_has_returned():
    joined = seen(TimedRun().train(10).restart(2, sender=0).train(20), (2,)).joined
    assert joined.traffic == "the machines have sent 90.0 MB in all, lately 10.8 GB an hour"
    Console(file=(out := io.StringIO()), width=100).print(show_machines(joined.now))
    assert joined.traffic in out.getvalue() and out.getvalue().count("30.0 MB") == 3


def test_the_traffic_includes_spares_and_what_a_machine_has_sent_before_its_restart():
    traffic = Traffic()
    for label, machine, sent in (0, 0, 70), (0, 0, 100), (0, 0, 5), (1, None, 20), (1, 0, 21):
        traffic = traffic.after([Status(label=label, machine=machine, state="stepping", host="a", sent=sent)])
    assert (traffic.sent[0], traffic.total) == (106, 126)


def test_the_last_lines_of_imitated_machines_claim_no_speedup():
    timed = TimedRun().train(30)
    timed.statuses = [replace(status, host="") for status in timed.statuses]
    assert timed.finish()[0].startswith("the result; the scripts waited 0% of their time")


def test_outages_that_follow_each_other_are_each_listed_once():
    timed = TimedRun().train(3)
    for _ in range(4):
        timed.train(10, without=2).write("host lost", -1, host="c")
        timed.train(5, without=2).write("host back", -1, host="c")
        timed.train(22)
    assert [event.kind for event in seen(timed).happenings] == ["went", "came"] * 4
