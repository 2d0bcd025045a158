"""All that a user sees of some ordinary runs is in ``transcripts/``, so that a reviewer sees each new line.

With ``STRETTO_TEST_REWRITE=1``, the tests write those files anew.
"""

import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from stopped_jobs import real_pace_jobs as real_pace_jobs
from support import forked, scripted_policy
from support.launched_scripts import wait_until

pytestmark = [pytest.mark.network, pytest.mark.slow]
HERE = Path(__file__).parent
SSH = """
[ -e "$MARKS/$1 is down" ] && echo "ssh: connect to host $1 port 22: No route to host" >&2 && exit 255
export XDG_STATE_HOME="$(dirname "$0")/state-$1"; shift; exec sh -c "$*"
"""
VARYING = {
    r"(?<=step )\d+(,\d+)*": "<n>",
    r"(?<=epoch )\d+": "<n>",
    r"\b[\d.]+(?= (ms|s|MB|times)\b)": "<x>",
    r"(?m)^(stretto: step <n>.*\n)+(?=stretto: step <n>)": "",
    r"(?m)^\d\| stretto: step <n>.*\n": "",  # (a host says that after a minute)
}


class Session:
    """The commands of one user, and what they print."""

    def __init__(self, top):
        self.top = top
        self.text = ""
        self.start = forked.ForkedPopen

    def type(self, line, *, event="", note="", hidden=()):
        """``hidden``: options that only imitate the hosts."""
        words = [sys.executable if word == "python" else word for word in shlex.split(line)]
        environ = os.environ | {"EVENT": event, "MARKS": str(self.top)}
        with (self.top / "said").open("w") as log:
            process = self.start(
                [sys.executable, "-m", "stretto.cli", words[1], *hidden, *words[2:]],
                env=environ,
                stdout=log,
                stderr=log,
            )
            (self.top / "launcher").write_text(str(process.pid))
            code = process.wait()
        self.text += f"$ {line}{note and f'    # {note}'}\n{(self.top / 'said').read_text()}[exit code {code}]\n\n"

    def check(self, name):
        text = self.text.replace(str(self.top), "/home/me").replace(f"({socket.gethostname()})", "(laptop)")
        for number, run in enumerate(dict.fromkeys(re.findall(r"\d{8}-\d{6}-train-\w{4}", text)), 1):
            text = text.replace(run, f"<name {number}>")
        for pattern, replacement in VARYING.items():
            text = re.sub(pattern, replacement, text)
        path = HERE / "transcripts" / f"{name}.txt"
        if os.environ.get("STRETTO_TEST_REWRITE"):
            path.write_text(text.rstrip() + "\n")
        assert text.rstrip() == path.read_text().rstrip()

    def list_processes(self):
        found = []
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                found += [process] * (process.environ().get("MARKS") == str(self.top))
        return found


@pytest.fixture
def session(real_pace_jobs, tmp_path, monkeypatch):
    (project := tmp_path / "project").mkdir()
    shutil.copy(HERE / "told_script.py", project / "train.py")
    monkeypatch.chdir(project)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setattr("stretto.joined.protocol.reporting.progress._FIRST_LINE_SECONDS", float("inf"))
    session = Session(tmp_path)
    yield session
    try:
        wait_until(lambda: not session.list_processes())
    finally:
        for process in session.list_processes():
            with suppress(psutil.Error):
                process.kill()


def test_one_machine(session, monkeypatch):
    monkeypatch.setattr("stretto.joined.protocol.reporting.progress._FIRST_LINE_SECONDS", 4.0)
    monkeypatch.setattr("stretto.joined.protocol.sync.all_reduce._MAX_STEPS_ALONE", 7)
    session.type("stretto join -- python train.py")
    session.check("one-machine")


def test_a_continued_run(session):
    line = f"stretto join --backup file://{session.top}/bucket --output out -- python train.py"
    session.type(line, event="SIGTERM", note="the scheduler sends SIGTERM")
    shutil.rmtree(session.top / "state")
    session.type(line, note="on a new machine, with an empty disk")
    session.check("continued")


def test_ctrl_c(session):
    session.type("stretto join -- python train.py", event="SIGINT", note="the user presses Ctrl-C")
    told = session.text
    session.type("stretto status")
    assert "was stopped; " in session.text and not re.search("unknown|not in contact", session.text)
    session.text = told
    session.type("stretto join --resume -- python train.py")
    session.check("ctrl-c")


def test_a_typo(session):
    session.type("stretto join --output out -- python train.py --epohcs 3")
    session.check("typo")
    session.type("stretto status")
    assert "has failed before it began to train" in session.text and "--resume" not in session.text


def test_a_typo_is_shown_once_for_all_machines(session):
    session.type("stretto join --local 3 -- python train.py --epohcs 3")
    assert session.text.count("unrecognized arguments") == 1 and "[exit code 2]" in session.text


def test_a_script_that_asks_is_told_why_nobody_answers(session, monkeypatch):
    monkeypatch.undo()  # (a fork runs no sitecustomize)
    monkeypatch.setenv("XDG_STATE_HOME", str(session.top / "state"))
    monkeypatch.chdir(session.top)
    session.start = subprocess.Popen
    session.type("stretto join -- python -c \"input('Overwrite? ')\"")
    assert session.text.count("nobody can answer") == session.text.count("EOFError") == 1


def test_spares(session, monkeypatch):
    """A busy machine changes the measured times, and with them the advice and who trains. Other tests check both."""
    monkeypatch.setattr("stretto.joined.protocol.divisions.step_times._NOISE_SECONDS", 1e3)
    monkeypatch.setattr("stretto.joined.protocol.policy.choice._find_gain_of_fastest", lambda *_: 1.8)
    session.type("stretto join --local 2 -- python train.py --contrastive")
    session.check("spares")


def test_fastest(session, monkeypatch):
    scripted_policy.follow(monkeypatch, lambda step: "turns" if step >= 30 else "alone")
    session.type("stretto join --local 2 --fastest -- python train.py --contrastive --epochs 25")
    session.check("fastest")


def test_three_hosts_of_which_one_is_lost(session, monkeypatch):
    """Nothing is forked here."""
    monkeypatch.delenv("FORKED")
    session.start = subprocess.Popen
    (session.top / "ssh").write_text(SSH)
    for host in "abc":
        shutil.copytree(".", session.top / host)
    hidden = [f"--ssh=sh {session.top}/ssh"]
    hidden += [
        word for host in "abc" for word in (f"--folder={host}={session.top / host}", f"--address={host}=127.0.0.1")
    ]
    line = "stretto join --hosts a,b,c --strategy allreduce --output out -- python train.py --accumulate 3 --epochs 15"
    session.type(line, event="loss", note="c loses its power", hidden=hidden)
    for process in session.list_processes():
        with suppress(psutil.Error):
            if process.environ()["XDG_STATE_HOME"].endswith("state-c"):
                process.kill()
    session.check("three-hosts")
