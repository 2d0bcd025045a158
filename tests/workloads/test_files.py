"""Text and tables are read as people save them, and errors name the file, the line and the cause."""

from __future__ import annotations

import codecs
import gzip
import json
import sys
from datetime import datetime
from functools import partial
from pathlib import Path
from types import ModuleType

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.tables import parse_table, read_table
from torch.utils.data import DataLoader

from stretto.errors import DataError, UsageError
from stretto.workloads import forecast, recommender, text
from stretto.workloads.base import PaddedSamples
from stretto.workloads.held_out import hold_out
from stretto.workloads.readers.choices import NONE, Choices, Role
from stretto.workloads.readers.parts import Parts, find_files, find_tables, published_file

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
        json.dumps([["text", "label"], *ROWS]).encode(),
        json.dumps({"version": 1, "data": [{"text": a, "label": b} for a, b in ROWS]}, indent=1).encode(),
        json.dumps({"text": [a for a, _ in ROWS], "label": [b for _, b in ROWS]}).encode(),
        json.dumps({"columns": ["text", "label"], "index": [0, 1, 2], "data": ROWS}).encode(),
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
        "json lists",
        "json with a key",
        "json columns",
        "json of pandas",
    ],
)
def test_a_table_is_the_same_however_it_is_saved(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "x").write_bytes(content)
    table = read_table(tmp_path / "x")
    assert table.header == ("text", "label") and table.rows == ROWS


def test_one_column_may_contain_separators_and_have_an_index() -> None:
    texts = ["text", "Hello; you", "one", "a, b; c", "two", "three"]
    rows = [[text] for text in texts[1:]]
    plain = "".join(f'"{text}"\n' if "," in text else f"{text}\n" for text in texts)
    assert parse_table(plain, "x.csv").rows == rows
    table = parse_table(",text\n0,Hello\n1,World\n", "x.csv")  # from pandas
    assert table.header == ("", "text") and table.rows == [["0", "Hello"], ["1", "World"]]


def test_quotation_marks_do_not_join_rows_with_tabs() -> None:
    table = parse_table('text\tlabel\n"Great\t1\na screen of 5"\t0\n', "x.tsv")
    assert table.rows == [['"Great', "1"], ['a screen of 5"', "0"]]


def test_rows_know_their_lines() -> None:
    table = parse_table('a,b\n\n"one\ntwo",x\n3,y\n', "x.csv")
    assert [table.where(i) for i in range(2)] == ["x.csv, line 3", "x.csv, line 5"]
    assert table.rows[0] == ["one\ntwo", "x"]


@pytest.mark.parametrize(
    ("content", "words"),
    [
        ("text,label\ncaf\xe9,x\n".encode("latin-1"), r"x.csv, line 2: this is not UTF-8.*--encoding"),
        (b"a,b\n1,2,3\n", r"line 2: expected 2 fields separated by commas, found 3; put texts"),
        (b'a,b\n1,2\n"open,2\n1,2\n', r"line 3: a quotation mark is not closed"),
        (b"\x89PNG\0\0\1", r"x.csv is not a text file"),
        (b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1\0", r"x.csv is a workbook of the old format xls"),
        (b"PK\x03\x04\0\0", r"x.csv cannot be read as a workbook"),
        (b"", r"x.csv is empty"),
        (b"a,b\n", r"x.csv has only one row"),
        (b'{"a": 1}\n{"a": \n', r"x.csv, line 2: not valid JSON"),
        (gzip.compress(CSV.encode(), mtime=0)[:40], r"x.csv is truncated or damaged"),
    ],
)
def test_the_error_for_a_wrong_file_names_line_and_cause(tmp_path: Path, content: bytes, words: str) -> None:
    (tmp_path / "x.csv").write_bytes(content)
    with pytest.raises(DataError, match=words):
        read_table(tmp_path / "x.csv")


@given(st.binary(max_size=99) | st.text(',;"\n\tab{[:]}', max_size=40).map(str.encode))
def test_fuzz_tables_are_parsed_or_raise_an_error(content: bytes) -> None:
    try:
        table = parse_table(content, "x")
    except DataError:
        return
    assert all(len(row) == len(table.header) for row in table.rows) and len(table.rows) == len(table.lines)


@pytest.mark.slow
def test_a_workbook_is_read_with_its_types_and_sheets(tmp_path: Path) -> None:
    book = pytest.importorskip("openpyxl").Workbook()
    book.active.title = "Notes"
    for title, rows in {
        "Test": [["a"], [1]],
        "Train": [["Load"], [], ["time", "n"], [datetime(2024, 1, 31, 13), 1.5]],
    }.items():
        sheet = book.create_sheet(title)
        for row in rows:
            sheet.append(row)
    book.save(tmp_path / "x.xlsx")
    parts = find_tables(tmp_path)
    assert (parts.train[0].header, parts.train[0].rows) == (("time", "n"), [["2024-01-31 13:00:00", "1.5"]])
    assert parts.train[0].where(0).endswith("x.xlsx (Train), line 4") and parts.test[0].rows == [["1"]]
    assert find_tables(tmp_path / "x.xlsx", Choices({"train": "Test"})).train[0].rows == [["1"]]
    assert find_tables(tmp_path, Choices({"train": "Test"})).train[0].rows == [["1"]]


def test_parquet_is_read_with_missing_values_and_in_shards(tmp_path: Path) -> None:
    arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    for name in ("train-00000-of-00002", "train-00001-of-00002", "test-00000-of-00001"):
        parquet.write_table(arrow.table({"text": ["a", None], "n": [float("nan"), 2.5]}), tmp_path / f"{name}.parquet")
    parts = find_tables(tmp_path)
    assert (len(parts.train), len(parts.test)) == (2, 1)
    assert (parts.test[0].header, parts.test[0].rows) == (("text", "n"), [["a", ""], ["", "2.5"]])
    (tmp_path / "cut").write_bytes((tmp_path / f"{name}.parquet").read_bytes()[:-9])
    with pytest.raises(DataError, match="cut cannot be read as a Parquet file"):
        read_table(tmp_path / "cut")


def test_a_missing_package_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    (tmp_path / "x").write_bytes(b"PAR1\x15\0")
    with pytest.raises(UsageError, match="pip install pyarrow"):
        read_table(tmp_path / "x")


def test_json_can_have_the_parts_by_their_keys(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "x.json").write_text(json.dumps({key: [{"a": key}] for key in ("oos_train", "val", "train", "test")}))
    parts = find_tables(tmp_path / "x.json")
    assert (parts.train[0].rows, parts.test[0].rows) == ([["train"]], [["test"]])
    assert "x.json: not used: oos_train, val" in capsys.readouterr().err


def test_columns_are_found_by_the_words_of_their_names() -> None:
    table = parse_table("reviewerID,reviewText,What I think about this text,text_length\n1,2,3,4\n", "x")
    assert [NONE.find(table, Role(name, (name,))) for name in ("reviewer", "text", "think")] == [0, 1, None]
    assert NONE.find(table, Role("text", ("review",), without=("id",))) == 1
    with pytest.raises(DataError, match=r"x, line 1: no column is named 'time', found 'reviewerID'.*--use time=COLUMN"):
        NONE.require(table, Role("time", ("time",)))


def test_the_user_decides_before_the_training_and_that_before_usual_names() -> None:
    table, role = parse_table("label_a,label_b,label\n1,2,3\n", "x"), Role("label", ("label",))
    trained = {"chosen": {"label": "Label B"}}
    choices = NONE, Choices({}, trained), Choices({"label": "label_a"}, trained), Choices({"label": "2"})
    assert [some.find(table, role) for some in choices] == [2, 1, 0, 1]
    with pytest.raises(DataError, match="no column is named 'lable'"):
        Choices({"label": "lable"}).find(table, role)
    with pytest.raises(DataError, match=r"each of the columns 'label_a', 'label_b' may be the label; .* --use label="):
        NONE.find(table, role, taken=[2])


@pytest.mark.parametrize(
    ("names", "train", "test"),
    [
        ("notes.txt my_train.csv .train.csv", "my_train.csv", ""),
        ("my_train.csv dev.csv test.csv.gz", "my_train.csv", "test.csv.gz"),
        ("train.csv latest.csv valid.csv", "train.csv", "valid.csv"),
        ("mytrain.csv mytest.csv", "mytrain.csv", "mytest.csv"),
        ("own.train own.test", "own.train", "own.test"),
        ("training_set/a.csv training_set/b.csv test/c.csv", "training_set/a.csv training_set/b.csv", "test/c.csv"),
    ],
)
def test_the_files_for_training_and_testing_are_found(tmp_path: Path, names: str, train: str, test: str) -> None:
    for name in names.split():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    assert find_files(tmp_path, [".csv"]) == Parts(*([tmp_path / x for x in some.split()] for some in (train, test)))


def test_files_that_are_not_used_are_logged_and_can_be_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(DataError, match="found none"):
        find_files(tmp_path, [".csv"])
    for name in ("a_train.csv", "b_train.csv", "later.csv", "test.dat"):
        (tmp_path / name).touch()
    with pytest.raises(DataError, match=r"found a_train.csv, b_train.csv, later.csv; name the file.*--use train="):
        find_files(tmp_path, [".csv"])
    named = Choices({"train": "b_train.csv", "test": "later.csv"})
    assert find_files(tmp_path, [".csv"], named) == Parts([tmp_path / "b_train.csv"], [tmp_path / "later.csv"])
    assert "not used: a_train.csv, test.dat" in capsys.readouterr().err
    with pytest.raises(DataError, match=r"--use test=none.csv: there is no such file"):
        find_files(tmp_path / "later.csv", [".csv"], Choices({"test": "none.csv"}))


def test_a_tenth_of_the_samples_is_held_out() -> None:
    train, test = hold_out(50)
    assert len(test) == 5 and sorted([*train.tolist(), *test.tolist()]) == list(range(50))
    with pytest.raises(DataError, match="too few"):
        hold_out(1)


@pytest.mark.parametrize("data", ["train.csv", "."])
def test_a_file_cannot_be_for_training_and_for_testing(tmp_path: Path, data: str) -> None:
    for name in ("train.csv", "test.csv"):
        (tmp_path / name).write_text(CSV)
    for find in (find_tables, partial(find_files, suffixes=[".csv"])):
        with pytest.raises(DataError, match="cannot be both train and test"):
            find(tmp_path / data, choices=Choices({"train": "train.csv", "test": "./train.csv"}))


@pytest.mark.parametrize("keys", [("test", "reviews"), ("reviews", "test"), ("dev", "reviews")])
def test_a_table_for_testing_is_not_trained_because_it_comes_first(tmp_path: Path, keys: tuple[str, str]) -> None:
    (tmp_path / "x.json").write_text(json.dumps({key: [{"text": key}] for key in keys}))
    parts = find_tables(tmp_path / "x.json")
    assert [table.rows[0][0] for table in parts.train + parts.test] == ["reviews", *(set(keys) - {"reviews"})]


def test_tables_beside_a_published_file_are_logged(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for name in ("ratings.csv", "test.csv"):
        (tmp_path / name).touch()
    assert published_file([tmp_path], ["u.data", "ratings.csv"]) == tmp_path / "ratings.csv"
    assert "not used: test.csv" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("workload", "content"),
    [
        (forecast, "time,load\nUTC,m3/h\n2024-01-31 13:00,5\n"),
        (recommender, "who,what,how\nuser,item,rating\nann,tea,5\n"),
        (text, "input,output\ntext,label\nhello,greeting\n"),
    ],
    ids=["forecast", "recommender", "text"],
)
def test_units_or_a_second_row_of_names_are_named(tmp_path: Path, workload: ModuleType, content: str) -> None:
    (tmp_path / "x.csv").write_text(content)
    with pytest.raises(DataError, match=r"line 2: .* looks like units or a second row of names"):
        workload.load(tmp_path / "x.csv")


def test_checkpoints_see_the_first_text_itself_and_batches_are_padded_alone(tmp_path: Path) -> None:
    (tmp_path / "train.csv").write_text("text,label\nhi,a\nho,b\nhi you there,a\nho,b\n")
    (tmp_path / "test.csv").write_text("text,label\nthe longest text of them all,a\n")
    dataset = text.load_encoded(tmp_path, text.hash_words).training_set()
    assert isinstance(dataset, PaddedSamples)
    first = text.hash_words(["hi"]).values.tolist()
    assert dataset[0][0].tolist() == first + [0] * 6
    assert next(iter(DataLoader(dataset, 2)))[0][0].tolist() == first


def test_formulas_that_were_never_computed_are_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    book = pytest.importorskip("openpyxl").Workbook()
    for row in (["a", "b"], [0, 2], [3, "=A3+1"]):
        book.active.append(row)
    book.save(tmp_path / "x.xlsx")
    assert find_tables(tmp_path).train[0].rows == [["0", "2"], ["3", ""]]
    assert "1 of its formulas, such as that in B3, were never computed" in capsys.readouterr().err
