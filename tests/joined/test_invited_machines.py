"""Real supervisors of a run whose last machine never arrives, so that no training begins."""

import json
import shutil
import signal
import subprocess
import sys

import pytest
from msgspec.structs import replace
from support.launched_scripts import wait_until
from support.ports import free_port

from stretto.cli import main
from stretto.launch.hosts.run_folder import RunFolder, host_folders, known_runs

pytestmark = [pytest.mark.network, pytest.mark.slow]
COMMAND = ("--", "sh", "train.py")


def folders():
    return [folder for run in known_runs() for folder in host_folders(run.name).values()]


def cut_power():
    for folder in folders():
        if folder.is_running:
            wait_until(lambda folder=folder: folder.read_note("pid"))
            folder.signal_supervisor(signal.SIGKILL)
    wait_until(lambda: not any(folder.is_running for folder in folders()))


@pytest.fixture
def join(tmp_path, monkeypatch):
    """Start ``stretto join``, and return its process and its output when that has a certain text."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "train.py").touch()
    started = []

    def start(*options, until):
        output = tmp_path / f"output-{len(started)}"
        with output.open("w") as file:
            words = [sys.executable, "-m", "stretto", "join", *options, *COMMAND]
            started.append(subprocess.Popen(words, stdout=file, stderr=file))
        wait_until(lambda: until in output.read_text() and all(one.read_note("pid") for one in folders()))
        return started[-1], output

    yield start
    for process in started:
        process.kill()
        process.wait()
    cut_power()


@pytest.fixture
def ask(capfd):
    def run(*arguments):
        with pytest.raises(SystemExit):
            main(arguments)
        return "".join(capfd.readouterr()).strip()

    return run


@pytest.mark.usefixtures("hangups")
def test_machines_meet_by_an_invitation_in_advance_and_outlive_their_terminals(join, ask, tmp_path):
    invitation = ask("invite", "--machines=3", f"--address=127.0.0.1:{free_port()}")
    first, _ = join(invitation, "--machine=0", until="the first machine")
    assert "does not accept this invitation" in ask("join", invitation[:-3], *COMMAND)
    second, _ = join(invitation, until="has joined")
    wait_until(lambda: {one.read_note("bar") for one in folders()} == {"2 of 3 machines have arrived"})
    first.send_signal(signal.SIGHUP)
    assert first.wait(60) == 129
    ask("status", "--json=status.json")
    states = [host["state"] for host in json.loads((tmp_path / "status.json").read_text())["hosts"]]
    assert states == ["waits for the other hosts"] * 2 + ["has not arrived"]
    wait_until(lambda: ask("invite").count("127.0.0.1:") == 2)
    ask("stop")
    assert second.wait(60) == 143 and not any(folder.is_running for folder in folders())
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    with_secret = {(x.name, x.stat().st_mode & 0o777) for x in files if invitation[-32:].encode() in x.read_bytes()}
    assert with_secret == {("run.json", 0o600)}


def test_the_same_command_returns_after_a_crash_and_starts_anew_after_ctrl_c(join, ask, tmp_path):
    options = ("--machines=2", f"--port={free_port()}", "--address=127.0.0.1")
    crashed, _ = join(*options, until="stretto://")
    (run,) = known_runs()
    cut_power()
    assert crashed.wait(60)
    (tmp_path / "train.py").write_text("changed")
    assert "changed since it began: train.py" in ask("join", *options, *COMMAND)
    (tmp_path / "train.py").write_text("")
    returned, said = join(*options, until=run.invitation)
    assert f"returns to {run.name}" in said.read_text()
    returned.send_signal(signal.SIGINT)
    assert returned.wait(60) == 130 and not RunFolder(run.name, 0).is_running
    assert run.invitation not in join(*options, until="stretto://")[1].read_text()


def interrupt_run(join, ask):
    """Return the invitation, and the folders of two machines that have lost power after their run had begun."""
    invitation = ask("invite", "--machines=3", f"--address=127.0.0.1:{free_port()}")
    started = join(invitation, "--machine=0", until="the first machine"), join(invitation, until="has joined")
    wait_until(lambda: sum(bool(folder.read_note("pid")) for folder in folders()) == 2)
    cut_power()
    assert all(process.wait(60) for process, _ in started)
    for folder in folders():
        folder.save(replace(run := folder.load(), attempt=replace(run.attempt, first=0)))
    return invitation, *folders()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("order", [(0, 1), (1, 0)], ids=str)
def test_a_first_machine_without_its_disk_takes_its_place_in_the_interrupted_run(join, ask, order):
    invitation, first, second = interrupt_run(join, ask)
    shutil.rmtree(first.path)
    for index in order:
        join(invitation, f"--machine={index}", until=("the first machine", "returns to")[index])
    wait_until(lambda: first.is_running and second.load().index_of(first.read_note("identity")) == 0)
    assert [run.name for run in known_runs()] == [second.name]


@pytest.mark.proof
def test_a_machine_that_waits_for_an_interrupted_run_follows_a_first_machine_that_has_begun_anew(join, ask):
    invitation, first, second = interrupt_run(join, ask)
    first.write_note("exit", str(128 + signal.SIGINT))
    _, said = join(invitation, "--machine=1", until="returns to")
    join(invitation, "--machine=0", until="the first machine")
    wait_until(lambda: sum(bool(one.read_note("pid")) for one in folders() if one.name != second.name) == 2)
    assert "this one leaves its earlier start" in said.read_text()
