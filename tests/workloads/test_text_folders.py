"""``stretto train text`` reads a folder with a subfolder of text files for each class."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

import pytest

from stretto.errors import DataError
from stretto.workloads import text
from stretto.workloads.readers import texts
from stretto.workloads.readers.choices import Choices
from stretto.workloads.readers.encodings import reading_as

REVIEWS = {"bad/1.txt": "dull", "bad/2.txt": "noisy", "good/1.txt": "café", "good/more/2.TXT": "very\nclever"}
READ = ["dull", "noisy", "café", "very\nclever"], ["bad", "bad", "good", "good"]


def write(folder: Path, files: Mapping[str, str | bytes]) -> Path:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return folder


def read(path: Path, **named: str) -> tuple[list[str], list[str]]:
    train = texts.read(path, Choices(named))[0]
    return train.texts, train.labels


def test_folders_give_the_data_of_a_table_with_the_same_texts(tmp_path: Path) -> None:
    write(tmp_path, {"x.csv": 'text,label\ndull,bad\nnoisy,bad\ncafé,good\n"very\nclever",good\n'})
    write(tmp_path / "archive" / "reviews", REVIEWS)
    table, folders = text.load(tmp_path / "x.csv"), text.load(tmp_path / "archive")
    assert folders.metadata["classes"] == table.metadata["classes"] == ["bad", "good"]
    assert [x.tolist() for x in folders.batch(*folders.train)] == [x.tolist() for x in table.batch(*table.train)]


def test_the_imdb_reviews_have_two_classes_and_their_own_test(tmp_path: Path) -> None:
    write(tmp_path, {"README": "about", "imdbEr.txt": "0.1\n0.2\n"})
    write(tmp_path / "train", REVIEWS | {"unsup/1.txt": "so", "unsup/2.txt": "so", "urls_pos.txt": "a\nb\n"})
    write(tmp_path / "test", {"Good/1.txt": "fine", "urls_pos.txt": "a\nb\n"})
    train, test, _ = texts.read(tmp_path)
    assert (train.texts, train.labels) == READ and (test.texts, test.labels) == (["fine"], ["good"])


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_files_are_read_as_windows_saves_them(tmp_path: Path, encoding: str) -> None:
    write(tmp_path, {name: f"{x}\n".replace("\n", "\r\n").encode(encoding) for name, x in REVIEWS.items()})
    assert read(tmp_path) == READ


def test_short_files_tell_their_code_page_together(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    said = [
        "房间很干净，服务也很好",
        "早餐不错，下次还会再来",
        "位置很方便，价格便宜",
        "隔音太差，晚上睡不着觉",
        "前台态度不好，非常失望",
    ] * 4
    write(tmp_path, {f"{'好差'[i < 10]}/{i:02}.txt": x.encode("gbk") for i, x in enumerate(said)})
    assert sorted(read(tmp_path)[0]) == sorted(said)
    assert capsys.readouterr().err.count("read as gb18030") == 1


def test_a_named_encoding_is_for_the_files_that_are_not_unicode(tmp_path: Path) -> None:
    encodings = ("utf-8", "utf-8-sig", "utf-16", "cp1252")
    files = {f"{name}/{x}.txt": "a café for £5".encode(x) for name in ("bad", "very good") for x in encodings}
    folder = write(tmp_path / "my texts", files | {"bad/wide.txt": "很好".encode("utf-16")})
    with pytest.raises(DataError, match=r"bad/cp1252.txt, line 1: this is not UTF-8, .* --encoding"):
        read(folder)
    with reading_as("cp1252"):
        assert set(read(folder)[0]) == {"a café for £5", "很好"}


def test_what_is_no_text_is_left_out_and_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    junk = (".DS_Store", "good/._1.txt", "good/Thumbs.db", "__MACOSX/good/1.txt", "good/.ipynb_checkpoints/1.txt")
    write(tmp_path, REVIEWS | dict.fromkeys(junk, b"\0\5\1") | {"bad/3.txt": " \n", "bad/4.pdf": "", "README.txt": "a"})
    assert read(tmp_path) == READ
    said = capsys.readouterr().err
    assert f"left out 1 file without text, such as {tmp_path}/bad/3.txt" in said and "not used: README.txt" in said
    assert f"left out 1 file without the ending .txt, such as {tmp_path}/bad/4.pdf" in said


def test_classes_are_named_as_they_are_typed(tmp_path: Path) -> None:
    names = ("cafe\u0301", "train", os.fsdecode(b"\xff"))
    write(tmp_path, {f"{name}/{i}.txt": "a" for name in names for i in range(2)})
    assert set(read(tmp_path)[1]) == {"café", "train", "\\xff"}


def test_a_table_beside_the_folders_wins_until_they_are_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write(tmp_path, REVIEWS | {"x.csv": "text,label\na,b\n"})
    assert read(tmp_path) == (["a"], ["b"]) and "pass --use train=." in capsys.readouterr().err
    assert read(tmp_path, train=".") == READ


def write_texts(folder: Path, names: str) -> Path:
    """Writes two texts into each of these folders. Each text is the name of its folder."""
    return write(folder, {f"{name}/{i}.txt": name for name in names.split() for i in range(2)})


@pytest.mark.parametrize(
    ("training", "testing", "others", "classes", "said"),
    [
        ("hr/1 it/1 staff-training/1 staff-training/2", "", "", "hr it staff-training", "is read as a class"),
        ("card train_tickets/1 train_tickets/2", "", "", "card train_tickets", "is read as a class"),
        ("hr it training/1 training/2", "", "", "hr it training", "is read as a class"),
        ("a-testing/1 a-testing/2 b-training/1 b-training/2", "", "", "a-testing b-training", "is read as a class"),
        ("dev hr ops", "", "", "dev hr ops", ""),
        ("card/2023 card/2024", "", "", "2023 2024", "has only the folder card, so the classes are the subfolders"),
        ("seg_train/a seg_train/b", "seg_test/a", "seg_pred", "a b", "and not seg_pred"),
        ("train/a train/b", "dev/a dev/b", "", "a b", ""),
        ("a/train b/train", "a/test b/test", "a/val", "a b", "not used: a/val"),
        ("a b", "a/test b/test", "", "a b", ""),
        ("a/train b/train c", "a/dev b/dev", "", "a b c", "c has no folder for testing"),
        ("a/train a/test b c", "", "", "a b c", "a/test is not kept for testing"),
        ("bad good", "test/bad test/good", "val/good", "bad good", "not used: val"),
        ("bad good", "", "test", "bad good", "test is left out; to test on it"),
    ],
)
def test_classes_are_told_from_parts(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    *,
    training: str,
    testing: str,
    others: str,
    classes: str,
    said: str,
) -> None:
    train, test, _ = texts.read(write_texts(tmp_path, f"{training} {testing} {others}"))
    assert set(train.texts) == set(training.split()) and set(train.labels) == set(classes.split())
    assert set(test.texts if test else []) == set(testing.split()) and said in capsys.readouterr().err


def test_the_user_can_name_the_folder_of_the_classes(tmp_path: Path) -> None:
    write_texts(tmp_path, "hr training/a training/b testing/a testing/b")
    assert set(read(tmp_path, train=str(tmp_path))[1]) == {"hr", "training"}
    assert texts.read(tmp_path, Choices({"train": "training"}))[1].labels == ["a", "a", "b", "b"]


def test_folders_of_tables_are_no_classes(tmp_path: Path) -> None:
    write(tmp_path, {f"{part}/{i}.txt": f"text,label\n{part} {i},a\n" for part in ("train", "test") for i in "xy"})
    assert read(tmp_path) == (["train x", "train y"], ["a", "a"])


def test_a_named_folder_is_for_testing_also_after_a_resume(tmp_path: Path) -> None:
    write(tmp_path / "reviews", REVIEWS), write(tmp_path / "later", {"bad/1.txt": "poor"})
    _, _, chosen = texts.read(tmp_path / "reviews", Choices({"test": "../later"}))
    assert texts.read(tmp_path / "reviews", chosen)[1].texts == ["poor"]


@pytest.mark.parametrize(
    ("files", "named", "words"),
    [
        (
            {"a/1.txt": "x", "a/2.txt": "x", "b/1.doc": "x"},
            {},
            "fewer than two folders of texts, .* give a table, or a",
        ),
        ({"a/1.md": "x", "b/1": "x"}, {}, "only .txt files count, and not 2 files with .md, no ending; rename"),
        ({"1.txt": "where is my card", "2.txt": "lost"}, {}, "has .txt files, but no subfolders for their classes"),
        (REVIEWS | {"bad/1.txt": "", "bad/2.txt": ""}, {}, "only the class good has texts .* not empty into bad$"),
        (REVIEWS | {"bad/3.txt": b"5 \xa3 lost"}, {}, r"bad/3.txt, line 1: .* not UTF-8, .* --encoding"),
        (REVIEWS | {"bad/3.txt": b"%PDF-1"}, {}, "bad/3.txt is a PDF document"),
        (dict.fromkeys(REVIEWS, ""), {}, "has no texts for training"),
        (REVIEWS, {"label": "stars"}, "folders of texts, which have no columns"),
        (REVIEWS, {"test": "good"}, "cannot be both train and test"),
        (REVIEWS, {"test": "later.csv"}, "the texts for training are in folders"),
    ],
)
def test_errors_name_their_cause(tmp_path: Path, files: dict[str, bytes], named: dict[str, str], words: str) -> None:
    with pytest.raises(DataError, match=words):
        read(write(tmp_path, files), **named)


def test_each_file_of_a_folder_gets_a_prediction(tmp_path: Path) -> None:
    data = text.load(write(tmp_path / "reviews", REVIEWS))
    model = text.WORKLOAD.model("ngrams", **data.model_arguments)
    new = write(tmp_path / "new", {"a.txt": "dull\nand noisy", "b.txt": ""})
    first, empty = text.predict(model, new, data.metadata)
    assert (first["file"], first["text"]) == (str(new / "a.txt"), "dull\nand noisy")
    assert first["prediction"] in ("bad", "good") and empty["prediction"] is None
