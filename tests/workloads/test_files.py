"""Text and tables are read as people save them, and errors name the file, the line and the cause."""

from __future__ import annotations

import codecs
import gzip
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from stretto.errors import DataError
from stretto.workloads import files

ROWS = [["Where is my card?", "card"], ["Zwei Karten; eine fehlt, é", "karte"], ["said “yes”", "other"]]
CSV = 'text,label\nWhere is my card?,card\n"Zwei Karten; eine fehlt, é",karte\nsaid “yes”,other\n'


@pytest.mark.parametrize(
    "content",
    [
        CSV.encode(),
        CSV.encode("utf-8-sig"),
        CSV.encode("utf-16"),
        codecs.BOM_UTF16_BE + CSV.encode("utf-16-be"),
        CSV.encode("utf-16-le"),
        CSV.replace("\n", "\r\n").encode(),
        CSV.replace("\n", "\r").encode(),
        gzip.compress(CSV.encode(), mtime=0),
        CSV.replace("\n", "\n\n,\n").encode(),
        ("Questions of 2026,\n\n" + CSV).encode(),
        CSV.replace("\n", ",,\n").encode(),
        ("sep=;\n" + "\n".join(f'"{a}";"{b}"' for a, b in [["text", "label"], *ROWS])).encode(),
        "\n".join("\t".join(row) for row in [["text", "label"], *ROWS]).encode(),
        "\r".join(f'{{"text": "{a}", "label": "{b}"}}' for a, b in ROWS).encode(),
        ("[" + ",\n".join(f'{{"text": "{a}", "label": "{b}"}}' for a, b in ROWS) + "]").encode(),
    ],
    ids=[
        "plain",
        "mark",
        "utf16",
        "utf16be",
        "utf16 without mark",
        "crlf",
        "cr",
        "gzip",
        "empty rows",
        "title",
        "empty columns",
        "sep",
        "tabs",
        "jsonl",
        "json",
    ],
)
def test_a_table_is_the_same_however_it_is_saved(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "x").write_bytes(content)
    table = files.read_table(tmp_path / "x")
    assert table.header == ("text", "label") and table.rows == ROWS


def test_one_column_may_contain_separators_and_have_an_index() -> None:
    texts = ["text", "Hello; you", "one", "a, b; c", "two", "three"]
    rows = [[text] for text in texts[1:]]
    plain = "".join(f'"{text}"\n' if "," in text else f"{text}\n" for text in texts)
    assert files.parse_table(plain, "x.csv").rows == rows
    table = files.parse_table(",text\n0,Hello\n1,World\n", "x.csv")  # from pandas
    assert table.header == ("", "text") and table.rows == [["0", "Hello"], ["1", "World"]]


def test_quotation_marks_do_not_join_rows_with_tabs() -> None:
    table = files.parse_table('text\tlabel\n"Great\t1\na screen of 5"\t0\n', "x.tsv")
    assert table.rows == [['"Great', "1"], ['a screen of 5"', "0"]]


def test_rows_know_their_lines() -> None:
    table = files.parse_table('a,b\n\n"one\ntwo",x\n3,y\n', "x.csv")
    assert [table.where(i) for i in range(2)] == ["x.csv, line 3", "x.csv, line 5"]
    assert table.rows[0] == ["one\ntwo", "x"]


@pytest.mark.parametrize(
    ("content", "words"),
    [
        ("text,label\ncaf\xe9,x\n".encode("latin-1"), r"x.csv, line 2: the character after 'caf' is not UTF-8.*iconv"),
        (b"a,b\n1,2,3\n", r"line 2: expected 2 fields separated by commas, found 3; put texts"),
        (b'a,b\n1,2\n"open,2\n1,2\n', r"line 3: a quotation mark is not closed"),
        (b"\x89PNG\0\0\1", r"x.csv is not a text file"),
        (b"", r"x.csv is empty"),
        (b"a,b\n", r"x.csv has only one row"),
        (b'{"a": 1}\n{"a": \n', r"x.csv, line 2: not valid JSON"),
        (gzip.compress(CSV.encode(), mtime=0)[:40], r"x.csv is truncated or damaged"),
    ],
)
def test_the_error_for_a_wrong_file_names_line_and_cause(tmp_path: Path, content: bytes, words: str) -> None:
    (tmp_path / "x.csv").write_bytes(content)
    with pytest.raises(DataError, match=words):
        files.read_table(tmp_path / "x.csv")


@given(st.binary(max_size=99) | st.text(',;"\n\tab{[:]}', max_size=40).map(str.encode))
def test_fuzz_tables_are_parsed_or_raise_an_error(content: bytes) -> None:
    try:
        table = files.parse_table(files.decode(content, "x"), "x")
    except DataError:
        return
    assert all(len(row) == len(table.header) for row in table.rows) and len(table.rows) == len(table.lines)


def test_columns_are_found_by_usual_names() -> None:
    table = files.parse_table("Movie_ID,User ID,rating\n1,2,3\n", "x")
    assert [table.find([name]) for name in ("movie", "user", "rating", "time")] == [0, 1, 2, None]
    with pytest.raises(DataError, match=r"x, line 1: no column is named 'time', found 'Movie_ID', 'User ID', 'rating'"):
        table.column("time", ["time"])


def test_names_are_compared_by_their_words() -> None:
    table = files.parse_table("reviewerID,reviewText,What I think about this text\n1,2,3\n", "x")
    assert [table.find([name]) for name in ("reviewer", "text", "think")] == [0, 1, None]
    assert table.find(["review"], without=["id"]) == 1


def test_the_files_for_training_and_testing_are_found(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="found none"):
        files.find_parts(tmp_path, [".csv"])
    for name in ("notes.txt", "my_train.csv", ".train.csv"):
        (tmp_path / name).touch()
    assert files.find_parts(tmp_path, [".csv"]) == (tmp_path / "my_train.csv", None)
    (tmp_path / "dev.csv").touch()
    (tmp_path / "test.csv.gz").touch()
    assert files.find_parts(tmp_path, [".csv"]) == (tmp_path / "my_train.csv", tmp_path / "test.csv.gz")
    assert files.find_parts(tmp_path / "dev.csv", [".csv"]) == (tmp_path / "dev.csv", None)
    (tmp_path / "other_train.csv").touch()
    with pytest.raises(DataError, match=r"found dev.csv, my_train.csv, other_train.csv, test.csv.gz; name the file"):
        files.find_parts(tmp_path, [".csv"])


def test_a_tenth_of_the_samples_is_held_out() -> None:
    train, test = files.hold_out(50)
    assert len(test) == 5 and sorted([*train.tolist(), *test.tolist()]) == list(range(50))
    with pytest.raises(DataError, match="too few"):
        files.hold_out(1)
