"""The workloads for one's own texts and images learn from files as people have them."""

from __future__ import annotations

import random
import sys
from pathlib import Path

import pytest
import torch
from support.jobs import SingleAgent
from support.small_bert import write_bert

from stretto import workloads
from stretto.errors import DataError, UnknownName
from stretto.workloads import image_files, text
from stretto.workloads.train import train

WORDS = {"card": "my card is lost stolen broken", "rate": "exchange rate of euro dollar pound"}


def write_texts(path: Path, count: int = 120, header: str = "text,label\n", form: str = '"{0}",{1}\n') -> Path:
    """Writes texts whose words tell their label."""
    draw = random.Random(0)
    rows = [(" ".join(draw.choices(WORDS[label].split(), k=5)), label) for label in [*WORDS] * (count // 2)]
    path.write_text(header + "".join(form.format(*row) for row in rows))
    return path


@pytest.mark.slow
def test_texts_of_ones_own_are_learned(tmp_path: Path) -> None:
    path = write_texts(tmp_path / "own.csv")
    outcome = train(SingleAgent(), workloads.get("text"), "words", batch_size=16, epochs=3, data=path)
    assert outcome.accuracy == 1.0


@pytest.mark.parametrize(
    ("name", "header", "form"),
    [
        ("x.csv", "category;question\n", "{1};{0}\n"),
        ("x.csv", "v1,v2\n", "{1},{0}\n"),
        ("x.tsv", "", "{1}\t{0}\n"),
        ("x.jsonl", "", '{{"id": 7, "Text": "{0}", "LABEL": "{1}"}}\n'),
        ("x.csv", "Title,Review Text,Sentiment\n", "so,{0},{1}\n"),
        ("x.csv", "headline,text category\n", "{0},{1}\n"),
    ],
    ids=["usual names", "other names", "no names", "jsonl", "with a title", "only a title"],
)
def test_texts_and_labels_are_found_in_any_order(tmp_path: Path, name: str, header: str, form: str) -> None:
    wanted = text.read(write_texts(tmp_path / "usual.csv"))
    assert text.read(write_texts(tmp_path / name, header=header, form=form))[:2] == wanted[:2]


def test_numbers_of_texts_are_not_taken_as_texts(tmp_path: Path) -> None:
    rows = "".join(f"{i},about {i},{i % 2}\n" for i in range(9))
    (tmp_path / "x.csv").write_text("document_id,my text,category\n" + rows)
    assert text.read(tmp_path / "x.csv")[0][:2] == ["about 0", "about 1"]
    (tmp_path / "x.csv").write_text("document_id,abstract,category\n" + rows)
    with pytest.raises(DataError, match=r"no column is named 'text', found 'document_id', 'abstract', 'category'"):
        text.read(tmp_path / "x.csv")


def test_labels_that_were_not_trained_are_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "train.csv").write_text("text,label\n" + "".join(f"a {i},{i % 2}.0\n" for i in range(9)))
    (tmp_path / "test.csv").write_text("text,label\nx,1\ny,0\n")
    with pytest.raises(DataError, match=r"test.csv: the training data have none of its labels, such as '1', but '0.0'"):
        text.load(tmp_path)
    (tmp_path / "test.csv").write_text("text,label\nx,1\na 1,0.0\n")
    text.load(tmp_path)
    messages = capsys.readouterr().err
    assert "the training data lack the labels of 1 of 2 texts, such as '1'" in messages
    assert "1 of the 2 texts for testing are also in the training data" in messages


def test_files_without_classes_are_errors_that_say_why(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_text("text,author,year\na,b,3\nc,d,4\n")
    with pytest.raises(DataError, match=r"x.csv, line 1: no column is named 'label', found 'text', 'author', 'year'"):
        text.load(tmp_path / "x.csv")
    (tmp_path / "x.csv").write_text("text,label\n" + "".join(f"word,{i}\n" for i in range(9)))
    with pytest.raises(DataError, match=r"9 texts have 9 different labels"):
        text.load(tmp_path / "x.csv")


def test_features_do_not_depend_on_case_or_how_accents_are_encoded() -> None:
    one, other, longer = text.encode(["Café 中文", "cafe\u0301 中文", "a b c d"])
    assert one.tolist() == other.tolist() and one[9:].tolist() == [0] * 3
    assert longer.min() > 0 and one.dtype == torch.int32


def test_a_mistyped_model_is_not_looked_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "transformers", None)
    with pytest.raises(UnknownName, match="no model of text is named 'wrds'; did you mean words"):
        workloads.get("text").with_model("wrds")


@pytest.mark.xdist_group("frameworks")  # (for its import of transformers)
def test_a_pretrained_model_is_fine_tuned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    model = write_bert(tmp_path / "bert", " ".join(WORDS.values()).split())
    workload, path = workloads.get("text"), write_texts(tmp_path / "own.csv")
    outcome = train(SingleAgent(), workload, model, batch_size=16, epochs=1, data=path)
    assert outcome.samples == 108
    data = workload.with_model(model).load(path)
    assert data.train[0].shape == (108, 7) and data.train[0].max() < 20


def write_photos(folder: Path, count: int = 12) -> Path:
    """Writes images of two classes: red and blue ones, of different sizes and formats."""
    image = pytest.importorskip("PIL.Image")
    for i in range(count):
        for name, colour in (("red", (200 + i, 20, 20)), ("blue", (20, 20, 200 + i))):
            (folder / name).mkdir(parents=True, exist_ok=True)
            image.new("RGB", (30 + 7 * i, 50), colour).save(folder / name / f"{i}.{('jpg', 'png', 'gif')[i % 3]}")
    return folder


def test_images_of_ones_own_are_learned(tmp_path: Path) -> None:
    write_photos(tmp_path / "photos" / "photos")
    (tmp_path / "photos" / "__MACOSX").mkdir()
    (tmp_path / "photos" / "photos" / "red" / "Thumbs.db").touch()
    workload = workloads.get("images")
    found = workload.find(tmp_path / "photos")
    outcome = train(SingleAgent(), workload, "cnn", batch_size=4, epochs=2, data=found)
    assert outcome.accuracy == 1.0 and outcome.samples == 2 * 22


def test_images_for_testing_may_have_a_folder(tmp_path: Path) -> None:
    write_photos(tmp_path / "train", 3)
    write_photos(tmp_path / "val", 1)
    data = workloads.get("images").load(tmp_path)
    assert (data.train[1].tolist(), data.test[1].tolist()) == ([0, 0, 0, 1, 1, 1], [0, 1])
    assert data.metadata["classes"] == ["blue", "red"]
    write_photos(tmp_path / "val" / "green", 1)
    with pytest.raises(DataError, match=r"val has images of classes that are not trained: green"):
        workloads.get("images").load(tmp_path)


def test_folders_for_training_have_other_names_and_classes_may_be_trains(tmp_path: Path) -> None:
    write_photos(tmp_path / "a" / "training_set" / "training_set", 3)
    write_photos(tmp_path / "a" / "test_set" / "test_set", 1)
    data = workloads.get("images").load(tmp_path / "a")
    assert (data.metadata["classes"], len(data.train[1]), len(data.test[1])) == (["blue", "red"], 6, 2)
    (write_photos(tmp_path / "b", 3) / "red").rename(tmp_path / "b" / "train")
    assert workloads.get("images").load(tmp_path / "b").metadata["classes"] == ["blue", "train"]


def test_wrong_folders_and_images_are_errors_that_say_what_to_do(tmp_path: Path) -> None:
    workload = workloads.get("images")
    with pytest.raises(DataError, match=r"has 0 subfolders; give a folder with one subfolder of images for each class"):
        workload.find(tmp_path)
    write_photos(tmp_path, 1)
    (tmp_path / "red" / "0.jpg").write_bytes(b"no image")
    with pytest.raises(DataError, match=r"red/0.jpg cannot be read as an image.*save it again, or take it out"):
        workload.load(tmp_path)


def test_transparent_and_deep_images_keep_their_brightness(tmp_path: Path) -> None:
    image = pytest.importorskip("PIL.Image")
    image.new("RGBA", (9, 9), (0, 0, 0, 0)).save(tmp_path / "clear.png")
    image.new("I;16", (9, 9), 128 * 256).save(tmp_path / "deep.png")
    clear, deep = image_files.read_images([tmp_path / "clear.png", tmp_path / "deep.png"], 4, colours=False)
    assert clear.unique().tolist() == [255] and deep.unique().tolist() == [128]


def test_without_a_folder_the_digits_are_trained() -> None:
    workload = workloads.get("images")
    data = workload.load(workload.find(None))
    assert data.train[0].shape == (1437, 3, 64, 64) and data.train[0].max() == 255
