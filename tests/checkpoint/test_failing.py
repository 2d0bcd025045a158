"""Full, read-only and invalid locations are reported, and existing checkpoints stay."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from places import RUN, Messages, Unreliable, opened, part_of, shared, write_all

from stretto.checkpoint import CheckpointStorage, Keep
from stretto.checkpoint.background_writer import BackgroundWriter
from stretto.checkpoint.manifest import Part, create_part
from stretto.checkpoint.naming import CheckpointName
from stretto.checkpoint.state_tree import checksum, flatten
from stretto.errors import DataError, UsageError


def test_a_full_disk_is_reported_and_old_checkpoints_stay(tmp_path: Path) -> None:
    storage = opened(str(tmp_path))
    write_all(storage, 1, 1)
    folder = tmp_path / str(CheckpointName(RUN, 1, 1))
    (folder / ".part-0.safetensors.new").symlink_to("/dev/full")
    with pytest.raises(
        DataError, match=r"cannot write .*part-0.safetensors: No space left on device; free space there"
    ):
        write_all(storage, 1, 1)
    assert sorted(os.listdir(folder)) == ["part-0.json", "part-0.safetensors"]
    assert storage.latest() is not None


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 256 KiB. Only root can create one."""
    disk = tmp_path / "disk"
    disk.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=256k", "tmpfs", str(disk)]
    if not shutil.which("mount") or subprocess.run(command, capture_output=True, check=False).returncode:
        pytest.skip("a disk of its own needs the right to mount one")
    yield disk
    subprocess.run(["umount", str(disk)], check=True)


def test_a_disk_that_fills_up_loses_only_one_checkpoint(small_disk: Path) -> None:
    def sized(step: int, kib: int) -> Part:
        return create_part(step, 0, 1, shared=flatten({"w": torch.full((kib, 256), float(step))}), own=flatten({}))

    messages = Messages()
    storage = opened(f"{small_disk}/checkpoints", keep=Keep(last=1), warn=messages)
    writer = BackgroundWriter(storage)
    for step, kib in ((1, 100), (2, 200), (3, 100)):
        writer.submit(sized(step, kib))
        writer.wait()
        newest = storage.latest()
        assert newest is not None and newest.step == (1 if step == 2 else step)
    assert writer.failed == 1
    assert "step 2 was not written" in messages[0] and "No space left on device; free space there" in messages[0]
    assert [n.step for n in storage.names()] == [3]


def test_a_read_only_disk_is_reported_and_still_readable(small_disk: Path) -> None:
    storage = opened(str(small_disk))
    write_all(storage, 1)
    subprocess.run(["mount", "-o", "remount,ro", str(small_disk)], check=True)
    with pytest.raises(DataError, match="Read-only file system; choose a location that can be written to"):
        storage.check_writable(0)
    with pytest.raises(DataError, match="Read-only file system"):
        storage.write(part_of(2, 0, 3))
    assert checksum(*storage.shared(storage.at_step(1))) == checksum(*shared(1))


def test_an_unwritable_location_is_reported_before_training(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(DataError, match=r"cannot write .*file/.*writable-2: Not a directory; choose a folder"):
        opened(f"{tmp_path}/file").check_writable(2)
    storage = opened(f"{tmp_path}/new")
    storage.check_writable(0)
    assert storage.names() == [] and storage.file_system.list_folder(RUN) == {}


def test_an_unreadable_location_is_not_treated_as_empty(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(DataError, match=r"cannot read .*file: Not a directory"):
        opened(str(tmp_path / "file")).latest()


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left on device"), RuntimeError("the store is odd")])
def test_errors_of_file_systems_become_data_errors(error: Exception) -> None:
    Unreliable.errors += [error] * 4
    with pytest.raises(
        DataError, match=r"cannot write unreliable://x/.*part-0.safetensors: (No space|the store is odd)"
    ):
        write_all(opened("unreliable://x"), 1, 1)


@pytest.mark.parametrize(
    ("where", "run", "words"),
    [
        ("nowhere://me:secret@host/x", RUN, "cannot store checkpoints in nowhere://…@host/x"),
        ("nowhere://bucket/x", RUN, "cannot store checkpoints in nowhere://bucket/x: .*nowhere"),
        ("memory://x", "../up", "a run cannot be named '../up'"),
        ("memory://x", ".hidden", "a run cannot be named"),
    ],
)
def test_invalid_locations_and_run_names_are_rejected(where: str, run: str, words: str) -> None:
    with pytest.raises(UsageError, match=words):
        CheckpointStorage(where, run=run)


def test_an_unreachable_location_is_named_without_its_password() -> None:
    with pytest.raises(DataError, match="cannot reach away://…@host/x: no route"):
        CheckpointStorage("away://me:secret@host/x", run=RUN)
