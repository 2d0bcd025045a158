"""A backup is whole or absent, has what a resume needs, and stays within its traffic."""

import hashlib
import json
import math
import os
import shutil
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from support.backups import write_backup

from stretto.cli._safety import SafetyNote
from stretto.errors import DataError, UsageError
from stretto.hooks.messages.leader import TrainingHistory
from stretto.joined.backup.buckets import check_url, find_run
from stretto.joined.backup.keeper import BackupKeeper
from stretto.joined.backup.lost_files import restore_lost
from stretto.joined.backup.pacing import Pacing, find_least_pause
from stretto.joined.backup.restoring import FoundBackup, find_intact
from stretto.joined.backup.selection import Selection
from stretto.joined.backup.source import BackupSource, StepNote
from stretto.joined.backup.store import BackupStore, describe_damage
from stretto.joined.hosts.on_hosts import can_resume
from stretto.joined.launch import Launch
from stretto.joined.machine.backup import MachineBackup, SecretFinder
from stretto.joined.machine.saving import Saver
from stretto.joined.saved.header import encode_header, read_header
from stretto.joined.saved.run import read_run
from stretto.launch.hosts.run import Outcome
from stretto.launch.hosts.run_folder import RunFolder
from stretto.monitoring import Run
from stretto.monitoring.overview import Overview
from stretto.monitoring.snapshot import JoinedSnapshot

RUN = "20260101-000000-train-0000"
WAIT_FOR_STEP = StepNote.wait_for_step


class Leader:
    """The disk of a leader, and a store. Its clock stands still."""

    def __init__(self, url):
        self.launch = Launch(command=("train", "--hub_token", "sesame-sesame"), machines=2, output="out", backup=url)
        self.place = RunFolder(RUN, 0)
        self.place.create()
        StepNote(self.place).write(100.0)
        self.store = BackupStore.in_bucket(url, RUN)
        self.division = "steps"
        self.now, self.said = 0.0, []
        self.keeper = BackupKeeper("there", 0.001, lambda x: self.said.append(str(x)), lambda: self.now)

    def save(self, step, *, needed=None, size=5000, best="", recorded=None, strategy="steps"):
        (folder := Path(f"out/checkpoint-{step}")).mkdir(parents=True)
        (folder / "model").write_bytes(bytes([step]) * size)
        record = {"best_model_checkpoint": best, "log_history": [], "save_steps": 1, "epoch": 0.5}
        (folder / "trainer_state.json").write_text(json.dumps(record | (recorded or {})))
        header = read_header(Path(__file__).with_name("format-1.safetensors"))
        present = frozenset((0, path.name) for path in Path("out").glob("checkpoint-*"))
        history = TrainingHistory(
            training=1,
            global_step=step,
            state=json.dumps({"best": best, "save_strategy": strategy}),
            folders=("out",),
            checkpoints=present,
            needed=needed,
        )
        header = replace(header, history=history, state=replace(header.state, global_step=step))
        header = replace(header, optimizer=[], config=replace(header.config, division=self.division))
        encoded = encode_header(header)
        metadata = {"header": encoded.decode(), "checksum": hashlib.blake2b(encoded).hexdigest()[:64]}
        text = json.dumps({"__metadata__": metadata}).encode()
        self.place.saved_state.write_bytes(len(text).to_bytes(8, "little") + text)

    def back_up(self, meanwhile=lambda: None, *, is_last=False, budget=math.inf, breaks_after=None):
        def read(entry):
            if len(self.sent) == breaks_after:
                raise OSError("the link is down")
            self.sent.append(entry)
            yield from source.read(entry)

        self.sent = []
        finder = SecretFinder(
            ["of-the-run"], {"WANDB_API_KEY": "of-a-tracker", "USER": "somebody"}, self.launch.command
        )
        with BackupSource(self.launch, self.place, self.store.find(), finder.has_secret) as source:
            backup = source.take(budget, is_last=is_last)
            meanwhile()
            return self.keeper.write(self.store, backup, read, is_last=is_last, may_prune=lambda: True)

    def restore(self):
        shutil.rmtree("new", ignore_errors=True)
        FoundBackup(self.store, backup := self.store.find()).restore_files(Path("new"), Path("kept"))
        Path("state").write_bytes(b"".join(self.store.read(backup.state)))
        return read_header(Path("state")).state.global_step, sorted(path.name for path in Path("new").iterdir())


@pytest.fixture(params=["file", "memory"])
def leader(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "states"))
    monkeypatch.setattr("os.fsync", lambda _: None)
    monkeypatch.setattr(StepNote, "wait_for_step", lambda _: None)
    yield (leader := Leader(f"{request.param}://{tmp_path}/bucket"))
    leader.store.clear()


@pytest.mark.slow
@pytest.mark.parametrize("content", [b"cut off", bytes(5000)], ids=["shorter", "changed"])
def test_an_interrupted_copy_never_replaces_a_whole_one(leader, content):
    leader.save(1)
    leader.back_up()
    leader.save(2)
    with pytest.raises(DataError, match="checkpoint-2/model"):
        leader.back_up(lambda: Path("out/checkpoint-2/model").write_bytes(content))
    assert leader.restore() == (1, ["checkpoint-1"])
    Path("out/checkpoint-2/model").write_bytes(bytes([2]) * 5000)
    assert leader.back_up() and leader.restore() == (2, ["checkpoint-1", "checkpoint-2"])


@pytest.fixture
def interrupted(leader, monkeypatch):
    """Six of the ten pieces of this content have arrived, and the leader has moved on."""
    monkeypatch.setattr("stretto.joined.backup.source._PIECE_BYTES", 1000)
    leader.save(1)
    Path("out/checkpoint-1/model").write_bytes(content := b"".join(bytes([n]) * 1000 for n in range(10)))
    Path("out/last.pt").write_text("a" * 5500)
    with pytest.raises(DataError, match="the link is down"):
        leader.back_up(breaks_after=6)
    leader.place.saved_state.unlink()
    Path("out/last.pt").write_text("b")
    Path("out/checkpoint-1").rename("old")
    leader.save(2)
    return content


def test_an_interrupted_copy_continues_although_the_leader_has_replaced_its_files(leader, interrupted):
    shutil.rmtree("old")
    assert leader.back_up() and leader.restore() == (1, ["checkpoint-1", "last.pt"])
    assert sum(entry.path == b"checkpoint-1/model" for entry in leader.sent) == 4
    assert Path("new/checkpoint-1/model").read_bytes() == interrupted and Path("new/last.pt").read_text() == "a" * 5500
    assert leader.back_up() and leader.restore() == (2, ["checkpoint-2", "last.pt"])


@pytest.mark.slow
@pytest.mark.parametrize("reason", ["long ago", "overwritten", "last"])
def test_a_recent_state_replaces_an_interrupted_copy_that_is_outdated(leader, interrupted, reason):
    if reason != "last":
        os.utime(leader.place.outgoing / "progress" if reason == "long ago" else "old/model", (1, 1))
    assert leader.back_up(is_last=reason == "last") and leader.restore() == (2, ["checkpoint-2", "last.pt"])


def test_a_file_that_an_earlier_release_has_stored_whole_is_not_sent_again(leader, monkeypatch):
    leader.save(1)
    leader.back_up()
    monkeypatch.setattr("stretto.joined.backup.source._PIECE_BYTES", 1000)
    assert leader.back_up() and not leader.sent and leader.restore() == (1, ["checkpoint-1"])


def test_the_leader_saves_for_a_backup_if_its_state_is_old(leader, monkeypatch):
    leader.save(1)
    os.utime(leader.place.saved_state, (1, 1))
    monkeypatch.setattr(RunFolder, "is_running", True)
    saved = read_run(Path(__file__).with_name("format-1.safetensors"))
    saver = Saver(leader.place.saved_state, lambda _: saved)
    saver._due_at = math.inf
    saver.advance(lambda: saved.header.state)
    saver._blocked_at = math.inf
    try:
        leader.back_up()
    finally:
        saver.close(saves=False)
    assert leader.store.find().global_step == saved.header.state.global_step != 1


@pytest.mark.slow
@pytest.mark.parametrize("backups", [0, 1, 2])
@pytest.mark.parametrize("own", ["none", "older", "after a restart"])
def test_the_best_file_of_a_former_leader_comes_home_if_the_new_one_lacks_it(leader, own, backups):
    leader.save(1)
    Path("out/best.pt").write_text("the best")
    leader.back_up()
    leader.place.path.rename(RunFolder(RUN, 1).path)
    leader.place = RunFolder(RUN, 1)
    Path("out/best.pt").write_text("worse")
    os.utime("out/best.pt", (1, 1 if own == "older" else 4e9))
    if own == "none":
        Path("out/best.pt").unlink()
    elif own == "after a restart":
        Path("out/.before-restart/earlier").mkdir(parents=True)
    for _ in range(backups):
        assert leader.back_up()
    restore_lost(leader.store, Path("out").resolve(), 1)
    assert [path.read_text() for path in Path("out").glob(".before-restart/*/*")] == ["the best"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "budget", "kept"),
    [
        ({}, 0, []),
        ({}, 150_000, [3]),
        ({"best": "checkpoint-1"}, 0, [1]),
        ({"best": "checkpoint-1", "recorded": {"best_model_checkpoint": "out/checkpoint-3"}}, 0, [1, 3]),
        ({"strategy": "no"}, 0, [1, 2, 3]),
        ({"recorded": {"save_steps": 2}}, 0, [1, 3]),
    ],
    ids=["periodic", "one fits", "best", "best after the state", "saved by a callback", "by both"],
)
def test_a_large_backup_leaves_out_periodic_checkpoints_but_never_a_best_one(leader, script, budget, kept):
    for step in (1, 2, 3):
        leader.save(step, size=100_000, **script)
    assert leader.back_up(budget=budget) and leader.restore() == (3, [f"checkpoint-{step}" for step in kept])
    assert ("leaves out periodic" in leader.said[-1]) == (len(kept) < 3)


def test_with_divided_epochs_a_large_backup_keeps_its_checkpoints(leader):
    leader.division = "epochs"
    leader.save(1)
    assert leader.back_up(budget=0) and leader.restore() == (1, ["checkpoint-1"])


@pytest.mark.parametrize(("monitor", "kept"), [("loss", ["epoch=1.ckpt", "own.ckpt"]), (None, ["own.ckpt"])])
def test_lightning_keeps_the_checkpoints_of_a_metric_and_those_of_the_script(tmp_path, monitor, kept):
    names = ["epoch=1.ckpt", "last.ckpt", "own.ckpt"]
    for name in names:
        zipfile.ZipFile(tmp_path / name, "w").close()
    saver = {"monitor": monitor, "best_model_path": "x/epoch=1.ckpt", "last_model_path": "x/last.ckpt"}
    state = json.dumps({"callbacks": {"ModelCheckpoint": saver | {"best_k_models": {}}}})
    selection = Selection(tmp_path, TrainingHistory(training=1, global_step=1, state=state, folders=(str(tmp_path),)))
    selection.fit(dict.fromkeys(map(Path, names), 1), 0)
    assert [name for name in names if selection.is_chosen(name.encode())] == kept


@pytest.mark.parametrize(("age", "is_recent"), [(20, True), (40, False)])
def test_status_and_the_page_know_the_safe_step_and_its_age(leader, monkeypatch, age, is_recent):
    leader.save(7)
    os.utime(leader.place.saved_state, (1000, 1000))
    leader.back_up()
    run = SimpleNamespace(name=RUN, outcome=None, job=leader.launch)
    monkeypatch.setattr("stretto.cli._safety.known_runs", lambda: [run])
    monkeypatch.setattr("stretto.cli._safety.launch_of", lambda _: leader.launch)
    monkeypatch.setattr("stretto.joined.backup.reporting.time", SimpleNamespace(time=lambda: 1000 + 60 * age))
    joined = JoinedSnapshot(now=Overview(), speedup="", periods=[], silent_seconds=0)
    shown = SafetyNote(RUN).add_to(replace(Run(RUN).snapshot(), joined=joined)).joined
    assert "step 7 is safe" in shown.safety and f"{age} minutes old" in shown.safety
    assert shown.has_recent_backup == is_recent


def test_a_checkpoint_that_is_deleted_during_the_copy_still_arrives(leader):
    leader.save(1)
    leader.back_up(lambda: shutil.rmtree("out"))
    assert leader.restore() == (1, ["checkpoint-1"]) and Path("new/checkpoint-1/model").stat().st_size == 5000


@pytest.mark.slow
def test_of_all_checkpoints_only_the_best_and_the_newest_whole_one_are_kept(leader):
    for step in (1, 2, 3, 4):
        leader.save(step, needed=frozenset({"checkpoint-1"}))
        if step == 4:
            Path("out/checkpoint-4/trainer_state.json").write_text("{")
        leader.back_up()
    assert leader.restore() == (4, ["checkpoint-1", "checkpoint-3"])
    newest = leader.store.find()
    leader.store.reject(newest)
    assert len(leader.store._system.list_folder("files")) == len(newest.files | leader.store.find().files)


def test_a_backup_with_a_missing_piece_gives_way_to_the_last_one_with_another_state(leader):
    for step in (1, 2):
        leader.save(step)
        assert leader.back_up() and leader.back_up()
    for step in (2, 1):
        backup = leader.store.find()
        assert backup.global_step == step and not describe_damage([leader.store])
        (name,) = (name for name in leader.store._system.list_folder("files") if name.startswith(backup.state.digest))
        leader.store._system.remove(f"files/{name}")
    assert str(leader.store) in describe_damage([leader.store])


@pytest.mark.parametrize("name", ["state", "best.pt"])
def test_a_backup_with_a_flipped_bit_gives_way_to_the_one_before_and_the_last_one_is_named(tmp_path, name):
    def flip(number):
        for file in (tmp_path / "files").glob(f"{digests[number][name]}-*"):
            content = file.read_bytes()
            file.write_bytes(content[:-1] + bytes([content[-1] ^ 4]))

    store = BackupStore(tmp_path)
    state = Path(__file__).with_name("format-1.safetensors").read_bytes()
    digests = {}
    for step in (1, 2):
        write_backup(store, RUN, Launch(command=()), step, state=state, files={b"best.pt": b"%d" % step})
        digests[step] = {os.fsdecode(entry.path): entry.digest for entry in store.find().files.values()}
    flip(2)
    assert find_intact([tmp_path])[0].backup.global_step == 1
    flip(1)
    with pytest.raises(DataError, match=f"the backup in {tmp_path} is damaged.*delete that folder"):
        find_intact([tmp_path])


def test_a_backup_in_a_folder_and_what_it_restores_are_as_private_as_the_originals(tmp_path, leader):
    def list_open(top):
        return sorted(path.name for path in Path(top).rglob("*") if path.stat().st_mode & 0o044)

    umask = os.umask(0o022)
    try:
        leader.save(1)
        Path("out/private").mkdir(0o700)
        Path("out/private/settings").write_text("settings")
        assert leader.back_up() and leader.restore()
        assert list_open("new") == ["checkpoint-1", "model", "trainer_state.json"]
        assert not list_open(tmp_path / "bucket" / RUN)
        Path("out").chmod(0o700)
        assert leader.back_up() and leader.restore()
        assert not list_open("new") and not Path("new").stat().st_mode & 0o077
    finally:
        os.umask(umask)


def test_a_repository_of_hugging_face_gets_a_dozen_backups_an_hour():
    now = 0
    pacing = Pacing(5, lambda: now, find_least_pause("hf://me/model/runs"))
    count = 0
    for now in range(3600):  # noqa: B007
        if pacing.is_due:
            pacing.pause()
            count += 1
    assert count == 12 and not find_least_pause("hf://buckets/me/runs")


def test_a_leader_that_lacks_the_best_checkpoint_does_not_remove_it_from_the_backup(leader):
    leader.save(1)
    leader.back_up()
    leader.save(2)
    shutil.rmtree("out/checkpoint-1")
    assert leader.back_up() and leader.restore() == (2, ["checkpoint-1", "checkpoint-2"])


def test_a_file_of_a_script_that_has_died_since_its_last_step_replaces_no_whole_one(leader, monkeypatch):
    leader.save(1)
    Path("out/last.pt").write_text("whole")
    leader.back_up()
    leader.save(2)
    Path("out/last.pt").write_text("ha")
    Path("out/best.pt").write_text("from before the last step")
    os.utime("out/best.pt", (99, 99))
    monkeypatch.setattr(StepNote, "wait_for_step", WAIT_FOR_STEP)
    leader.back_up(is_last=True)
    assert leader.restore() == (2, ["best.pt", "checkpoint-1", "checkpoint-2", "last.pt"])
    assert "lacks the latest 'last.pt'" in leader.said[-1]
    assert Path("new/last.pt").read_text() == "whole"


def test_no_regular_backup_is_taken_if_the_script_ends_meanwhile(leader, monkeypatch):
    leader.save(1)
    monkeypatch.setattr(StepNote, "wait_for_step", WAIT_FOR_STEP)
    with BackupSource(leader.launch, leader.place, None) as source:
        assert source.take() is None


@pytest.mark.slow
def test_files_are_sent_once_and_a_backup_waits_until_the_limit_allows_it(leader):
    leader.save(1, size=700_000)
    assert leader.back_up() and leader.back_up()
    leader.save(2, size=900_000)
    assert not leader.back_up() and "only on the hosts" in leader.said[-1]
    leader.now = 0.6 * 3600
    assert not leader.keeper.pacing.is_due
    leader.now = 0.7 * 3600
    assert leader.keeper.pacing.is_due and leader.back_up()
    assert leader.said[-1] == "the work up to step 2 is safe there (1.6 MB; all backups have sent 1.6 MB)"


@pytest.mark.slow
@pytest.mark.parametrize("secret", ["of-the-run", "of-a-tracker", "sesame-sesame", "hf_" + "x3" * 17])
def test_a_file_with_a_secret_is_left_out_and_named(leader, secret):
    leader.save(1)
    Path("out/arguments").write_text(f"token: {secret}")
    Path("out/harmless").write_text("somebody")
    assert leader.back_up() and leader.restore() == (1, ["checkpoint-1", "harmless"])
    assert "'arguments' (it contains a secret)" in leader.said[-1] and secret not in repr(leader.store.find())


@pytest.mark.slow
def test_a_bucket_resumes_only_the_same_command_or_a_named_run(leader):
    leader.save(1)
    leader.back_up()
    other = Launch(command=("other",), backup=leader.launch.backup)
    assert find_run(leader.launch, "")[0] == find_run(other, "train")[0] == RUN
    with pytest.raises(UsageError, match=f"--resume-from, such as {RUN}"):
        find_run(other, "")


@pytest.mark.parametrize("url", ["ftp://me:sesame@host/runs", "s3://runs?key=sesame", "runs", "", "memory://runs"])
def test_a_url_with_a_password_or_without_a_lasting_place_is_refused(url):
    with pytest.raises(UsageError) as refusal:
        check_url(url)
    assert "sesame" not in str(refusal.value)


def test_a_file_that_is_overwritten_during_the_copy_arrives_as_it_was(leader):
    leader.save(1)
    Path("out/last.pt").write_text("a" * 5000)
    leader.back_up(lambda: Path("out/last.pt").write_text("b"))
    assert leader.restore() and Path("new/last.pt").read_text() == "a" * 5000


def test_a_bucket_with_several_such_runs_resumes_none_unless_one_continues_the_other(leader):
    leader.save(1)
    leader.back_up()
    later = replace(leader.store.find(), run="20260102-000000-train-0000")
    store = BackupStore.in_bucket(leader.launch.bucket, later.run)
    store.add(later, leader.store.read)
    with pytest.raises(UsageError, match="several such runs"):
        find_run(leader.launch, "train")
    store.add(replace(later, number=2, resumes=(RUN,)), leader.store.read)
    assert find_run(leader.launch, "train")[0] == later.run
    store.clear()


@pytest.mark.parametrize(("leaders", "is_written"), [((0, None), True), ((0, 1, None), False)])
def test_after_all_scripts_have_failed_the_last_leader_writes_a_last_backup(leader, leaders, is_written):
    leader.save(1)
    host = SimpleNamespace(script=None, continuation=SimpleNamespace(is_rewound=False))
    backup = MachineBackup(replace(leader.launch, is_invited=True), host, leader.place)
    for machine in leaders:
        backup.follow(machine, 0)
    backup.close(saves=True)
    assert (leader.store.find() is not None) == is_written


def test_a_finished_run_can_be_resumed_from_its_bucket_until_its_result_is_home(leader, monkeypatch):
    monkeypatch.setattr("stretto.joined.hosts.on_hosts.launch_of", lambda _: leader.launch)
    run = SimpleNamespace(name=RUN, outcome=Outcome(kind="finished", exit_code=0, wall=0, first_host=0))
    assert can_resume(run)
    (home := RunFolder(RUN, None)).create()
    home.final_weights.touch()
    assert not can_resume(run)


@pytest.mark.slow
def test_the_backup_of_a_former_run_is_needed_while_only_it_has_the_best_checkpoint(leader):
    leader.save(1)
    leader.back_up()
    former = leader.store.find()
    leader.store.clear()
    leader.save(2)
    Path("out/checkpoint-1").rename("away")
    assert leader.back_up() and not leader.store.find().supersedes(former)
    Path("away").rename("out/checkpoint-1")
    assert leader.back_up() and leader.store.find().supersedes(former)
