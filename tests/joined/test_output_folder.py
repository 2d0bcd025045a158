"""The copy of the folder that ``--output`` names."""

import io
import os
import queue
import socket
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from stretto.joined.files import output_folder
from stretto.joined.files.copy_progress import CopyProgress


def copy(source, target, wait_for_step=lambda: None):
    def send():
        with theirs, theirs.makefile("rwb") as stream:
            output_folder.send(source, stream, stream, wait_for_step)

    own, theirs = socket.socketpair()
    with ThreadPoolExecutor() as pool, own, own.makefile("rwb") as stream:
        pool.submit(send)
        return output_folder.receive(target, stream, stream, CopyProgress("", print))


def receive(folder, entry, data=b""):
    sent = io.BytesIO(b"stretto output m\n" + entry + b"\n\n" + data)
    return output_folder.receive(folder, sent, io.BytesIO(), CopyProgress("", print))


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


def read(folder):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


def test_a_copy_destroys_no_file_and_follows_no_link_out_of_either_folder(tmp_path):
    sent = {"model": "new", "same": "same", "linked/x": "x", "was a file/y": "", "was a folder": "z"}
    former = {"model": "old", "was a file": "file", "was a folder/inner": "inner"}
    source, outside = write(tmp_path / "a", sent), write(tmp_path / "outside", {"private": "p"})
    target = write(tmp_path / "b", former | {"same": "same", "own": "own"})
    (source / "link").symlink_to(outside / "private")
    (target / "linked").symlink_to(outside)
    said = copy(source, target).summary
    (aside,) = (target / output_folder.REPLACED).iterdir()
    assert str(aside) in said and read(aside.rename(tmp_path / "aside")) == former
    assert read(target) == sent | {"own": "own"} and read(outside) == {"private": "p"}
    assert (target / "model").stat().st_mtime_ns == (source / "model").stat().st_mtime_ns


def test_a_checkpoint_that_is_being_written_arrives_whole_although_a_log_grows_in_each_step(tmp_path):
    source = write(tmp_path / "a", {"1/model": "ha", "log": ""})
    steps = iter([{"1/model": "half and half", "1/state": "s", "log": "1"}, {"log": "12"}])
    copy(source, tmp_path / "b", lambda: write(source, next(steps)))
    assert read(tmp_path / "b") == {"1/model": "half and half", "1/state": "s", "log": "12"}


def test_inner_links_and_empty_folders_arrive_and_the_rest_is_named(tmp_path):
    source, target = write(tmp_path / "a", {"9/model": "m", os.fsdecode(b"\xff"): ""}), tmp_path / "b"
    (source / "empty").mkdir()
    os.mkfifo(source / "pipe")
    for name, text in {"last": source / "9", "9/top": "..", "best": "9/model", "loop": "loop", "data": ".."}.items():
        (source / name).symlink_to(text)
    for _ in range(2):
        assert copy(source, target).skipped.keys() == {b"pipe", b"data"}
    assert [os.readlink(target / name) for name in ("last", "9/top")] == ["9", ".."]
    assert (target / "best").read_text() == "m" and (target / "empty").is_dir()
    assert not (target / output_folder.REPLACED).exists()


@pytest.mark.parametrize("target", [b"../x", b"/x"])
def test_a_sender_cannot_make_a_link_out_of_the_folder(tmp_path, target):
    with pytest.raises(OSError, match="not a file of"):
        receive(tmp_path, msgspec.json.encode(output_folder.FolderEntry(b"x", kind="link", target=target)))


def change_during_checksums(monkeypatch, folder, files):
    digest = output_folder.digest_of
    monkeypatch.setattr(output_folder, "digest_of", lambda *arguments: write(folder, files) and digest(*arguments))


def test_a_log_and_a_small_file_that_change_during_the_copy_arrive_as_they_were(tmp_path, monkeypatch):
    source = write(tmp_path / "a", files := {"checkpoint": "c", "log": "1" * 9000, "status": "old"})
    change_during_checksums(monkeypatch, source, {"log": "1" * 9000 + "2", "status": "new"})
    copy(source, tmp_path / "b")
    assert read(tmp_path / "b") == files


def test_a_checkpoint_that_is_replaced_by_a_longer_one_is_no_log_and_the_receiver_learns_why(tmp_path, monkeypatch):
    source = write(tmp_path / "a", {"checkpoint": "1" * 9000})
    os.utime(source / "checkpoint", (0, 0))
    change_during_checksums(monkeypatch, source, {"checkpoint": "2" * 9001})
    with pytest.raises(OSError, match="a/checkpoint has changed"):
        copy(source, tmp_path / "b")


def test_logs_that_grow_in_turns_block_nothing(tmp_path):
    source = write(tmp_path / "a", {"0": "", "1": ""})
    steps = ({str(step % 2): "x" * 9000 * step} for step in range(1, 99))
    assert copy(source, tmp_path / "b", lambda: write(source, next(steps))).names == {b"0", b"1"}


def test_a_long_copy_shows_its_progress(monkeypatch):
    monkeypatch.setattr("stretto.joined.files.copy_progress._FIRST_SECONDS", 0.001)
    lines = queue.Queue()
    progress = CopyProgress("fetching", lines.put)
    progress.expect(8_000_000)
    list(progress.count([bytes(2_000_000)]))
    with progress:
        assert lines.get(timeout=60).startswith("fetching: 2.0 MB of 8.0 MB")


def test_a_shared_folder_is_left_alone(tmp_path):
    assert "the same folder" in copy(write(tmp_path, {"model": "m"}), tmp_path).summary
    assert read(tmp_path) == {"model": "m"}


@pytest.mark.parametrize(
    ("path", "data", "error"),
    [("../x", b"xx", "not a file of"), ("x", b"2\nx", "ended early"), ("x", b"2\nxx", "changed")],
)
def test_a_file_that_is_misplaced_or_incomplete_or_changed_does_not_appear(tmp_path, path, data, error):
    entry = msgspec.json.encode(output_folder.FolderEntry(path.encode(), 2, 0, 0o600, "another digest"))
    with pytest.raises(OSError, match=error):
        receive(tmp_path / "b", entry, data)
    assert not list(tmp_path.rglob("x"))
