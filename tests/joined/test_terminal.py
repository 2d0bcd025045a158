"""A terminal for all machines shows the leader's output, the errors of the others, and one line for each event."""

import os
import sys
import time
from types import SimpleNamespace

import pytest

from stretto.hooks.settings import Options
from stretto.joined.protocol.leadership import find_shown
from stretto.joined.protocol.reporting.notices import Notices
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.sharing import AllReduceState
from stretto.joined.protocol.status import Status
from stretto.launch.display import Display
from stretto.launch.hosts.client import Contact
from stretto.launch.hosts.reporter import Reporter
from stretto.launch.hosts.run import AgentStatus, HostStatus
from stretto.launch.hosts.ssh import HostError, NoAnswer
from stretto.launch.output import HeldTraceback, StopFilter, kind_of
from stretto.launch.process_poller import ProcessPoller
from stretto.launch.roles import Role, RoleFile, Selection

CONFIG = RunConfig(options=Options(), machines=3)
NOW = "2026-01-01T00:00:00.000+00:00"


def follow(folder, code, *, fails=False, is_brief=True):
    """Return what is shown of a machine that does not lead."""
    shown = []
    display = Display(lambda line, _: shown.append(line), is_brief=is_brief)
    file = RoleFile(folder, 1)
    selection = Selection(file, display.show_kind)
    with ProcessPoller(display.show, print) as poller:
        run = poller.start([sys.executable, "-Sc", code], os.environ, selection=selection)
        while not run.group.has_exited():
            time.sleep(0.01)
        file.save(Role(is_shown=False, failures=int(fails)))
        poller.poll()
        poller.show_traceback(run)
    return shown


def test_of_another_script_only_errors_and_messages_of_stretto_are_shown(tmp_path):
    lines = ["loss 0.3", "Test Error: 4%", "ERROR:root:no disk", "OSError: no disk", "stretto: a hint"]
    lines += ["Error saving the model", "AssertionError", "CUDA error: out of memory", "\x1b[31mERROR\x1b[0m no disk"]
    assert follow(tmp_path, f"[*map(print, {lines})]") == lines[2:]


def test_a_traceback_that_a_script_logs_and_survives_is_whole(tmp_path):
    lines = ["loss 0.3", "Traceback (most recent call last):", "  a frame", "BadShard: 7", "loss 0.2"]
    assert follow(tmp_path, f"[*map(print, {lines})]") == lines[1:-1]


@pytest.mark.parametrize("fails", [True, False])
def test_a_traceback_is_whole(tmp_path, fails):
    shown = follow(tmp_path, r"raise ValueError('first\nsecond')", fails=fails)
    assert shown[0].startswith("Traceback") and shown[-2:] == ["ValueError: first", "second"]


def test_a_failure_without_a_traceback_shows_the_last_lines(tmp_path):
    code = "[*map(print, range(50))]; raise SystemExit('no data')"
    assert follow(tmp_path, code, fails=True) == [*map(str, range(41, 50)), "no data"]
    assert follow(tmp_path, code, fails=True, is_brief=False) == [*map(str, range(50)), "no data"]


def test_a_failure_shows_a_long_traceback_from_standard_output(tmp_path):
    lines = ["loss 0.3", "╭─ Traceback \x1b[2m(most recent call last) ─╮", *["│ a frame"] * 50]
    assert follow(tmp_path, f"[*map(print, {lines})]", fails=True) == lines[1:]


def test_an_error_of_all_machines_is_shown_once_but_each_traceback_is_whole():
    shown = []
    display = Display(lambda line, _: shown.append(line), is_brief=True)
    for machine in range(2):
        for text in ("usage: train.py", "Traceback (most recent call last):", "  a frame", f"Error{machine}", "bye"):
            display.show(f"{machine}| {text}", True)
    assert shown[5:] == ["1| Traceback (most recent call last):", "1|   a frame", "1| Error1"]


def test_after_a_stop_only_an_error_of_the_script_s_own_is_left_of_its_tracebacks():
    lines = ["saving", "[rank1]: Traceback (most recent call last):", "[rank1]:   a frame", "KeyboardInterrupt", ""]
    lines += ["During handling of the above exception, another exception occurred:", "OSError: the disk is full"]
    stop = StopFilter()
    kinds = {line: kind_of(stop.mark(f"0| {line}", "0| "), True) for line in lines}
    assert [line for line, kind in kinds.items() if kind == "err"] == ["saving", "OSError: the disk is full"]


@pytest.mark.parametrize(
    ("ending", "is_shown"),
    [
        ([], False),
        (["api.SignalException: got signal: 15"], False),
        (["KeyError: 1"], True),
        (["KeyError: 1", "Traceback (most recent call last):", "    g()", "api.SignalException: got signal: 15"], True),
    ],
)
def test_a_traceback_from_before_a_stop_is_shown_only_if_it_has_an_error_of_its_own(ending, is_shown):
    held = HeldTraceback()
    held.filter(["Traceback (most recent call last):", "    log()", "OSError: an earlier one"], 0.0)
    held.release()
    held.filter(["Traceback (most recent call last):", '  File "weakref.py", line 666', "    f()", *ending], 0.0)
    assert {kind_of(line, True) for line in StopFilter().release(held, "")} == {"err" if is_shown else "quiet-err"}


def test_the_prefix_of_a_replacement_is_the_number_of_the_machine_that_it_replaces(tmp_path):
    shown = []
    selection = Selection(file := RoleFile(tmp_path, 3), print)
    file.save(Role(machine=1))
    with ProcessPoller(lambda line, _: shown.append(line), print) as poller:
        poller.start([sys.executable, "-Sc", "print('loss')"], os.environ, prefix="3| ", selection=selection)
        while not poller.poll():
            pass
    assert shown == ["1| loss"]


def statuses(*states):
    return [Status(label=m, machine=m, state=state, host="abc"[m]) for m, state in enumerate(states) if state]


@pytest.mark.parametrize(
    ("leader", "first", "shown"),
    [(2, "stepping", 2), (0, "finished", 0), (0, "failed", 1), (0, "", 1), (None, "starting", 1)],
)
def test_the_leader_is_shown_and_else_a_script_that_trains(leader, first, shown):
    assert find_shown(statuses(first, "stepping", "waiting"), RunState(round=5, leader=leader), CONFIG).machine == shown


def test_each_loss_and_return_of_a_machine_or_a_spare_has_one_line():
    said = []
    notices = Notices(said.append)
    spare = Status(label=3, machine=None, state="spare", host="d")
    for third, spares in (("waiting", []), ("", []), ("", []), ("waiting", []), ("waiting", [spare]), ("waiting", [])):
        notices.on_statuses(statuses("waiting", "waiting", third) + spares, [], RunState(), CONFIG)
    assert [line.partition(".")[0] for line in said] == [
        "machine 2 (c) has left the run or is lost",
        "machine 2 (c) is back",
        "d has joined the run as a spare",
        "the spare d has left the run or is lost",
    ]


def test_a_resumed_run_says_once_how_it_all_reduces():
    said = []
    notices = Notices(said.append)
    notices.on_resume(80)
    state = RunState(round=5, all_reduce=AllReduceState(bits=4, sizes={32: 8000, 4: 1000}, step=81))
    for _ in range(2):
        notices.on_state(state, RunConfig(options=Options(), machines=3, division="batches"))
    assert len(said) == 2 and said[1].startswith("from step 81 on") and "quantized to 4 bits" in said[1]


def test_the_bar_stays_below_the_lines_and_is_erased_at_the_end(monkeypatch, capsys):
    monkeypatch.setattr("stretto.launch.display.has_terminal", lambda: True)
    with Display(lambda line, _: print(line, file=sys.stderr)) as display:
        display.set_bar("50%\x1b[A")
        display.set_progress("step 5")
        display.show("loss 0.3", False)
    assert capsys.readouterr().err.split("\r\x1b[K") == ["", "50%", "loss 0.3\n50%", ""]


def host(state="training"):
    return Contact(is_running=True, status=HostStatus(agents=(AgentStatus(0, state),)), heard_at=float("inf"))


DOWN = Contact(error=NoAnswer("", "no answer"))
OVERDUE = Contact(is_running=True)


def report(*moments, unheard=(), lines=(), is_brief=True):
    shown = []
    run = SimpleNamespace(outcome=None, names=lambda indices: ", ".join("ab"[i] for i in sorted(indices)))
    client = SimpleNamespace(run=run, unheard=unheard)
    reporter = Reporter(
        client, Display(lambda line, _: shown.append(line.removeprefix("stretto: ")), is_brief=is_brief)
    )
    for contacts in moments:
        client.contacts = client.awaited = dict(enumerate(contacts))
        client.errors = {index: one.error for index, one in enumerate(contacts) if one.error}
        reporter.report(lines)
    return shown


def test_a_broken_connection_is_mentioned_unless_the_hosts_report_the_loss():
    moments = (host(), DOWN), (host(), host())
    expected = ["cannot reach b (no answer); trying again", "connected to b again"]
    assert report(*moments) == report(*moments, unheard={1}, is_brief=False) == expected
    assert report(*moments, unheard={1}) == []


def test_the_reason_why_a_lost_host_cannot_return_is_shown():
    shown = report((host(), DOWN), (host(), Contact(error=HostError("", "it has no Stretto"))), unheard={1})
    assert shown == ["cannot reach b (it has no Stretto); trying again"]


def test_an_outage_of_the_launcher_has_one_line_and_so_has_its_end():
    shown = report((DOWN, OVERDUE), (DOWN, DOWN), (host(), DOWN), (host(), host()), unheard={0, 1})
    assert shown == ["cannot reach a, b (no answer); trying again", "connected to a, b again"]


@pytest.mark.parametrize(("other", "is_shown"), [(host(), False), (host("blocked"), True), (OVERDUE, True)])
def test_a_host_is_said_to_wait_only_while_no_other_trains(other, is_shown):
    assert report((other, host("blocked")), lines=[(1, f"{NOW} waiting b waits")]) == ["b waits"] * is_shown


def test_the_states_of_a_nested_bar_are_no_lines(tmp_path):
    assert follow(tmp_path, r"print('\r1/2\x1b[A\n\r2/2\x1b[A\ndone')", is_brief=False) == ["done"]
