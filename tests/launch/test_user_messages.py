"""A message reaches the launcher as a value, and becomes a sentence in the words of its command."""

import logging
import os
import sys

import pytest

from stretto.core.logging import logger
from stretto.core.user_messages import PIPE_VARIABLE, JoinedLate, ModelLost, TrainingWaits, decode, report
from stretto.core.words import Words
from stretto.launch.display import Display
from stretto.launch.output import MessagePipe
from stretto.launch.supervisor import Supervisor

HOSTS = {0: "a", 1: "b", 2: "c"}
SEND = """
import json, os, sys
def send(kind, **fields):
    with open(os.environ["STRETTO_MESSAGES"], "w") as pipe:
        print(json.dumps({"kind": kind, **fields}), file=pipe)
"""


def run_machines(code, count=1, *, is_brief=True):
    """Return the lines of the terminal, without the numbers before them."""
    shown = []
    display = Display(lambda line, _: shown.append(line[3:]), is_brief=is_brief)
    with Supervisor(display.show, piped=True, runs_commands=True) as run:
        for label in range(count):
            run.start(label, [sys.executable, "-Sc", SEND + code], {"STRETTO_STATE": str(run.folder)})
        run.wait()
    return shown


@pytest.fixture
def pipe(tmp_path, monkeypatch):
    monkeypatch.setattr(logger, "filters", [])  # (a simulation in this process leaves one)
    pipe = MessagePipe(tmp_path / "messages")
    monkeypatch.setenv(PIPE_VARIABLE, str(pipe.path))
    yield pipe
    pipe.close()


@pytest.mark.parametrize(
    ("words", "names", "remark"),
    [
        (Words(), "agents 0, 1", ""),
        (Words(is_joined=True, hosts=HOSTS, own_host="a"), "a, b", ""),
        (Words(hosts=HOSTS, own_host="a"), "agents 0, 1", " (agent 1 is on b)"),
    ],
)
def test_the_command_chooses_the_names(words, names, remark):
    assert TrainingWaits((1, 0)).describe(words) == f"training waits for {names} to report its progress{remark}"


def test_what_a_script_prints_is_neither_reworded_nor_hidden():
    lines = ["stretto: training waits for agent 1", "stretto: this machine has joined the run"]
    assert sorted(run_machines(f"for line in {lines}: print(line, file=sys.stderr)", 2)) == sorted(2 * lines)


def test_details_and_repeated_warnings_are_shown_only_on_request():
    code = "send('JoinedLate', step=3); send('CommonWarning', text='no /my agent 2')"
    lines = ["stretto: no /my agent 2", "stretto: this machine has joined the run"]
    assert run_machines(code, 2) == lines[:1]
    assert sorted(run_machines(code, 2, is_brief=False)) == sorted(2 * lines)


def test_a_message_stays_after_the_traceback_before_it():
    code = "try: 1 / 0\nexcept Exception: sys.excepthook(*sys.exc_info())\nsend('HostWarning', text='restarted')"
    assert run_machines(code)[-2:] == ["ZeroDivisionError: division by zero", "stretto: restarted"]


def test_a_message_that_the_launcher_gets_is_not_printed(pipe, capsys):
    report(JoinedLate(3))
    assert [*map(decode, pipe.read())] == [JoinedLate(3)] and not capsys.readouterr().err


def test_a_message_is_printed_if_the_launcher_is_gone(tmp_path, monkeypatch, capsys):
    os.mkfifo(tmp_path / "messages")
    monkeypatch.setenv(PIPE_VARIABLE, str(tmp_path / "messages"))
    report(JoinedLate(3))
    assert capsys.readouterr().err == "stretto: this agent has joined the run after step 3\n"


def test_the_handler_of_a_user_gets_all_sentences_and_the_launcher_only_the_loss_of_the_model(
    pipe, monkeypatch, capsys
):
    monkeypatch.setattr(logger, "handlers", [*logger.handlers, logging.StreamHandler(sys.stdout)])
    messages = [JoinedLate(3), ModelLost((0,))]
    for message in messages:
        report(message)
    assert capsys.readouterr().out.splitlines() == [*map(str, messages)]
    assert [*map(decode, pipe.read())] == messages[1:]
