"""Tables with spaces between their columns, and tables in numbered parts."""

from __future__ import annotations

from pathlib import Path

import pytest

from stretto.errors import DataError
from stretto.workloads import forecast, recommender
from stretto.workloads.readers import texts
from stretto.workloads.readers.choices import NONE
from stretto.workloads.readers.numbered_parts import are_parts
from stretto.workloads.readers.parts import find_tables

RATINGS = [f" {user:3} {item}  {1 + user * item % 5}" for user in range(40) for item in range(20)]


def write(folder: Path, *parts: list[str]) -> Path:
    for number, lines in enumerate(parts, 9):
        (folder / f"data_{number}.txt").write_text("\r\n".join(lines))
    return folder


@pytest.mark.parametrize("parts", [1, 4])
def test_all_ratings_are_read(tmp_path: Path, parts: int) -> None:
    data = recommender.load(write(tmp_path, *(RATINGS[i::parts] for i in range(parts))))
    assert len(data.train[1]) + len(data.test[1]) == 800


@pytest.mark.parametrize("header", [[], ["time load"], ["date time load"]])
def test_a_series_is_that_of_one_file_with_commas(tmp_path: Path, header: list[str]) -> None:
    rows = [f"2024-01-{day:02} {hour:02}:00,{day * hour}" for day in range(1, 32) for hour in range(24)]
    wanted = forecast.load_samples(write(tmp_path, rows))
    rows = [row.replace(",", " ") for row in rows]
    found = forecast.load_samples(write(tmp_path, header + rows[:300], header + rows[300:]))
    assert found.train[1].equal(wanted.train[1])


@pytest.mark.parametrize("second", [['"c, d" y'], ["text label", '"c, d" y'], ["Label Text", 'y "c, d"']])
def test_later_parts_have_the_columns_of_the_first(tmp_path: Path, second: list[str]) -> None:
    train, _, _ = texts.read(write(tmp_path, ["text label", '"a, ""b""" x'], second))
    assert (train.texts, train.labels) == (['a, "b"', "c, d"], ["x", "y"])


@pytest.mark.parametrize("name", ["new.csv", "new.txt"])
@pytest.mark.parametrize("content", ["call me\norder 66", 'id text\n1 "call me"\n2 "order 66"'])
def test_the_words_of_texts_are_no_columns(tmp_path: Path, name: str, content: str) -> None:
    (tmp_path / name).write_text(content)
    table, column = texts.read_unlabeled(tmp_path / name, NONE)
    assert table.column(column) == ["call me", "order 66"]


@pytest.mark.parametrize(
    ("second", "message"),
    [
        ([*RATINGS[400:], "7 3"], "data_10.txt, line 401: expected 3 fields separated by spaces, found 2"),
        ([*RATINGS[400:], "7 3 good"], "data_10.txt, line 401"),
        (RATINGS[100:], "versions or folds"),
        (["1 2 3 4"], "data_10.txt has 4 columns"),
    ],
)
def test_errors_name_the_part(tmp_path: Path, second: list[str], message: str) -> None:
    with pytest.raises(DataError, match=message):
        recommender.load(write(tmp_path, RATINGS[:400], second))


def test_parts_keep_their_roles(tmp_path: Path) -> None:
    for name in ("train1", "train2", "test1", "test2"):
        (tmp_path / f"{name}.csv").write_text(f"text,label\n{name},x")
    found = find_tables(tmp_path)
    assert [table.column(0) for table in found.train + found.test] == [["train1", "train2"], ["test1", "test2"]]


def test_a_numbered_test_with_other_columns_is_left_out(tmp_path: Path) -> None:
    for name, text in {"train": "text,label\na,x", "test1": "text,label\nb,x", "test2": "id,text\n1,c"}.items():
        (tmp_path / f"{name}.csv").write_text(text)
    assert [table.rows for table in find_tables(tmp_path).test] == [[["b", "x"]]]


def test_only_a_v_by_itself_marks_a_version() -> None:
    found = [are_parts([Path(f"{stem}1.txt"), Path(f"{stem}2.txt")]) for stem in ("rev", "v", "data_v", "data-v")]
    assert found == [True, False, False, False]


def test_two_folds_are_not_joined(tmp_path: Path) -> None:
    for name, text in {"train1": "a", "test1": "b", "train2": "b", "test2": "a"}.items():
        (tmp_path / f"{name}.csv").write_text(f"text,label\n{text},x")
    with pytest.raises(DataError, match="versions or folds"):
        find_tables(tmp_path)
