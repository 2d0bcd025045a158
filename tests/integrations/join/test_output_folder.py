"""The copy of the folder that ``--output`` names."""

import io
import socket
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from stretto.joined import output_folder


def copy(source, target, wait_for_step=lambda: None):
    def send():
        with theirs, theirs.makefile("rwb") as stream:
            output_folder.send(source, stream, stream, wait_for_step)

    own, theirs = socket.socketpair()
    with ThreadPoolExecutor() as pool, own, own.makefile("rwb") as stream:
        pool.submit(send)
        return output_folder.receive(target, stream, stream)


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
    said = copy(source, target)
    (aside,) = (target / output_folder.REPLACED).iterdir()
    assert str(aside) in said and read(aside.rename(tmp_path / "aside")) == former
    assert read(target) == sent | {"own": "own"} and read(outside) == {"private": "p"}
    assert (target / "model").stat().st_mtime_ns == (source / "model").stat().st_mtime_ns


def test_a_checkpoint_that_is_being_written_arrives_whole_although_a_log_grows_in_each_step(tmp_path):
    source = write(tmp_path / "a", {"1/model": "ha", "log": ""})
    steps = iter([{"1/model": "half and half", "1/state": "s", "log": "1"}, {"log": "12"}])
    copy(source, tmp_path / "b", lambda: write(source, next(steps)))
    assert read(tmp_path / "b") == {"1/model": "half and half", "1/state": "s", "log": "12"}


def test_a_shared_folder_is_left_alone(tmp_path):
    assert "the same folder" in copy(write(tmp_path, {"model": "m"}), tmp_path)
    assert read(tmp_path) == {"model": "m"}


@pytest.mark.parametrize(
    ("path", "data", "error"), [("../x", b"xx", "not a file of"), ("x", b"x", "ended early"), ("x", b"xx", "changed")]
)
def test_a_file_that_is_misplaced_or_incomplete_or_changed_does_not_appear(tmp_path, path, data, error):
    entry = msgspec.json.encode(output_folder._File(path.encode(), 2, 0, 0o600, "another digest"))
    with pytest.raises(OSError, match=error):
        output_folder.receive(tmp_path / "b", io.BytesIO(b"stretto output m\n" + entry + b"\n\n" + data), io.BytesIO())
    assert not list(tmp_path.rglob("x"))
