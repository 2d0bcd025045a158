"""The workloads for one's own texts and images learn from files as people have them."""

from __future__ import annotations

import json
import random
import sys
from pathlib import Path

import pytest
import torch
from support.jobs import SingleAgent
from support.small_bert import write_bert

from stretto import workloads
from stretto.errors import DataError, UnknownName
from stretto.workloads import ngrams, prepared_data, text
from stretto.workloads.readers import image_files, texts
from stretto.workloads.readers.choices import Choices
from stretto.workloads.train import train

WORDS = {"card": "my card is lost stolen broken", "rate": "exchange rate of euro dollar pound"}


def write_texts(path: Path, count: int = 120, header: str = "text,label\n", form: str = '"{0}",{1}\n') -> Path:
    """Writes texts whose words tell their label."""
    draw = random.Random(0)
    rows = [(" ".join(draw.choices(WORDS[label].split(), k=5)), label) for label in [*WORDS] * (count // 2)]
    path.write_text(header + "".join(form.format(*row) for row in rows))
    return path


@pytest.mark.slow
@pytest.mark.parametrize("model", ["ngrams", pytest.param("words", marks=pytest.mark.proof)])
def test_texts_of_ones_own_are_learned(tmp_path: Path, model: str) -> None:
    path = write_texts(tmp_path / "own.csv")
    outcome = train(SingleAgent(), workloads.get("text"), model, batch_size=16, epochs=3, data=path)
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
    wanted = texts.read(write_texts(tmp_path / "usual.csv"))[0]
    found = texts.read(write_texts(tmp_path / name, header=header, form=form))[0]
    assert (found.texts, found.labels) == (wanted.texts, wanted.labels)


def test_few_texts_get_more_epochs() -> None:
    workload = workloads.get("text")
    assert [workload.epochs_for(samples) for samples in (100, 1280, 10_000)] == [200, 20, 8]
    assert workload.with_model("words").epochs_for(100) == 6


def test_numbers_of_texts_are_not_taken_as_texts(tmp_path: Path) -> None:
    rows = "".join(f"{i},about {i},{i % 2}\n" for i in range(9))
    (tmp_path / "x.csv").write_text("document_id,my text,category\n" + rows)
    assert texts.read(tmp_path / "x.csv")[0].texts[:2] == ["about 0", "about 1"]
    (tmp_path / "x.csv").write_text("document_id,abstract,category\n" + rows)
    with pytest.raises(DataError, match=r"no column is named 'text', found 'document_id', 'abstract', 'category'"):
        texts.read(tmp_path / "x.csv")
    assert texts.read(tmp_path / "x.csv", Choices({"text": "abstract"}))[0].texts[0] == "about 0"


def test_labels_that_differ_in_case_are_one_class(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "x.csv").write_text("text,label\n" + "a,BAD\nb,bad\nc,bad\nd,Good\n" * 2)
    assert text.load(tmp_path).metadata["classes"] == ["Good", "bad"]
    assert "differ only in case or width count as one, such as 'BAD' as 'bad'" in capsys.readouterr().err
    earlier = {"classes": ["BAD", "Good", "bad"], "column": "text"}
    assert text.load(tmp_path, Choices(trained=earlier)).metadata["classes"] == earlier["classes"]


def test_a_list_is_its_one_label(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def read(*labels: list[str]) -> list[str]:
        (tmp_path / "x.jsonl").write_text("\n".join(json.dumps({"text": "a", "label": x}) for x in labels))
        return texts.read(tmp_path)[0].labels

    assert read(["bad"], [], ["good"]) == ["bad", "good"]
    assert "left out 1 row without a text or a label" in capsys.readouterr().err
    with pytest.raises(DataError, match=r"x.jsonl, line 2: the text has several labels"):
        read(["bad"], ["bad", "late"])


def test_a_test_file_without_labels_is_not_used(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_texts(tmp_path / "train.csv")
    (tmp_path / "test.csv").write_text("id,text\n1,the box was wet\n2,too small\n")
    assert len(text.load(tmp_path).test[1]) == 12
    assert "test.csv has no labels, so it is not used for testing" in capsys.readouterr().err
    write_texts(tmp_path / "dev.csv", 4)
    assert len(text.load(tmp_path).test[1]) == 4


@pytest.mark.parametrize("model", ["ngrams", "words"])
def test_a_long_text_adds_only_its_own_size(tmp_path: Path, model: str) -> None:
    path, sizes = write_texts(tmp_path / "x.csv"), []
    for more in ("", "word " * 400 + ",card\n"):
        path.write_text(path.read_text() + more)
        data = workloads.get("text").with_model(model).load(path)
        prepared_data.write(tmp_path / "prepared", data)
        sizes.append((tmp_path / "prepared").stat().st_size)
    assert sizes[1] - sizes[0] < 10_000
    shared = prepared_data.read(tmp_path / "prepared")
    assert torch.equal(shared.batch(*shared.test)[0], data.batch(*data.test)[0])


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


@pytest.mark.parametrize("encode", [text.encode, text.hash_words])
def test_features_do_not_depend_on_case_or_how_accents_are_encoded(encode: text.Encode) -> None:
    one, other, longer = next(encode(["Café 中文", "cafe\u0301 中文", "a b c d e f"]).batches(3))
    assert one.tolist() == other.tolist() and one[-1] == 0 < longer.min()


def test_the_ngrams_of_a_text_are_its_words_pairs_and_characters_whatever_its_batch() -> None:
    inputs = text.encode(["ab ab ba", "other words", "ab"])
    vocabulary = ngrams.vocabulary(inputs.batches(1, torch.tensor([0])))
    characters = {" ab ab ba "[at : at + n] for n in range(2, 6) for at in range(11 - n)}
    assert len(vocabulary["hashes"]) == len({"ab", "ba", "ab ab", "ab ba", "ba at the end"}) + len(characters)
    tf_idf = ngrams.TfIdf(len(vocabulary["hashes"]))
    tf_idf.load_state_dict(vocabulary)
    together, alone = tf_idf(next(inputs.batches(3))), tf_idf(inputs.padded(torch.tensor([2])))
    assert together.offsets[1] == together.offsets[2]  # the second text has no known n-gram
    assert torch.equal(together.weights[together.offsets[2] :], alone.weights)
    assert float(alone.weights.square().sum()) == pytest.approx(2)


def test_the_baseline_learns_from_the_training_data_only(tmp_path: Path) -> None:
    write_texts(tmp_path / "train.csv")
    (tmp_path / "test.csv").write_text("text,label\nlost card,card\neuro,rate\npound,rate\ndollar,card\n")
    assert text.load(tmp_path).baseline().value == 0.75


def test_a_mistyped_model_is_not_looked_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "transformers", None)
    with pytest.raises(UnknownName, match="no model of text is named 'wrds'; did you mean words"):
        workloads.get("text").with_model("wrds")


@pytest.mark.slow
@pytest.mark.xdist_group("frameworks")  # (for its import of transformers)
def test_a_pretrained_model_is_fine_tuned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("transformers")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    model = write_bert(tmp_path / "bert", " ".join(WORDS.values()).split())
    workload, path = workloads.get("text"), write_texts(tmp_path / "own.csv")
    outcome = train(SingleAgent(), workload, model, batch_size=16, epochs=1, data=path)
    assert outcome.samples == 108
    data = workload.with_model(model).load(path)
    tokens, _ = data.batch(*data.train)
    assert tokens.shape == (108, 7) and tokens.max() < 20


def write_photos(folder: Path, count: int = 12) -> Path:
    """Writes images of two classes: red and blue ones, of different sizes and formats."""
    image = pytest.importorskip("PIL.Image")
    for i in range(count):
        for name, colour in (("red", (200 + i, 20, 20)), ("blue", (20, 20, 200 + i))):
            (folder / name).mkdir(parents=True, exist_ok=True)
            image.new("RGB", (30 + 7 * i, 50), colour).save(folder / name / f"{i}.{('jpg', 'png', 'gif')[i % 3]}")
    return folder


@pytest.mark.slow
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
