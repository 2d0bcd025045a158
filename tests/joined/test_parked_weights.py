"""Under all-reduce, a machine process keeps the weights on its disk, and most rounds only compare checksums."""

import errno
import math
import os
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from test_generated_trainings import compare as compare
from test_joined_runs import join as join
from test_one_history import alone, assert_same_history
from test_one_history import saved_runs as saved_runs
from test_one_history import train as train
from test_shared_steps import ALL_REDUCE, SAME_MODEL
from test_shared_steps import share as share

from stretto.joined.machine.disk import ThisDisk
from stretto.joined.machine.disk_tensors import DiskTensors
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.machine.model import Model
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.machine_use import MachineUse
from stretto.joined.protocol.run_state import RunState

LARGE = [torch.empty(3000, 2000, device="meta"), torch.empty(3, dtype=torch.float64, device="meta")]


def mapped_files(folder):
    return [line for line in Path("/proc/self/maps").read_text().splitlines() if str(folder) in line]


def test_large_tensors_are_in_a_file_that_has_no_name_and_goes_with_them(tmp_path):
    tensors = DiskTensors(tmp_path).empty_like(LARGE)
    assert [(x.shape, x.dtype) for x in tensors] == [(x.shape, x.dtype) for x in LARGE]
    assert len(mapped_files(tmp_path)) == 1 and not list(tmp_path.iterdir())
    del tensors
    assert not mapped_files(tmp_path)


def test_with_a_full_disk_they_are_in_the_memory_and_one_warning_says_so(tmp_path, monkeypatch, capfd):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("os.posix_fallocate", fail)
    disk = DiskTensors(tmp_path)
    tensors = [*disk.empty_like(LARGE), *disk.empty_like(LARGE)]
    assert all(x.fill_(1).all() for x in tensors) and not mapped_files(tmp_path)
    assert capfd.readouterr().err.count("uses its memory instead") == 1


def test_released_slots_and_gradients_take_no_memory():
    memory = SharedMemory()
    os.pwrite(memory.file, bytes(2_000_000), memory.grow_for_gradients(2_000_000))
    for x in memory.add([Slot(str(number), "", (100, 100), "torch.float32") for number in range(100)]):
        x.fill_(1)
    file = Path(f"/proc/self/fd/{memory.file}")
    assert file.stat().st_blocks * 512 >= 6_000_000
    memory.release_slots()
    memory.release_gradients()
    assert file.stat().st_blocks * 512 <= 4 * 4096


def test_a_large_model_is_copied_once_more_after_the_round_that_leaves_its_script_alone(monkeypatch):
    """Only a script that knows that it trains alone offers the tensors of its loop, such as moving averages."""
    monkeypatch.setattr("stretto.joined.machine.disk.MachineResult", Mock())
    model = Mock(skipped_rounds=0, has_local_steps=False, slots=[Slot("0", "", (3000, 2000), "torch.float32")])
    disk = ThisDisk(Mock(saved_in=""), Mock(script=None), Mock(label=0, labels=[0]), model, Mock(), Mock())
    use = MachineUse(trainer=0, has_trained=True)
    disk.advance(lambda: RunState(round=5, use=use))
    assert disk.wants_weights
    disk.advance(lambda: RunState(round=6, use=use))
    assert not disk.wants_weights


@pytest.fixture
def large_model(monkeypatch):
    """Treat the tiny models like large ones. The library must never get their weights."""

    def skip_round(model, skip=Model.skip_round):
        print("only checksums", file=sys.stderr)
        skip(model)

    monkeypatch.setattr("stretto.joined.machine.disk._FEW_WEIGHTS", 0)
    monkeypatch.setattr("stretto.joined.machine.model._KEPT_BYTES", 0)
    monkeypatch.setattr("stretto.joined.machine.disk.pause_after_save", lambda *_: math.inf)
    monkeypatch.setattr("stretto.joined.machine.disk_tensors._MIN_BYTES", 1)
    monkeypatch.setattr("stretto.core.allocator._OWN_PAGES_BYTES", 1)
    monkeypatch.setattr(Model, "skip_round", skip_round)
    monkeypatch.delattr("stretto.joined.machine.adapter.AgentWeightExchange.switch")


@pytest.mark.network
@pytest.mark.slow
@pytest.mark.usefixtures("large_model")
def test_rounds_inside_an_epoch_copy_no_weights_and_a_restarted_script_still_gets_them(compare, monkeypatch):
    monkeypatch.setattr("stretto.joined.machine.saving.Saver.is_due", False)
    both = compare(loop="plain", samples=640, failure="restart", failure_at=90)
    both.assert_equal()
    assert both.said.index("only checksums") < both.said.index("has caught up") < both.said.rindex("only checksums")
    assert both.ended.has_one_model()


@pytest.mark.network
@pytest.mark.slow
@pytest.mark.usefixtures("large_model", "saved_runs")
def test_a_run_resumes_exactly_from_the_state_that_was_on_the_disk(train, monkeypatch):
    """A training may end at any evaluation, so that state is complete although no save is due."""
    monkeypatch.setattr("stretto.joined.machine.saving.Saver.is_due", False)
    arguments = {"steps": 80, "patience": 6}
    assert train("trainer", ALL_REDUCE, "--restarts=0", ends_at=29, **arguments).code == 1
    ended = train("trainer", ALL_REDUCE, **arguments)
    assert ended.code == 0 and "saved state, after step 28" in ended.said and SAME_MODEL in ended.said
    assert_same_history(ended.saved(0), alone("trainer", **arguments), "weights")
