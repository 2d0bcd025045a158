"""Which run a command continues. No supervisor starts: each run is interrupted once it has a saved state."""

import itertools
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from support.ports import free_port

from stretto.cli import main
from stretto.errors import DataError, UsageError
from stretto.joined.invitation import VARIABLE, Invitation
from stretto.launch.hosts import remote
from stretto.launch.hosts.run import Outcome
from stretto.launch.hosts.run_folder import KEPT_STATES, RunFolder, known_runs

pytestmark = pytest.mark.network
WAYS = pytest.mark.parametrize("way", ["--machines=2", "--hosts=a,b"])


@pytest.fixture
def invitation():
    return Invitation(f"127.0.0.1:{free_port()}", 2, "s" * 32)


@pytest.fixture
def join(tmp_path, monkeypatch, capfd):
    """The runs are named run-0, run-1, and so on."""

    def start_supervisor(folder, _):
        folder.saved_state.touch()
        return SimpleNamespace(poll=lambda: None)

    def start_hosts(run, *_, **__):
        remote._make_room(run)
        RunFolder(run.name, 0).save(run)
        RunFolder(run.name, 0).saved_state.touch()
        return 0

    def run(line, *, is_refused=False):
        with pytest.raises(SystemExit) as ending:
            main(["join", f"--port={free_port()}", *line.split()])
        said = "".join(capfd.readouterr())
        assert ending.value.code == UsageError.exit_code * is_refused, said
        return said

    numbers = itertools.count()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    for module in ("joined.invited", "launch.hosts.launcher"):
        monkeypatch.setattr(f"stretto.{module}.new_name", lambda _: f"run-{next(numbers)}")
    monkeypatch.setattr(RunFolder, "start_supervisor", start_supervisor)
    monkeypatch.setattr("stretto.joined.terminal.Terminal.follow", lambda _: 0)
    monkeypatch.setattr("stretto.launch.hosts.launcher.check_hosts", lambda x, *_, **__: (tuple(x), frozenset(), {}))
    monkeypatch.setattr("stretto.cli._runs_on_hosts.follow", start_hosts)
    monkeypatch.setattr("stretto.joined.on_hosts._ask_hosts", lambda run, _: run)
    monkeypatch.setattr("stretto.joined.result.preparing._inspect_all", lambda _: {})
    monkeypatch.setattr("stretto.joined.result.calls.Hosts.gather_offers", lambda _: ({}, {}))
    return run


def stop():
    run = known_runs()[0]
    RunFolder(run.name, 0).save(replace(run, outcome=Outcome(kind="stopped", exit_code=143, wall=0)))


@WAYS
def test_the_command_of_an_earlier_run_does_not_get_the_weights_of_the_last_one(join, way):
    for fold in range(KEPT_STATES + 1):
        join(f"{way} -- sh --fold={fold}")
        stop()
    assert "the command of run-0" in join(f"{way} --resume -- sh --fold=0", is_refused=True)
    join(f"{way} --resume-from=run-0 -- sh --fold=0")
    assert known_runs()[0].job.resumes == ("run-0",) and RunFolder("run-0", 0).has_saved_state


@WAYS
def test_a_run_can_be_continued_after_its_command_was_repeated_without_resume(join, way):
    join(f"{way} -- sh")
    stop()
    assert "--resume-from run-0" in join(f"{way} -- sh")
    stop()
    join(f"{way} --resume-from=run-9 -- sh", is_refused=True)
    assert "continues run-0" in join(f"{way} --resume-from=run-0 -- sh")


def test_a_resume_with_another_command_says_so(join):
    join("--machines=2 -- sh")
    assert "run-0 had another command" in join("--machines=2 --resume -- sh 1")
    stop()
    assert "run-0 had another command" in join("--machines=2 --resume -- sh 2")


@WAYS
@pytest.mark.parametrize(
    ("arguments", "file"), [("-m own.train", "own/train.py"), ("own/a.sh", "own/a.sh"), ("--c=own/a.yml", "own/a.yml")]
)
def test_an_interrupted_run_does_not_continue_unasked_with_a_changed_file_of_its_command(join, way, arguments, file):
    Path("own").mkdir()
    Path(file).touch()
    join(line := f"{way} -- sh {arguments} {'long' * 99}.json")
    assert "returns to" in join(line)
    Path(file).write_text("changed")
    assert f"changed since it began: {file}" in join(line, is_refused=True)


@pytest.mark.parametrize("option", ["--output=out", ""])
def test_a_detached_run_says_how_to_fetch_its_output_folder(join, monkeypatch, option):
    monkeypatch.setattr("stretto.launch.hosts.launcher.start_detached", lambda *_: None)
    said = join(f"--hosts=a,b --detach {option} -- sh")
    assert ("fetch it with: stretto attach run-0" in said) == bool(option)


@pytest.mark.parametrize("option", ["--output=out", ""])
def test_a_run_without_a_result_says_that_its_output_folder_stays_on_the_hosts(join, capfd, option):
    assert ("Once the run has finished, fetch it" in join(f"--hosts=a,b {option} -- sh")) == bool(option)
    stop()
    with pytest.raises(SystemExit):
        main(["attach"])
    assert ("what is in out, copy it from the hosts" in "".join(capfd.readouterr())) == bool(option)


def test_a_finished_run_whose_output_folder_cannot_be_fetched_is_no_success(join):
    join("--hosts=a,b --output=out -- sh")
    RunFolder("run-0", 0).save(replace(known_runs()[0], outcome=Outcome(kind="finished", exit_code=0, wall=0)))
    with pytest.raises(SystemExit) as ending:
        main(["attach"])
    assert ending.value.code == DataError.exit_code


def test_a_resume_on_hosts_names_the_changed_files(join):
    Path("train.py").touch()
    join("--hosts=a,b -- sh train.py")
    stop()
    Path("train.py").write_text("changed")
    assert "began: train.py" in join("--hosts=a,b --resume -- sh train.py")


def test_new_options_are_not_ignored_with_an_invitation_in_advance(join, invitation):
    join(f"{invitation.text} --machines=2 --lr-factor=2 -- sh")
    assert "only with --lr-factor 2" in join(f"{invitation.text} --machines=2 --lr-factor=1 -- sh", is_refused=True)
    assert "returns to run-0" in join(f"{invitation.text} -- sh")


def test_a_first_machine_ignores_the_variable_of_an_earlier_run(join, invitation, monkeypatch):
    monkeypatch.setenv(VARIABLE, invitation.text)
    assert "stretto://" in join("--machines=2 -- sh") and known_runs()[0].invitation != invitation.secret


def test_a_restarted_first_machine_does_not_train_a_finished_command_again(join, invitation):
    join(line := f"{invitation.text} --machine=0 -- sh")
    finished = Outcome(kind="finished", exit_code=0, wall=0, first_host=0)
    RunFolder("run-0", 0).save(replace(known_runs()[0], outcome=finished))
    assert "run-0 has finished" in join(line) and len(known_runs()) == 1
    assert "first machine of run-1" in join(f"{line} --other")


def test_a_first_machine_takes_the_variable_that_was_made_for_its_address(join, invitation, monkeypatch):
    monkeypatch.setenv(VARIABLE, invitation.text)
    assert invitation.text in join(f"--machines=2 --address={invitation.addresses} -- sh")
