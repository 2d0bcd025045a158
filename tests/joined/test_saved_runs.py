"""The state that machines keep on their disks. Imitated machines get the folders of a run here."""

import errno
import hashlib
import shutil
import threading
from pathlib import Path

import pytest
import torch
from msgspec.structs import replace
from stopped_jobs import read_file
from test_joined_runs import divide_epochs as divide_epochs
from test_joined_runs import join as join
from torch.distributed.tensor import Shard

from stretto.checkpoint.tensor_file import read_tensors
from stretto.cli import main
from stretto.errors import DataError, UsageError
from stretto.hooks.messages.rounds import Buffer
from stretto.joined.machine import saving
from stretto.joined.protocol.layout import Slot
from stretto.joined.saved.run import SavedRun, read_run, write_run
from stretto.launch.hosts.run_folder import RUN_VARIABLE, RunFolder

pytestmark = [pytest.mark.network, pytest.mark.slow]
FORMAT_1 = Path(__file__).with_name("format-1.safetensors")
"""Saved by ``train(fails_at=40)``. Every later release must continue it, so it is never written again."""
FORMAT_1_DATA = FORMAT_1.with_name("format-1-data.safetensors")
"""The same for ``epoch(fails_at=40)``, which has trained 156 samples of each share."""


@pytest.fixture(autouse=True)
def files(monkeypatch, tmp_path):
    monkeypatch.setattr("test_joined_runs.SCRIPTS", str(Path(__file__).with_name("saving_script.py")))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv(RUN_VARIABLE, "run")
    folders = [RunFolder("run", index) for index in range(3)]
    for folder in folders:
        folder.create()
    return [folder.saved_state for folder in folders]


@pytest.mark.sampled(1, among="True")
@pytest.mark.parametrize(("options", "unfreezes"), [((), True), (("--strategy=diloco(4)",), False)], ids=str)
def test_a_machine_without_a_state_gets_the_exact_weights_and_momentum_of_another(
    divide_epochs, files, options, unfreezes
):
    # Measured times decide the interval. It is at most 32 steps here, so the exchange after step 16 comes by step 48.
    assert divide_epochs("train", *options, "--restarts=0", fails_at=56, unfreezes=unfreezes).code == 1
    before = read_run(files[1])
    files[0].write_bytes(b"damaged")
    assert "continues from its saved state" in divide_epochs("train", *options, fails_at=0).said
    after = read_run(files[0])
    assert any(x.any() for x in before.tensors[len(before.header.blocks) :])
    assert after.header.state == before.header.state and after.header.state.global_step > 16
    torch.testing.assert_close(after.tensors, before.tensors, rtol=0, atol=0)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("machines", "options"), [(1, ()), (2, ("--strategy=allreduce",))], ids=["alone", "shared"])
def test_a_save_that_is_due_does_not_wait_for_a_regular_round(join, files, monkeypatch, machines, options):
    monkeypatch.setattr("stretto.joined.protocol.sync.all_reduce._SECONDS_ALONE", 1e9)
    monkeypatch.setattr("stretto.joined.machine.disk._ASKING_SECONDS", 0)
    for module in ("disk", "saving"):
        monkeypatch.setattr(f"stretto.joined.machine.{module}.pause_after_save", lambda *_: 0.0)
    assert join("slowing", *options, "--restarts=0", machines=machines).code
    assert read_run(files[0]).header.total_steps > 6


STEPS = [str(step) for step in range(50)]


def assert_has_each_step_once(folder):
    assert Path(folder, "appended.log").read_text().split() == STEPS
    assert Path(folder, "open.log").read_text().split() == ["setup", *STEPS]


def list_events(folder):
    return [str(step) for file in sorted(Path(folder).glob("*tfevents*")) for step, _ in read_file(file)]


@pytest.mark.parametrize(("folder", "has_notes"), [("out", False), ("logs", True)])
def test_logs_have_each_step_once_after_all_scripts_that_shared_steps_were_lost(join, folder, has_notes):
    """A backup brings the logs inside --output without any notes."""
    options = "--strategy=allreduce", "--restarts=0", *["--output=out"] * (folder == "out")
    assert join("logging", *options, folder=folder, fails_at=41).code == 3
    for journal in () if has_notes else Path().glob(".stretto-files-*"):
        shutil.rmtree(journal)
    assert "continues from its saved state" in join("logging", *options, folder=folder).said
    assert_has_each_step_once(folder)
    assert not list(Path().glob(".stretto-files-*"))


def test_a_log_that_another_job_has_appended_to_keeps_that_line_and_gets_none_twice(join):
    options = "--strategy=allreduce", "--restarts=0"
    assert join("logging", *options, folder="logs-{}", fails_at=41).code == 3
    with Path("logs-0/appended.log").open("a") as log:
        print("other", file=log)
    assert "continues from its saved state" in join("logging", *options, folder="logs-{}").said
    assert Path("logs-0/appended.log").read_text().split() == [*STEPS[:41], "other", *STEPS[41:]]


@pytest.mark.parametrize(("failure", "folder"), [({"dies_at": 12}, "logs-1"), ({"fails_at": 25}, "logs")], ids=str)
def test_the_logs_and_the_events_of_a_restarted_script_have_each_step_once(join, failure, folder):
    pytest.importorskip("torch.utils.tensorboard")
    arguments = {"folder": folder.replace("1", "{}"), "has_events": True}
    if join("logging", "--strategy=allreduce", "--restarts=1", **arguments, **failure).code:
        assert join("logging", "--strategy=allreduce", **arguments).code == 0
    assert_has_each_step_once(folder)
    assert list_events(folder) == STEPS


def test_a_run_of_the_first_format_is_exported_and_continued(divide_epochs, files):
    shutil.copy(FORMAT_1, files[0])
    with pytest.raises(SystemExit, match="0"):
        main(["weights", "exported"])
    ended = divide_epochs("train")
    assert ended.code == 0 and "momentum begins at zero" not in ended.said
    torch.testing.assert_close(ended.saved(1), read_tensors(Path("exported"))[0], rtol=0, atol=0)


@pytest.mark.proof
def test_another_model_is_refused_and_the_saved_weights_stay(divide_epochs, files):
    shutil.copy(FORMAT_1, files[0])
    ended = divide_epochs("train", width=9)
    assert ended.code and "train different tensors" in ended.said
    torch.testing.assert_close(read_run(files[0]).tensors, read_run(FORMAT_1).tensors)


@pytest.mark.proof
def test_machines_with_full_disks_warn_once_and_train_on(divide_epochs, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("stretto.joined.machine.saving.write_run", fail)
    monkeypatch.setattr("stretto.joined.machine.saving._POLL_SECONDS", 0.001)
    ended = divide_epochs("train")
    assert (ended.code, ended.said.count("cannot save the run")) == (0, 2)


@pytest.mark.proof
def test_the_first_machine_gets_the_leaders_files_before_it_starts_again_and_at_the_end(divide_epochs):
    assert divide_epochs("train", "--output=out-{machine}", "--strategy=local_sgd(4)", machines=3, loses=0).code == 0
    assert torch.load("back.pt") == ["by-0", "by-1"]
    assert Path("out-0/model.pt").read_bytes() == Path("out-1/model.pt").read_bytes()


def test_a_trial_whose_script_saves_no_model_in_the_output_folder_keeps_the_final_weights(divide_epochs, monkeypatch):
    monkeypatch.delenv(RUN_VARIABLE)
    Path("other").mkdir()
    shutil.copy(FORMAT_1, "other/earlier checkpoint")
    assert "other lacks the final model" in divide_epochs("train", "--output=other", "--steps=64").said
    with pytest.raises(SystemExit, match="0"):
        main(["weights", "exported"])
    torch.testing.assert_close(read_tensors(Path("exported"))[0], torch.load("out-0/model.pt"), rtol=0, atol=0)


def test_a_changed_byte_and_a_later_format_are_refused(files):
    data = FORMAT_1.read_bytes()
    files[0].write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
    files[1].write_bytes(data.replace(b'"joined_run": "1"', b'"joined_run": "9"'))
    with pytest.raises(DataError, match="checksum"):
        read_run(files[0])
    with pytest.raises(UsageError, match="a later release"):
        read_run(files[1])


def test_a_run_is_written_in_format_2_with_the_checksum_that_the_manual_describes(files):
    saved = read_run(FORMAT_1)
    write_run(files[0], saved)
    tensors, metadata = read_tensors(files[0])
    header = metadata["header"].encode()
    data = b"".join(tensors[str(index)].numpy().tobytes() for index in range(len(tensors)))
    assert metadata["joined_run"] == "2"
    assert metadata["checksum"] == hashlib.sha256(len(header).to_bytes(8) + header + data).hexdigest()
    assert read_run(files[0]).header == saved.header
    files[1].write_bytes((written := files[0].read_bytes())[:-1] + bytes([written[-1] ^ 1]))
    with pytest.raises(DataError, match="checksum"):
        read_run(files[1])


def test_shards_are_put_together_and_equal_names_are_kept_apart():
    shard = Shard(0)
    parts = [("a", f"{shard}:1/2"), ("a", f"{shard}:0/2"), ("b", ""), ("c", ""), ("d", "0/2")]
    header = read_run(FORMAT_1).header
    config = replace(header.config, stages=[[Slot(place, part, (1,), "torch.float32") for place, part in parts]])
    header = replace(header, config=config, blocks=[*range(5)], names={"a": "w", "b": "bias", "c": "bias"})
    header = replace(header, buffers={"left out": Buffer("torch.uint16", [1], "AAA=")})
    named = SavedRun(header, list(torch.arange(5).split(1))).named_weights()
    assert {name: x.tolist() for name, x in named.items()} == {"w": [1, 0], "bias@b": [2], "bias@c": [3], "@d@0/2": [4]}


def test_a_run_of_the_first_format_continues_at_its_position_in_the_data(divide_epochs, files):
    shutil.copy(FORMAT_1_DATA, files[0])
    ended = divide_epochs("epoch")
    assert ended.code == 0 and "rough estimate" not in ended.said
    assert [len(torch.load(f"seen-{machine}.pt")) for machine in range(2)] == [2 * 4 + 256 - 156] * 2


def test_a_run_whose_states_are_all_damaged_does_not_start_anew(divide_epochs, files):
    files[1].write_bytes(b"damaged")
    ended = divide_epochs("train")
    assert ended.code == DataError.exit_code and "no machine can read" in ended.said and not Path("out-0").exists()
    assert "last checkpoint" not in ended.said


@pytest.mark.parametrize("goes_on", [False, True])
def test_a_machine_that_is_blocked_inside_a_round_saves_unless_the_round_goes_on(files, monkeypatch, goes_on):
    saved, tried, write = read_run(FORMAT_1), threading.Event(), saving.write_run

    def write_run(*arguments):
        saved.tensors[0].add_(goes_on)
        try:
            write(*arguments)
        finally:
            tried.set()

    def block():
        saver._blocked_at = 0.0
        assert tried.wait(60)
        saver.close(saves=False)

    monkeypatch.setattr(saving, "write_run", write_run)
    monkeypatch.setattr(saving, "_ROUND_SECONDS", 0.01)
    saver = saving.Saver(files[0], lambda _: saved)
    saver._due_at = float("inf")
    saver.advance(lambda: saved.header.state)
    saver.advance(block)
    assert [read_run(path).header for path in files[0].parent.iterdir()] == [saved.header] * (not goes_on)


def test_the_last_machine_of_shared_steps_does_not_keep_their_long_pause_between_saves(files):
    saved = read_run(FORMAT_1)
    saver = saving.Saver(files[0], lambda _: saved, estimate_copy=lambda: 6.0)
    saver.set_replicated(True)
    saver.advance(lambda: saved.header.state)
    saver.close(saves=True)
    saved_at = saver._first_save_at
    assert saver._due_at - saved_at == pytest.approx(min(600, 50 * saver.seconds))
    saver.set_replicated(False)
    assert saver._due_at - saved_at == pytest.approx(10 * saver.seconds)


def test_the_statistics_of_batch_norm_are_exported_and_continued(divide_epochs, files):
    assert divide_epochs("epoch", "--restarts=0", fails_at=40).code == 1
    files[1].unlink()
    with pytest.raises(SystemExit, match="0"):
        main(["weights", "exported"])
    exported = read_tensors(Path("exported"))[0]
    assert exported["0.running_mean"].min() > 6
    torch.testing.assert_close(
        divide_epochs("epoch", "--restarts=0", fails_at=3).saved("restarted-1"), exported, rtol=0, atol=0
    )


@pytest.mark.proof
def test_a_machine_that_returns_gets_the_statistics_of_batch_norm_with_the_weights(divide_epochs):
    ended = divide_epochs("epoch", "--strategy=local_sgd(4)", loses=1)
    assert ended.code == 0 and ended.saved("restarted-1")["0.num_batches_tracked"] > 2
