"""Runs with real supervisors. The hosts are folders of this machine, and a shell script takes the place of ssh."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import torch
from support.launched_scripts import wait_until

from stretto.cli import main
from stretto.launch.hosts.launcher import find_run

pytestmark = [pytest.mark.slow, pytest.mark.network]

SHELL = 'export XDG_STATE_HOME="$(dirname "$0")/state-$1"; shift; echo Welcome; exec sh -c "$*"\n'
SCRIPT = """
import os, signal, sys, time
rank = os.environ["STRETTO_RANK"]
def save(*_):
    time.sleep(0.2)
    print("saved", file=sys.stderr)
    sys.exit(143)
signal.signal(signal.SIGTERM, save)
print("begins")
open(f"began-{rank}", "a").write(f"{os.getpid()} ")
while not os.path.exists("end"):
    time.sleep(0.02)
if open("end").read():
    raise ValueError("the cause")
print("ends")
"""


class Project:
    def __init__(self, folder: Path, capfd: pytest.CaptureFixture[str]) -> None:
        self.folder, self._capfd = folder, capfd
        self.run = ("run", "--hosts", "127.0.0.1,localhost", "--ssh", f"sh {folder}/shell")
        (folder / "shell").write_text(SHELL)
        (folder / "train.py").write_text(SCRIPT)

    def stretto(self, *arguments: str) -> tuple[int, str]:
        """Return the exit code of a command, and what it prints."""
        with pytest.raises(SystemExit) as ended:
            main(arguments)
        return ended.value.code, "".join(self._capfd.readouterr())

    def wait_for_agents(self, starts: int = 1) -> list[int]:
        """Return the process ids of the agents when each was started so often."""
        paths = [self.folder / f"began-{rank}" for rank in range(2)]
        wait_until(lambda: all(path.exists() and len(path.read_text().split()) >= starts for path in paths))
        return [int(path.read_text().split()[-1]) for path in paths]

    def processes(self) -> list[psutil.Process]:
        """Return what runs on the hosts."""
        found = []
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if process.environ().get("XDG_STATE_HOME", "").startswith(f"{self.folder}/state-"):
                    found.append(process)
        return found


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Iterator[Project]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "launcher"))
    monkeypatch.chdir(tmp_path)
    project = Project(tmp_path, capfd)
    try:
        yield project
        wait_until(lambda: not project.processes())
    finally:
        for process in project.processes():
            with suppress(psutil.Error):
                process.kill()


@pytest.mark.skipif(not shutil.which("rsync"), reason="needs rsync")
def test_the_quick_start_copies_the_project_to_hosts_trains_and_fetches_the_model(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing is forked from this process, so the script gets its hooks as a user's script does."""
    monkeypatch.chdir(shutil.copytree(Path(__file__).parents[3] / "examples/tutorial", project.folder / "laptop"))
    (project.folder / "shell").write_text(SHELL.replace("echo Welcome; ", ""))  # (rsync needs a silent shell)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    with open("plain.py", "a") as script:
        script.write('import os; assert os.environ["OMP_NUM_THREADS"] == "1"')
    hosts = "127.0.0.1", "localhost"
    folders = [f"--folder={host}={project.folder / host}" for host in hosts]
    command = sys.executable, "plain.py", "--epochs=1"
    code, output = project.stretto(
        "join", *project.run[1:], *folders, "--copy", "--output=out", "--share=1,1", "--", *command
    )
    assert code == 0 and "It matches single-machine training" in output, output
    own = [line for line in output.splitlines() if "stretto: " in line]
    assert len(own) == 4 and all(line.count(". ") <= 1 for line in own), output
    fetched = torch.load("out/model.pt")
    for host in hosts:
        torch.testing.assert_close(torch.load(project.folder / host / "out/model.pt"), fetched, atol=0, rtol=0)


def test_a_detached_run_is_stopped_with_time_to_save_and_keeps_its_output(project: Project) -> None:
    assert project.stretto(*project.run, "--detach", "--checkpoint", "runs/1", "train.py")[0] == 0
    project.wait_for_agents()
    code, output = project.stretto("stop")
    # (The stop begins when one host answers. A slower host may have saved before its lines are followed.)
    assert code == 0 and "| saved" in output and " was stopped at " in output
    lines = [line[9:] for line in project.stretto("logs")[1].splitlines()]
    assert {"127.0.0.1 0| saved", "localhost 1| saved"} <= set(lines)
    assert sorted(lines[:2]) == ["127.0.0.1 0| begins", "localhost 1| begins"]


@pytest.mark.proof
def test_nothing_is_copied_over_a_running_run(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    copies = []
    monkeypatch.setattr("stretto.launch.hosts.copying.Copier.copy_to", lambda *arguments: copies.append(arguments))
    arguments = (*project.run, "--copy", "--detach", "--checkpoint", "runs/1", "train.py")
    assert project.stretto(*arguments)[0] == 0 and len(copies) == 2
    project.wait_for_agents()
    code, output = project.stretto(*arguments)
    assert code == 2 and "is running there" in output and len(copies) == 2
    assert project.stretto("stop", "--now")[0] == 0


def test_an_error_on_all_hosts_is_shown_first_and_once(project: Project) -> None:
    (project.folder / "end").write_text("badly")
    code, output = project.stretto(*project.run, "train.py")
    assert code == 6 and output.count("Traceback") == 1
    assert output.index("failed: ValueError: the cause") < output.index("Traceback")
    assert output.endswith("ended with exit code 1\n") and "stretto: on " in output.splitlines()[-1]


def test_the_logs_have_what_a_host_printed_while_another_one_ended_the_run(project: Project) -> None:
    slow = 'if rank == "1":\n    print("Traceback (most recent call last):\\nKeyError: held", file=sys.stderr)\n'
    script = SCRIPT.replace('print("begins")\n', slow).replace("while not", 'while rank == "1" or not')
    (project.folder / "train.py").write_text(script.replace('exists("end")', 'exists("began-1")'))
    (project.folder / "end").write_text("badly")
    assert project.stretto(*project.run, "train.py")[0] == 6
    logs = project.stretto("logs")[1]
    assert "localhost 1| KeyError: held" in logs and "127.0.0.1 0| ValueError: the cause" in logs
    assert logs.count("Traceback") == 2


@pytest.mark.proof
@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGKILL])
@pytest.mark.usefixtures("hangups")
def test_a_run_outlives_its_launcher_and_another_one_attaches(project: Project, number: int) -> None:
    arguments = (*project.run, "--checkpoint", "runs/1", "train.py")
    with subprocess.Popen([sys.executable, "-m", "stretto", *arguments]) as launcher:
        project.wait_for_agents()
        launcher.send_signal(number)
    code, output = project.stretto(*arguments)
    assert code == 2 and "is running there, and saves to runs/1 too; see stretto attach" in output
    assert project.stretto("status", "--json", "status.json")[0] == 0
    assert json.loads((project.folder / "status.json").read_text())["state"] == "running"
    (project.folder / "end").touch()
    code, output = project.stretto("attach")
    assert code == 0 and "0| ends" in output and "1| ends" in output


@pytest.mark.proof
@pytest.mark.usefixtures("hangups")
def test_a_launcher_whose_terminal_is_closed_exits_with_129(project: Project) -> None:
    window, terminal = os.openpty()
    command = [sys.executable, "-m", "stretto", *project.run, "train.py"]
    with subprocess.Popen(command, stdout=terminal, stderr=terminal) as launcher:
        os.close(terminal)
        shown = b""
        while shown.count(b"begins") < 2:
            shown += os.read(window, 4096)
        os.close(window)
        launcher.send_signal(signal.SIGHUP)
    assert launcher.returncode == 129
    assert project.stretto("stop", "--now")[0] == 0


@pytest.mark.proof
def test_ctrl_c_stops_all_hosts(project: Project) -> None:
    command = [sys.executable, "-m", "stretto", *project.run, "train.py"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as launcher:
        project.wait_for_agents()
        launcher.send_signal(signal.SIGINT)
        errors = launcher.communicate()[1]
    assert launcher.returncode == 130 and "has no --checkpoint" in errors and errors.count("| saved") == 2


@pytest.mark.proof
def test_a_new_run_replaces_an_interrupted_one_with_the_same_checkpoints(project: Project) -> None:
    arguments = (*project.run, "--checkpoint", "runs/1")
    name = project.stretto(*arguments, "--detach", "train.py")[1].splitlines()[-1].split()[1]
    project.wait_for_agents()
    for process in project.processes():
        process.kill()
    assert "was interrupted on all hosts" in project.stretto("status")[1]
    (project.folder / "end").touch()
    assert project.stretto(*arguments, "train.py")[0] == 0
    assert "continues it" in project.stretto("status", name)[1]


@pytest.mark.proof
def test_a_host_that_shuts_down_does_not_end_the_run(project: Project) -> None:
    assert project.stretto(*project.run, "--detach", "train.py")[0] == 0
    supervisor = psutil.Process(project.wait_for_agents()[1]).parent()
    supervisor.terminate()
    wait_until(lambda: "localhost 1| saved" in project.stretto("logs")[1])
    wait_until(lambda: "localhost  has left on a signal" in project.stretto("status")[1])
    (project.folder / "end").touch()
    code, output = project.stretto("attach")
    assert code == 0 and "0| ends" in output and "started again" not in project.stretto("logs")[1]


@pytest.mark.proof
def test_hosts_that_have_all_left_are_started_again_by_attach(project: Project) -> None:
    assert project.stretto(*project.run, "--detach", "--checkpoint", "runs/1", "train.py")[0] == 0
    for supervisor in [psutil.Process(pid).parent() for pid in project.wait_for_agents()]:
        supervisor.terminate()
    wait_until(lambda: not project.processes())
    with subprocess.Popen([sys.executable, "-m", "stretto", "attach"]) as launcher:
        try:
            project.wait_for_agents(starts=2)
        finally:
            (project.folder / "end").touch()
    assert launcher.returncode == 0


@pytest.mark.proof
def test_the_only_agent_of_a_run_is_restarted_from_its_checkpoint(project: Project) -> None:
    run = ("run", "--hosts", "localhost", *project.run[3:], "--checkpoint", "runs/1", "--detach", "train.py")
    assert project.stretto(*run)[0] == 0
    began = project.folder / "began-0"
    wait_until(lambda: began.exists() and began.read_text() != "")
    psutil.Process(int(began.read_text())).kill()
    (project.folder / "end").touch()
    code, output = project.stretto("attach")
    assert code == 0 and "all are restarted (1st time)" in output and "0| ends" in output


@pytest.mark.proof
def test_a_supervisor_is_not_started_while_another_program_has_its_port(project: Project) -> None:
    assert project.stretto(*project.run, "--detach", "--checkpoint", "runs/1", "train.py")[0] == 0
    project.wait_for_agents()
    for process in project.processes():
        process.kill()
    wait_until(lambda: not project.processes())
    port, attach = find_run(None).hosts[1].port, [sys.executable, "-m", "stretto", "attach"]
    # A killed process loses its environment, by which it is found, before its sockets.
    wait_until(lambda: all(one.laddr.port != port or one.status != "LISTEN" for one in psutil.net_connections("tcp")))
    with (
        socket.create_server(("127.0.0.1", port)) as other,
        subprocess.Popen(attach, stderr=subprocess.PIPE, text=True) as launcher,
    ):
        assert any(f"another program has port {port}" in line for line in launcher.stderr)
        other.close()
        (project.folder / "end").touch()
        errors = launcher.stderr.read()
    assert launcher.returncode == 0 and errors.count("the supervisor of localhost is started again") == 1


@pytest.mark.proof
def test_the_cause_of_a_failure_follows_the_earlier_output_and_is_in_the_status(project: Project) -> None:
    (project.folder / "end").write_text("badly")
    assert project.stretto(*project.run, "train.py")[0] == 6
    assert "failed: ValueError: the cause; see stretto logs" in project.stretto("status")[1]
    command = [sys.executable, "-m", "stretto", "attach"]
    output = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False).stdout
    assert output.rindex("| begins") < output.index("failed: ValueError")


@pytest.mark.proof
def test_ctrl_c_reaches_the_commands_of_joined_hosts_as_sigint(project: Project) -> None:
    script = "trap 'echo interrupted >&2; exit' INT; echo $$ > began-{machine}; while :; do sleep 0.1; done"
    command = [sys.executable, "-m", "stretto", "join", *project.run[1:], "--all-output", "--", "sh", "-c", script]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as launcher:
        project.wait_for_agents()
        launcher.send_signal(signal.SIGINT)
        errors = launcher.communicate()[1]
    assert launcher.returncode == 130 and errors.count("| interrupted") == 2
