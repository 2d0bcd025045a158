"""Which run a command continues. No supervisor starts: each run is interrupted once it has a saved state."""

import itertools
import re
import shutil
import signal
import threading
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from msgspec.structs import replace
from support.backups import write_backup
from support.ports import free_port

from stretto.cli import main
from stretto.errors import DataError, UsageError
from stretto.joined.backup.store import BackupStore
from stretto.joined.backup.upkeep import BucketUpkeep
from stretto.joined.files.output_files import list_files
from stretto.joined.hosts.invitation import VARIABLE, Invitation
from stretto.joined.hosts.terminal import Terminal
from stretto.joined.hosts.unfinished import describe_resuming, needs_resume
from stretto.joined.launcher import launch_of, make_job
from stretto.joined.result.records import Holding, Ticket, digest_listing, save_holding, save_ticket
from stretto.launch.display import Display
from stretto.launch.hosts import launcher, remote
from stretto.launch.hosts.client import Contact
from stretto.launch.hosts.run import Outcome
from stretto.launch.hosts.run_folder import KEPT_STATES, RunFolder, known_runs
from stretto.launch.hosts.ssh import NoAnswer

pytestmark = pytest.mark.network
FOLLOW = Terminal.follow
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
    for module in ("joined.hosts.invited", "launch.hosts.launcher"):
        monkeypatch.setattr(f"stretto.{module}.new_name", lambda _: f"run-{next(numbers)}")
    monkeypatch.setattr(RunFolder, "start_supervisor", start_supervisor)
    monkeypatch.setattr("stretto.joined.hosts.terminal.Terminal.follow", lambda _, signals: 0)
    monkeypatch.setattr("stretto.launch.hosts.launcher.check_hosts", lambda x, *_, **__: (tuple(x), frozenset(), {}))
    monkeypatch.setattr("stretto.cli._runs_on_hosts.follow", start_hosts)
    monkeypatch.setattr("stretto.joined.hosts.on_hosts._ask_hosts", lambda run, _: run)
    monkeypatch.setattr("stretto.joined.result.preparing._inspect_all", lambda _: {})
    monkeypatch.setattr("stretto.joined.result.calls.Hosts.gather_offers", lambda _: ({}, {}))
    monkeypatch.setattr("stretto.joined.hosts.alone.Hosts", lambda *_: SimpleNamespace(ask=lambda *_: (True, 5)))
    monkeypatch.setattr("stretto.joined.hosts.alone.is_running", lambda *_: False)
    monkeypatch.setattr("stretto.cli.join.send_backup", lambda _: None)
    monkeypatch.setattr("stretto.joined.backup.buckets._RUN_NAME", re.compile(r"run-\d+"))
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
    assert "run-0 continues" in join(f"{way} --resume-from=run-0 -- sh")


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
    monkeypatch.setattr("stretto.launch.hosts.launcher.start_detached", lambda *_, is_new: None)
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


def test_a_restarted_first_machine_does_not_succeed_without_the_result(join, invitation, capfd):
    join(line := f"{invitation.text} --machine=0 --output=out -- sh")
    finished = Outcome(kind="finished", exit_code=0, wall=0, first_host=1)
    RunFolder("run-0", 0).save(replace(known_runs()[0], outcome=finished))
    with pytest.raises(SystemExit, match=f"^{DataError.exit_code}$"):
        main(["join", *line.split()])
    assert "This machine got no copy" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("options", "reached", "code", "ending"),
    [
        ("--output=out", "nothing", DataError.exit_code, "the result is on machine-1. This machine got no copy"),
        ("--output=out", "the end", DataError.exit_code, "the result is on machine-1. This machine got no copy"),
        ("--output=out", "the copy", 0, ""),
        ("--output=out", "a part", DataError.exit_code, "out lacks 'best'"),
        ("--output=out", "a shared folder", 0, "the result is on machine-1"),
        ("", "nothing", DataError.exit_code, "the result is on machine-1. This machine got no copy"),
        ("", "the end", 0, ""),
    ],
)
def test_a_first_machine_that_has_missed_the_end_says_where_the_result_is(join, options, reached, code, ending):
    join(f"--machines=2 {options} -- sh")
    folder = RunFolder("run-0", 0)
    Path("out").mkdir()
    Path("out/model").write_text("final")
    files = digest_listing(list_files(Path("out")))
    folder.save(
        replace(folder.load(), outcome=Outcome(kind="finished", exit_code=0, wall=0, first_host=1, files=files))
    )
    if reached != "a shared folder":
        Path("out/model").write_text("out of date")
    if reached in ("the end", "the copy", "a part"):
        save_holding(folder, Holding())
    if reached in ("the copy", "a part"):
        save_ticket("run-0", Ticket(fetched={}, missing=frozenset([b"best"] * (reached == "a part"))))
    lines = []
    assert FOLLOW(Terminal(folder, 0, Display(lambda line, _: lines.append(line)))) == code
    assert [ending in line for line in lines] == [True] * bool(ending)


@pytest.mark.parametrize(("is_delivered", "code"), [(True, 0), (False, DataError.exit_code)])
def test_a_helper_without_the_result_succeeds_only_if_the_first_machine_has_got_it(join, is_delivered, code):
    join("--machines=3 --output=out -- sh")
    run = (folder := RunFolder("run-0", 0)).load()
    outcome = Outcome(kind="finished", exit_code=0, wall=0, first_host=1, is_delivered=is_delivered)
    folder.save(replace(run, outcome=outcome, job=make_job(replace(launch_of(run), is_home=False), run.job.options)))
    assert FOLLOW(Terminal(folder, 0, Display(lambda *_: None))) == code


def test_a_first_machine_takes_the_variable_that_was_made_for_its_address(join, invitation, monkeypatch):
    monkeypatch.setenv(VARIABLE, invitation.text)
    assert invitation.text in join(f"--machines=2 --address={invitation.addresses} -- sh")


def back_up(step):
    run = known_runs()[0]
    launch = launch_of(run)
    location = f"{launch.bucket}/{run.name}" if launch.bucket else RunFolder(run.name, None).backup
    write_backup(BackupStore(location), run.name, launch, step)


@pytest.fixture(params=["at home", "in a bucket", "with an invitation", "from another machine"])
def lost(request, join, tmp_path):
    """run-0 has a backup of step 20, and no hosts. Returns the options of the same command for new machines."""
    bucket = "" if request.param == "at home" else f"--backup=file://{tmp_path}/bucket"
    old, new = ("--machines=2",) * 2 if request.param == "with an invitation" else ("--hosts=a,b", "--hosts=c,d")
    join(f"{old} {bucket} -- sh")
    back_up(20)
    stop()
    if request.param in ("with an invitation", "from another machine"):
        shutil.rmtree("state")
    return f"{new} {bucket}"


def test_a_new_run_first_names_the_unfinished_backup_of_its_command(join, lost):
    said = join(f"{lost} -- sh")
    assert re.search("^stretto: run-0 .* step 20 .* --resume-from run-0$", said, re.MULTILINE)
    assert said.startswith(("stretto: run-0", "\n    stretto join")) and "rm -r" not in said
    assert "--resume-from" not in join(f"{lost} -- sh other")


@pytest.mark.parametrize("step", [None, 3])
@pytest.mark.parametrize("chosen", ["run-0", "run-1"])
def test_after_a_forgotten_resume_the_user_chooses_once_which_run_continues(join, lost, step, chosen):
    join(f"{lost} -- sh")
    if step:
        back_up(step)
    stop()
    assert "but run-0 has a backup of step 20" in join(f"{lost} --resume -- sh", is_refused=True)
    assert f"{chosen} continues" in join(f"{lost} --resume-from={chosen} -- sh")
    stop()
    assert f"{chosen} continues" in join(f"{lost} --resume -- sh") and known_runs()[0].job.resumes[0] == "run-2"


def test_a_new_run_that_has_overtaken_the_lost_one_is_resumed(join, lost):
    join(f"{lost} -- sh")
    back_up(21)
    stop()
    said = join(f"{lost} --resume -- sh")
    assert "run-1 continues" in said and "run-0 has a backup of step 20" in said


def test_a_lost_run_with_other_options_does_not_hold_up_a_resume(join, lost):
    join(f"{lost} --lr-factor=2 -- sh")
    stop()
    assert "run-1 continues" in join(f"{lost} --lr-factor=2 --resume -- sh")


def test_the_same_command_in_another_folder_is_another_training(join, monkeypatch):
    join("--hosts=a,b -- sh")
    back_up(20)
    Path("other").mkdir()
    monkeypatch.chdir("other")
    assert "--resume-from" not in join("--hosts=c,d -- sh")


def test_a_resume_names_the_lost_run_when_nothing_is_left_of_the_new_one(join, monkeypatch):
    join("--hosts=a,b -- sh")
    back_up(20)
    stop()
    join("--hosts=c,d -- sh")
    monkeypatch.setattr("stretto.joined.hosts.on_hosts._ask_hosts", lambda *_: None)
    assert "add --resume-from run-0" in join("--hosts=c,d --resume -- sh", is_refused=True)


def test_the_backup_that_a_finished_run_leaves_in_its_bucket_is_not_called_unfinished(join, tmp_path):
    assert "a backup for --resume in" in join(line := f"--machines=2 --backup=file://{tmp_path}/bucket -- sh")
    back_up(20)
    BucketUpkeep(launch_of(known_runs()[0]), "run-0").close(is_finished=True)
    shutil.rmtree("state")
    assert "run-0" not in join(line)


def test_a_machine_that_cannot_read_the_bucket_names_the_runs_that_it_has_started(join):
    assert "cannot look for earlier backups" in join("--hosts=a,b --backup=unknown://runs -- sh")
    assert "--resume-from run-0 --backup unknown://runs" in join("--hosts=c,d -- sh")
    stop()
    assert "but run-0 may have a backup in unknown://runs" in join("--hosts=c,d --resume -- sh", is_refused=True)


def test_a_bucket_that_does_not_answer_does_not_hold_up_a_new_run(join, monkeypatch):
    ended = threading.Event()
    monkeypatch.setattr("stretto.joined.hosts.unfinished._ANSWER_SECONDS", 0.01)
    monkeypatch.setattr("stretto.joined.backup.buckets.read_backups", lambda _: ended.wait() and [])
    try:
        assert "cannot look for earlier backups" in join("--hosts=a,b --backup=unknown://runs -- sh")
    finally:
        ended.set()


def test_hosts_get_the_packages_for_the_bucket_and_for_that_of_the_resumed_run(join, monkeypatch):
    def install(hosts, *_, requirements, **__):
        installed.append([one.partition(">")[0] for one in requirements])
        return hosts

    installed = []
    monkeypatch.setattr("stretto.joined.backup.buckets.read_backups", lambda _: [])
    monkeypatch.setattr("stretto.cli.join.install_where_missing", install)
    for options in ("", "--backup=s3://runs", "--resume", "--resume --backup=gs://runs"):
        join(f"--hosts=a,b --install {options} -- sh")
        stop()
    assert installed == [[], ["s3fs"], ["s3fs"], ["s3fs", "gcsfs"]]


UP = Contact(is_running=True)
DOWN = Contact(error=NoAnswer("", "no answer"))
LEFT = Contact(has_left=True, is_current=True)


@pytest.mark.parametrize(
    ("last", "count"), [((DOWN, DOWN, DOWN), 1), ((DOWN, DOWN, UP), 1), ((DOWN, LEFT, LEFT), 1), ((DOWN, UP, UP), 0)]
)
def test_the_terminal_says_once_how_to_resume_when_no_host_is_left_that_trains(join, monkeypatch, last, count):
    def receive():
        client.contacts = client.awaited = dict(enumerate(moments.pop(0)))
        if not moments:
            signal.raise_signal(signal.SIGQUIT)
        return []

    join("--hosts=a,b,c:0 -- sh")
    back_up(20)
    moments, shown = [(UP, UP, UP), last, last], []
    client = MagicMock(run=known_runs()[0], is_over=False, recalls=False, errors={}, receive=receive)
    monkeypatch.setattr(launcher, "RunClient", lambda *_, **__: client)
    launcher.attach(client.run, Display(lambda line, _: shown.append(line), is_brief=True), advise=describe_resuming)
    assert sum("--resume-from run-0. It continues from the backup of step 20" in line for line in shown) == count


def test_the_status_of_a_run_without_hosts_says_how_to_resume(join, monkeypatch, capfd):
    join("--hosts=a,b -- sh")
    back_up(20)
    client = MagicMock(run=known_runs()[0], contacts={0: DOWN, 1: DOWN})
    client.__enter__.return_value = client
    monkeypatch.setattr("stretto.cli.status.RunClient", lambda *_, **__: client)
    monkeypatch.setattr("stretto.cli._runs_on_hosts.read_events", lambda _: [])
    with pytest.raises(SystemExit):
        main(["status"])
    assert "new --hosts and with --resume-from run-0" in capfd.readouterr().out


@WAYS
def test_the_name_of_a_run_means_its_latest_start_also_if_another_machine_has_made_that(join, way, tmp_path):
    join(line := f"{way} --backup=file://{tmp_path}/bucket -- sh")
    stop()
    later = replace(launch_of(known_runs()[0]), resumes=("run-0",))
    write_backup(BackupStore(f"{later.bucket}/run-7"), "run-7", later, 50)
    assert "run-0 continues" in join(f"--resume-from=run-0 {line}")
    assert known_runs()[0].job.resumes == ("run-7", "run-0")


def test_only_a_whole_backup_at_home_keeps_empty_hosts_waiting(join, tmp_path):
    join("--hosts=a,b -- sh")
    RunFolder("run-0", None).backup.mkdir(parents=True)
    assert not needs_resume(known_runs()[0])
    back_up(7)
    assert needs_resume(known_runs()[0])
    stop()
    join(f"--hosts=a,b --resume --backup=file://{tmp_path}/bucket -- sh")
    assert known_runs()[0].job.resumes == ("run-0",) and not needs_resume(known_runs()[0])
