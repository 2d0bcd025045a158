"""Which run the same command continues. No supervisor starts: each run is interrupted at once."""

import os
import shutil
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from support.backups import write_backup
from test_former_runs import join as join
from test_former_runs import stop

from stretto.joined.backup import presence
from stretto.joined.backup.store import BackupStore
from stretto.joined.backup.upkeep import BucketUpkeep
from stretto.joined.hosts import alone
from stretto.joined.launcher import launch_of
from stretto.joined.same_command import Choice
from stretto.launch.hosts.run import Outcome
from stretto.launch.hosts.run_folder import KEPT_STATES, RunFolder, known_runs

pytestmark = pytest.mark.network
STATE = Path(__file__).with_name("format-1.safetensors")


@pytest.fixture
def job(join, tmp_path, monkeypatch):
    """Run a job that saves and then ends with this exit code. ``moves``: the next one has another disk."""

    def run(options="", *, code=143, moves=False, command="sh train.py"):
        def follow(terminal, signals):
            folder = terminal._folder
            shutil.copy(STATE, folder.saved_state)
            folder.write_note("exit", str(code))
            if (launch := launch_of(folder.load())).bucket:
                write_backup(BackupStore.in_bucket(launch.bucket, folder.name), folder.name, launch, 7)
                BucketUpkeep(launch, folder.name).close(is_finished=not code)
            return 0

        monkeypatch.setattr("stretto.joined.hosts.terminal.Terminal.follow", follow)
        said = join(f"{options} {f'--backup=file://{tmp_path}/bucket' * moves} -- {command}")
        last = known_runs()[0]
        if moves:
            shutil.rmtree(tmp_path / "state")
        return SimpleNamespace(said=said, run=last, resumes=last.job.resumes, bucket=launch_of(last).bucket)

    Path("train.py").touch()
    return run


ANY_DISK = pytest.mark.parametrize("moves", [False, True])


@ANY_DISK
def test_an_interrupted_or_failed_run_is_continued_and_prints_no_invitation(job, moves):
    assert "stretto://" not in job(moves=moves).said
    assert job("--machines=1", moves=moves, code=1).resumes == ("run-0",)
    assert not job(moves=moves, command="sh train.py --other").resumes
    assert job("--local=1", moves=moves).resumes == ("run-1", "run-0")


@ANY_DISK
@pytest.mark.parametrize(("code", "script", "remark"), [(130, "", "was stopped"), (143, "1", "change of train.py")])
def test_ctrl_c_or_an_edit_needs_resume_but_only_once(job, moves, code, script, remark):
    job(moves=moves, code=code)
    Path("train.py").write_text(script)
    new = job(moves=moves, code=130)
    assert not new.resumes and remark in new.said and "--resume-from run-0" in new.said
    job("--resume-from=run-0", moves=moves)
    assert "run-0" in job(moves=moves).resumes


@ANY_DISK
def test_each_task_of_a_job_array_continues_only_its_own_run(job, moves, monkeypatch):
    resumed = []
    for task in "010":
        monkeypatch.setenv("SLURM_ARRAY_TASK_ID", task)
        resumed.append(job(moves=moves).resumes)
    assert resumed == [(), (), ("run-0",)]


def test_a_finished_or_stopped_run_is_named_and_left(job):
    job(moves=True, code=0)
    assert "run-0 has finished" in job(moves=True).said
    job()
    stop()
    assert "run-2 was stopped" in job().said


def test_nothing_begins_while_the_bucket_cannot_be_read(join, tmp_path):
    assert "Nothing was started" in join("--backup=unknown://runs -- sh", is_refused=True)
    Path("file").touch()
    assert "Nothing was started" in join(f"--backup=file://{tmp_path}/file -- sh", is_refused=True)
    assert not known_runs()


def test_a_job_on_the_same_disk_keeps_its_run_while_it_lives(job):
    job(code="")
    with RunFolder("run-0", 0).lock(), RunFolder("run-0", 0).lock("terminal"):
        assert not job(code=130).resumes
    assert job().resumes == ("run-0",)


def test_a_job_elsewhere_keeps_its_run_until_its_heartbeat_ends(job, join, monkeypatch):
    def beat(_=None):
        presence.write_heartbeat(presence.connect(bucket), "run-0", "0")

    bucket = job(moves=True).bucket
    beat()
    monkeypatch.setattr(presence, "time", SimpleNamespace(time=time.time, monotonic=time.monotonic, sleep=beat))
    assert "another job" in join(f"--backup={bucket} --resume -- sh train.py", is_refused=True)
    assert "another job is training run-0" in job(moves=True, code=130).said
    monkeypatch.setattr(presence, "SILENT_SECONDS", 0)
    assert job(moves=True).resumes == ("run-0",)


def test_a_heartbeat_that_is_empty_while_it_is_written_is_no_end(tmp_path, monkeypatch):
    (heartbeat := tmp_path / "run/alive-0").parent.mkdir()
    heartbeat.touch()
    clock = SimpleNamespace(time=time.time, monotonic=time.monotonic, sleep=lambda _: heartbeat.write_text("4e9"))
    monkeypatch.setattr(presence, "time", clock)
    assert presence.is_alive(f"file://{tmp_path}", "run", lambda: None)


@pytest.mark.parametrize("fate", ["was stopped", "has finished"])
def test_a_run_that_ends_while_a_job_waits_for_it_is_left(job, monkeypatch, fate):
    def end(*_):
        bucket = presence.connect(launch_of(run).bucket)
        presence.write_label(bucket, run, launch_of(run), is_stopped=fate == "was stopped")
        BucketUpkeep(launch_of(run), run.name).close(is_finished=fate == "has finished")
        return False

    run = job(moves=True).run
    monkeypatch.setattr(presence, "is_alive", end)
    later = job(moves=True)
    assert not later.resumes and f"run-0 {fate}" in later.said


def test_a_run_whose_only_backup_lacks_a_piece_does_not_begin_again_unasked(job, tmp_path):
    job(moves=True)
    next(tmp_path.glob("bucket/run-0/files/*")).unlink()
    later = job(moves=True)
    assert later.resumes == ("run-0",) and "but that is damaged" in later.said


def test_a_damaged_label_is_named(job, tmp_path):
    job(moves=True)
    (tmp_path / "bucket/run-0/label").write_text("{")
    assert "the label of run-0" in job(moves=True).said


def test_of_two_jobs_that_choose_the_same_run_the_later_one_withdraws(job):
    job(moves=True)
    first = job(moves=True)
    assert not alone.claim(replace(first.run, name="run-9"))
    assert dict(presence.read_labels(first.bucket)).keys() == {"run-0", "run-1"}


@pytest.mark.parametrize(("options", "code"), [("", 143), ("", 1), ("", 130), ("--machines=2", 143)])
def test_only_its_age_removes_the_saved_state_of_an_unfinished_run(job, options, code):
    for fold in range(KEPT_STATES + 2):
        job(options, command=f"sh {fold}", code=code)
    assert RunFolder("run-0", 0).has_saved_state
    os.utime(RunFolder("run-0", 0).saved_state, (0, 0))
    job(command="sh other")
    assert not RunFolder("run-0", 0).has_saved_state and RunFolder("run-1", 0).has_saved_state


def test_several_new_machines_continue_a_run_from_its_bucket(job):
    first = job("--machines=2", moves=True)
    presence.write_label(presence.connect(first.bucket), first.run, launch_of(first.run))  # (as its machines do)
    assert not job(moves=True, code=130).resumes
    assert job("--machines=2", moves=True).resumes == ("run-0",)


def test_several_machines_continue_a_run_that_has_failed_and_keep_its_invitation(job):
    first, second = job("--machines=2", code=1), job("--machines=2", code=130)
    assert second.resumes == ("run-0",) and second.run.invitation == first.run.invitation
    assert not job("--machines=2").resumes


@pytest.mark.parametrize("reason", ["its launcher got SIGTERM", ""])
def test_the_same_hosts_continue_a_run_unless_the_user_has_stopped_it(join, reason):
    join("--hosts=a,b -- sh")
    outcome = Outcome(kind="stopped", exit_code=143, wall=0, reason=reason)
    RunFolder("run-0", 0).save(replace(known_runs()[0], outcome=outcome))
    assert ("run-0 continues" in join("--hosts=a,b -- sh")) == bool(reason)


@ANY_DISK
def test_a_job_first_tries_the_run_that_began_with_its_own_variables(job, moves, monkeypatch):
    for fold in "01":
        monkeypatch.setenv("FOLD", fold)
        with monkeypatch.context() as patch:
            patch.setattr(Choice, "choose", lambda _: None)
            job(moves=moves)
    for fold in "01":
        monkeypatch.setenv("FOLD", fold)
        assert job(moves=moves).resumes == (f"run-{fold}",)


def test_a_resume_does_not_give_the_run_of_one_fold_to_another(job, join, monkeypatch):
    for fold in "01":
        monkeypatch.setenv("FOLD", fold)
        job(code=130)
    monkeypatch.setenv("FOLD", "0")
    assert "the FOLD of run-0" in join("--resume -- sh train.py", is_refused=True)
    assert "run-0 continues" in job("--resume-from=run-0", code=130).said


@pytest.mark.parametrize(("old", "new"), [("a", "b"), ("a,b", "c,d")])
def test_new_hosts_continue_from_the_backup_of_the_launcher(join, old, new):
    join(f"--hosts={old} -- sh")
    write_backup(BackupStore(RunFolder("run-0", None).backup), "run-0", launch_of(known_runs()[0]), 7)
    assert "run-0 continues" in join(f"--hosts={new} -- sh")
    stop()
    assert "run-0 was stopped" in join(f"--hosts={new} -- sh")
