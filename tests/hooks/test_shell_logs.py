"""A log to which a restarted shell script appends gets each line once, and loses none. No shell runs here."""

from pathlib import Path

import pytest

from stretto.hooks.files.shell_logs import ShellLogs
from stretto.hooks.files.shell_scripts import find_appended

LOG = Path("results.txt")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def append(text, log=LOG):
    with log.open("a") as file:
        file.write(text)


def start(*turns, during_python="", is_killed=False, first_fold=1, pattern=LOG, empties=False):
    """A Python process runs between two turns of the shell."""
    machine = ShellLogs(".")
    machine.begin_command([str(Path(pattern).resolve())])
    if empties:
        LOG.write_text("")
    append(turns[0])
    for fold, text in enumerate(turns[1:], first_fold):
        (python := ShellLogs(".")).end_turn(["train.py", str(fold)])
        append(during_python)
        python.begin_turn()
        append(text)
    if not is_killed:
        machine.end_turn()


def test_each_start_adds_only_the_lines_that_are_new():
    append("of an earlier run\n---\n")
    turns = ("---\n", "fold 1: 0.9\n---\n", "fold 2: 0.9\n---\n")
    for count in (1, 2, 1, 2):
        start(*turns[:count])
    start(*turns)
    assert LOG.read_text() == "of an earlier run\n---\n" + "".join(turns)


def test_a_job_that_is_stopped_in_the_middle_of_a_turn_goes_on_there():
    start("a\n")
    start("a\nb\n", "c\n")
    assert LOG.read_text() == "a\nb\nc\n"


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("Sat Jan  9 15:52:21 UTC 2027", "Sun Jan 10 01:02:03 UTC 2027"),
        ("2027-01-09T15:52:21+00:00", "2027-01-10T01:02:03+00:00"),
        ("20270109_155221", "20270110_010203"),
        ("Sat 09 Jan 2027 03:52:21 PM UTC", "Sun 10 Jan 2027 01:02:03 AM UTC"),
        ("1799509941", "1799542923"),
        ("took 3051 s", "took 0 s"),
    ],
)
def test_a_line_keeps_the_time_of_its_first_start(first, second):
    start(f"{first} fold 1\n")
    start(f"{second} fold 1\n", "fold 2\n")
    assert LOG.read_text() == f"{first} fold 1\nfold 2\n"


@pytest.mark.parametrize(
    ("first", "second"), [("fold 1", "fold 2"), ("0.20270109", "0.20270110"), ("1:53.2", "2:51.0")]
)
def test_a_line_with_other_numbers_is_kept(first, second):
    start(f"{first}\n")
    start(f"{second}\n")
    assert LOG.read_text() == f"{first}\n{second}\n"


def test_the_lines_of_other_jobs_and_of_python_stay_although_they_are_the_same():
    start("done\n", "", during_python="done\n")
    append("done\n")
    start("done\n", "last\n", during_python="done\n")
    assert LOG.read_text() == "done\n" * 4 + "last\n"


def test_a_log_that_the_script_empties_gets_all_its_lines_again():
    start("---\n", "---\n", empties=True)
    start("---\n", "---\n", "---\n", empties=True)
    assert LOG.read_text() == "---\n" * 3


def test_a_header_that_only_a_new_log_gets_displaces_no_line():
    start("header\nbegins\n", "fold 1\n")
    start("begins\n", "fold 1\n", "fold 2\n")
    assert LOG.read_text() == "header\nbegins\nfold 1\nfold 2\n"


def test_a_script_that_skips_a_finished_fold_loses_no_line_of_the_next_one():
    start("", "done\n")
    start("", "done\n", first_fold=2)
    assert LOG.read_text() == "done\n" * 2


def test_what_another_job_appends_after_a_kill_is_not_taken_for_the_shell_s_own():
    start("", is_killed=True)
    append("finished\n")
    start("finished\n")
    assert LOG.read_text() == "finished\n" * 2


@pytest.mark.parametrize("is_of_other_job", [False, True])
def test_a_wildcard_stands_only_for_a_log_that_the_shell_has_created(is_of_other_job):
    if is_of_other_job:
        LOG.touch()
    for _ in range(2):
        start("waiting\n", pattern="*.txt")
    assert LOG.read_text() == "waiting\n" * (1 + is_of_other_job)


def test_a_process_that_another_one_has_started_does_not_begin_a_turn():
    for _ in range(2):
        ShellLogs(".").begin_command([str(LOG.resolve())])
        ShellLogs(".").end_turn()
        (inner := ShellLogs(".")).end_turn()
        inner.begin_turn()
        append("of the training\n")
        ShellLogs(".").end_turn()
    assert LOG.read_text() == "of the training\n" * 2


@pytest.mark.parametrize(
    ("text", "log"),
    [
        ("echo a >>log.txt", "log.txt"),
        ("date | tee -a 'my log.txt'", "my log.txt"),
        ('OUT=${2:-runs}\nLOG="$OUT/$1.txt"\necho a >> "$LOG"', "runs/first.txt"),
        ('for fold in 1 2; do echo a >> "fold_${fold}_$(date +%s).txt"; done', "fold_*_*.txt"),
        ('cd "$(dirname "$0")"\necho a >> log.txt', "scripts/log.txt"),
        ("cd runs && echo a >> $JOB.txt", "runs/7.txt"),
        ("(cd runs/fold$fold && echo a >> log.txt)", "runs/fold*/log.txt"),
        ("sh scripts/inner.sh", "inner.txt"),
    ],
)
def test_the_logs_are_found_in_the_text_of_a_shell_script(text, log):
    Path("scripts").mkdir()
    Path("scripts/run").write_text(f"#!/usr/bin/env bash\n{text}\n")
    Path("scripts/inner.sh").write_text("echo a >> inner.txt")
    assert str(Path(log).resolve()) in find_appended(["scripts/run", "first"], {"JOB": "7"})


def test_a_comment_and_an_unknown_name_yield_no_log():
    Path("run.sh").write_text('# echo a >> old.txt\necho a >> "$(mktemp)"\npython train.py')
    assert not find_appended(["bash", "run.sh"], {})
