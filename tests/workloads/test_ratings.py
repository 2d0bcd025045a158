"""Files of ratings in many formats: they are read correctly, or an error says what is wrong."""

from __future__ import annotations

import codecs
from pathlib import Path

import pytest
from support.tables import parse_ratings

from stretto.errors import DataError
from stretto.workloads import recommender
from stretto.workloads.readers.choices import Choices

ROWS = [(u, 7 * i + 100, 1 + (u * i) % 5, 881250949 + 37 * u + i) for u in range(1, 13) for i in range(1, 121)]
USUAL = "\n".join("\t".join(map(str, row)) for row in ROWS)


def as_text(separator: str = "\t", rows: str = "{0} {1} {2} {3}", header: str = "") -> bytes:
    lines = [rows.format(*row).replace(" ", separator) for row in ROWS]
    return "\n".join([*([header] if header else []), *lines]).encode()


@pytest.mark.parametrize(
    "content",
    [
        codecs.BOM_UTF8 + USUAL.encode(),
        USUAL.encode("utf-16"),
        USUAL.encode() + b"\n\n \r\n",
        as_text(rows="{0} {1} {2}"),
        as_text(rows="{0} {1} {2} {3}.0"),
        as_text(rows="u{0} tt{1} {2} {3}"),
        as_text("::"),
        as_text(";", header="userId;movieId;rating;timestamp"),
        as_text(";", rows="{0} {1} {2},0 {3}"),
        as_text(",", rows='"{0}" "{1}" {2}.0 {3}', header='"userId","movieId","rating","timestamp"'),
        as_text(",", rows="{3} {0} {1} {2}", header="time,user,item,rating"),
        as_text(",", rows="{1} {0} {2}", header="movies,app user,ratings"),
    ],
    ids=[
        "mark",
        "utf16",
        "empty end",
        "no time",
        "seconds",
        "texts",
        "colons",
        "semicolons",
        "decimal comma",
        "quotes",
        "names",
        "longer names",
    ],
)
def test_all_formats_give_the_same_ratings(content: bytes) -> None:
    wanted, found = parse_ratings(USUAL.encode(), "u.data"), parse_ratings(content, "x")
    assert (found.users, found.items) == (wanted.users, wanted.items) == (12, 120)
    assert found.stars.tolist() == wanted.stars.tolist()
    if b"tt" not in content:  # (texts have another order)
        assert found.pairs.tolist() == wanted.pairs.tolist()


def test_half_stars_are_read() -> None:
    assert parse_ratings(as_text(",", rows="{0} {1} {2}.5 {3}"), "x").stars.unique().tolist() == [
        1.5,
        2.5,
        3.5,
        4.5,
        5.5,
    ]


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (
            as_text(rows="{3} {0} {1} {2}"),
            "third column has 120 different whole numbers up to 940.*time,user,item",
        ),
        (as_text(rows="{3} {0} {2} {1}"), "the first column looks like times, and the fourth does not"),
        (as_text(rows="{2} {0} {1}"), "third column has 120 different whole numbers"),
        (
            "".join(f"{1 + i % 5},{i % 20},{i % 50}\n" for i in range(100)).encode(),
            "third column has 50 different whole",
        ),
        (
            as_text(",", header="a,b,c,d"),
            "line 1: no column is named 'user', found 'a', 'b', 'c', 'd'; name the right one with --use user=COLUMN",
        ),
        (codecs.BOM_UTF16_LE + b"\x00\xd8\x01", "this is not utf-16"),
        (b"userId,movieId,rating\n", "has only one row"),
        (
            "".join(f"1.{i}E+11,{i % 9},3\n" for i in range(100)).encode(),
            r"line 1: the user 1.0E\+11 may have lost digits",
        ),
        (USUAL.replace("\n3\t", "\n\uff13\t", 1).encode(), "expected a whole number for the user, found '\uff13'"),
    ],
    ids=[
        "time first",
        "time first, rating third",
        "rating first",
        "rating first, few items",
        "unknown names",
        "no utf-16",
        "names only",
        "rounded users",
        "full-width digits",
    ],
)
def test_ambiguous_files_raise_an_error_with_the_cause(content: bytes, words: str) -> None:
    with pytest.raises(DataError, match=words):
        parse_ratings(content, "x")


def test_rows_without_a_rating_are_left_out(capsys: pytest.CaptureFixture[str]) -> None:
    found = parse_ratings(b"user,item,rating\n1,2,3\n1,3,\n2,2,NaN\n2,3,4\n", "x")
    assert found.stars.tolist() == [3.0, 4.0]
    assert "x: left out 2 rows without a rating" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["ratings.csv", "ratings.dat"])
def test_the_files_of_newer_movielens_sets_are_found(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_bytes(as_text(","))
    assert recommender.load(tmp_path).model_arguments["items"] == 120


def test_columns_about_users_and_items_are_not_taken_for_them(capsys: pytest.CaptureFixture[str]) -> None:
    header = "user_age,user_id,movie_year,movie_id,user_rating"
    found = parse_ratings(as_text(",", "30 {0} 1990 {1} {2}", header), "x")
    assert (found.users, found.items) == (12, 120)
    assert (
        "x: 1,440 ratings for training (user='user_id', item='movie_id', rating='user_rating')"
        in capsys.readouterr().err
    )
    with pytest.raises(DataError, match="no column is named 'user'"):
        parse_ratings(as_text(",", "30 {0} 1990 {1} {2}", header.replace("user_id", "who")), "x")


def test_columns_in_another_order_can_be_named_by_their_numbers() -> None:
    found = parse_ratings(as_text(rows="{2} {0} {1}"), "x", Choices({"rating": "1", "user": "2", "item": "3"}))
    assert found.pairs.tolist() == parse_ratings(USUAL.encode(), "x").pairs.tolist()


def test_a_folder_can_have_ratings_for_testing(tmp_path: Path) -> None:
    (tmp_path / "train.csv").write_text("user,item,rating\n1,7,1\n2,7,5\n")
    (tmp_path / "test.csv").write_text("rating,item,user\n3,8,2\n")
    data = recommender.load(tmp_path)
    assert (data.train[0].tolist(), data.test[0].tolist()) == ([[0, 0], [1, 0]], [[1, 1]])
    assert data.baseline().value == pytest.approx(2 / 6)  # the user's 2 stars above the mean, among 5 average ratings
