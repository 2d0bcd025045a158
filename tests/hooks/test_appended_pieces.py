"""A run cuts from a log only bytes that it has appended itself."""

from zlib import crc32

import pytest

from stretto.hooks.files.appended import AppendedPieces, Piece


@pytest.fixture
def log(tmp_path):
    """Six lines, one for each position. Their notes are out of order, as those of several ranks may be."""
    lines = [b"A %d\n" % position for position in range(6)]
    (path := tmp_path / "log").write_bytes(b"".join(lines))
    for position in (0, 1, 2, 4, 3, 5):
        piece = Piece(4 * position, 4 * position + 4, 1, position, checksum=crc32(lines[position]))
        AppendedPieces(tmp_path / "notes").add(path, piece)
    return path


def go_back(log):
    left = AppendedPieces(log.with_name("notes")).remove_last(log, lambda piece: piece.position >= 3)
    return [piece.position for piece in left]


def test_the_later_lines_are_cut_once(log):
    assert not go_back(log) and log.read_text() == "A 0\nA 1\nA 2\n"
    log.write_text(text := log.read_text() + "A 3\n")
    assert not go_back(log) and log.read_text() == text


def test_lines_before_those_of_another_job_stay(log):
    log.write_text(text := log.read_text() + "B 0\n")
    assert go_back(log) == [3, 4, 5] and log.read_text() == text


def test_a_log_of_the_same_size_that_another_job_has_written_stays(log):
    log.write_text(text := log.read_text().replace("A", "B"))
    assert not go_back(log) and log.read_text() == text
