"""Which run of one machine the same command continues. No supervisor starts: each run is interrupted at once."""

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


def test_a_damaged_label_is_named(job, tmp_path):
    job(moves=True)
    (tmp_path / "bucket/run-0/label").write_text("{")
    assert "the label of run-0" in job(moves=True).said


def test_of_two_jobs_that_choose_the_same_run_the_later_one_withdraws(job):
    job(moves=True)
    first = job(moves=True)
    assert not alone.claim(replace(first.run, name="run-9"))
    assert dict(presence.read_labels(first.bucket)).keys() == {"run-0", "run-1"}


def test_the_other_jobs_of_a_sweep_do_not_push_out_a_saved_state(job):
    for fold in range(KEPT_STATES + 2):
        job(command=f"sh {fold}")
    assert job(command="sh 0").resumes == ("run-0",)


def test_a_new_host_continues_from_the_backup_of_the_launcher(join, monkeypatch):
    monkeypatch.setattr(alone, "is_running", lambda *_: False)
    join("--hosts=a -- sh")
    write_backup(BackupStore(RunFolder("run-0", None).backup), "run-0", launch_of(known_runs()[0]), 7)
    assert "run-0 continues" in join("--hosts=b -- sh")
    stop()
    assert "run-0 was stopped" in join("--hosts=b -- sh")
