"""``stretto predict`` writes the predictions of every workload, from a run, a file or a checkpoint."""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner
from support.jobs import SingleAgent

import stretto
from stretto import workloads
from stretto.cli import _event_logs, _options
from stretto.cli.predict import predict
from stretto.errors import DataError, UsageError
from stretto.workloads import digits, saved_model
from stretto.workloads.models import WordBag
from stretto.workloads.ngrams import NgramClassifier
from stretto.workloads.readers.choices import Choices
from stretto.workloads.saved_model import Description, to_resume
from stretto.workloads.train import train

QUESTIONS = "text,label\n" + "where is my card,card\nwhat is the rate,rate\n" * 30


def ask(*arguments: str | Path) -> str:
    """Returns what the command writes; raises its error."""
    result = CliRunner().invoke(predict, [str(a) for a in arguments], catch_exceptions=False)
    return result.stdout


def rows(text: str) -> list[dict[str, str]]:
    return list(csv.DictReader(io.StringIO(text)))


@pytest.fixture
def trained(tmp_path: Path) -> Callable[..., Path]:
    """Trains a workload for a moment; returns the file of the model."""

    def run(name: str, data: str = "", file: str = "data.csv", **use: str) -> Path:
        workload, path = workloads.get(name).using(Choices(use)), tmp_path / file
        if data:
            path.write_text(data)
        model = tmp_path / "model.safetensors"
        settings = {"batch_size": 8, "epochs": 2, "data": path if data else None}
        train(SingleAgent(), workload, workload.default_model, **settings, saved_model=model)
        return model

    return run


@pytest.mark.slow
def test_texts_get_predictions(trained: Callable[..., Path], tmp_path: Path) -> None:
    model = trained("text", QUESTIONS)
    (tmp_path / "new.csv").write_text('id,text\n1,"my card, where"\n2,a rate\n')
    found = rows(ask(model, tmp_path / "new.csv"))
    assert [(row["text"], row["prediction"]) for row in found] == [("my card, where", "card"), ("a rate", "rate")]
    (tmp_path / "new.csv").write_text("this message\nmy card\n")
    assert [row["text"] for row in rows(ask(model, tmp_path / "new.csv"))] == ["this message", "my card"]
    (tmp_path / "new.txt").write_text("my card, where\n\na rate\n")
    ask(model, tmp_path / "new.txt", "--output", tmp_path / "found.jsonl")
    lines = [json.loads(line) for line in (tmp_path / "found.jsonl").read_text().splitlines()]
    assert [line["prediction"] for line in lines] == ["card", None, "rate"] and lines[0]["score"] > 0.5


def test_predictions_keep_rows_and_columns_and_formulas_stay_text(trained: Callable[..., Path], tmp_path: Path) -> None:
    model = trained("text", QUESTIONS)
    (tmp_path / "new.csv").write_text('@id,text,score\n-1,=1+1,5\n2,,4\n,,\n4,"card\r=2",3\n')
    header, *found = csv.reader(io.StringIO(ask(model, tmp_path / "new.csv")))
    assert header == ["'@id", "text", "score_2", "prediction", "score"]
    assert [row[:3] for row in found] == [["-1", "'=1+1", "5"], ["2", "", "4"], ["", "", ""], ["4", "card\n=2", "3"]]
    assert [bool(row[3]) for row in found] == [True, False, False, True]
    (tmp_path / "new.jsonl").write_text('{"id": 7, "text": "=card", "tags": ["a"]}\n')
    line = json.loads(ask(model, tmp_path / "new.jsonl", "--format", "jsonl"))
    assert line | {"score": 1} == {"id": 7, "text": "=card", "tags": ["a"], "prediction": "card", "score": 1}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "content", "use"),
    [
        ("data.txt", QUESTIONS.replace(",", "\t"), {}),
        ("data.txt", QUESTIONS, {}),
        ("data.tsv", "card\twhere is my card\nrate\twhat is the rate\n" * 30, {}),
        (
            "data.csv",
            "text,a,b\n" + "x,where is my card,card\nx,what is the rate,rate\n" * 30,
            {"text": "a", "label": "b"},
        ),
        ("data.csv", "x,where is my card,card\nx,what is the rate,rate\n" * 30, {"text": "2", "label": "3"}),
    ],
    ids=["tabs in txt", "commas in txt", "no names", "named", "named by numbers"],
)
def test_predictions_read_a_file_as_its_training_did(
    trained: Callable[..., Path], tmp_path: Path, file: str, content: str, use: dict[str, str]
) -> None:
    found = rows(ask(trained("text", content, file, **use), tmp_path / file))
    assert [row["prediction"] for row in found] == ["card", "rate"] * 30


def test_a_label_that_is_a_usual_name_does_not_name_a_column(trained: Callable[..., Path], tmp_path: Path) -> None:
    model = trained("text", "question,where is my card\nthanks,I got it\n" * 30)
    assert [row["prediction"] for row in rows(ask(model, tmp_path / "data.csv"))] == ["question", "thanks"] * 30


def test_texts_without_known_words_get_a_prediction(trained: Callable[..., Path], tmp_path: Path) -> None:
    (tmp_path / "new.json").write_text('["\\u03a9", "\\u0000", "\\ud800", ""]')
    found = rows(ask(trained("text", QUESTIONS), tmp_path / "new.json"))
    assert [bool(row["prediction"]) for row in found] == [True, True, True, False]


def test_another_column_can_be_named_for_predictions(trained: Callable[..., Path], tmp_path: Path) -> None:
    model = trained("text", QUESTIONS)
    (tmp_path / "new.csv").write_text("text,subject\nmy card,the rate\n")
    assert rows(ask(model, tmp_path / "new.csv", "--use", "text=subject"))[0]["prediction"] == "rate"
    for use, words in (("subject", "give each role once, with a name"), ("user=a", "its roles are text, label")):
        with pytest.raises(UsageError, match=words):
            ask(model, tmp_path / "new.csv", "--use", use)


@pytest.mark.slow
def test_the_encoding_of_a_file_can_be_named(trained: Callable[..., Path], tmp_path: Path) -> None:
    model, new = trained("text", QUESTIONS), tmp_path / "new.csv"
    new.write_text("text\nmy café card\n", encoding="cp1252")
    assert rows(ask(model, new, "--encoding", "cp1252"))[0]["text"] == "my café card"
    with pytest.raises(DataError, match=r"line 2: this is not UTF-8.*--encoding"):
        ask(model, new)
    with pytest.raises(UsageError, match="there is no such encoding"):
        ask(model, new, "--encoding", "base64")


def test_a_model_of_an_earlier_version_reads_its_column(tmp_path: Path) -> None:
    arguments, metadata = {"classes": 2}, {"classes": ["a", "b"], "column": "v2"}
    about = Description(workload="text", model="words", arguments=arguments, metadata=metadata)
    saved_model.write(tmp_path / "model", about, WordBag(classes=2, buckets=16384))
    (tmp_path / "new.csv").write_text("text,v2\n,hello\n")
    assert rows(ask(tmp_path / "model", tmp_path / "new.csv"))[0]["prediction"] in ("a", "b")


def test_ratings_are_predicted_also_for_unknown_users(trained: Callable[..., Path], tmp_path: Path) -> None:
    ratings = "".join(f"{u},{i},{1 + 4 * (i > 5)}\n" for u in range(10) for i in range(10))
    model = trained("recommender", f"user,item,rating\n{ratings}")
    (tmp_path / "new.csv").write_text("item,user\n9,3\n1,3\n9,new\n")
    found = rows(ask(model, tmp_path / "new.csv"))
    assert [(row["user"], row["item"]) for row in found] == [("3", "9"), ("3", "1"), ("new", "9")]
    high, low, unknown = (float(row["prediction"]) for row in found)
    assert 1 <= low < 3 < unknown and 3 < high <= 5
    (tmp_path / "new.csv").write_text("item,user\n")
    with pytest.raises(DataError, match=r"new.csv has no samples to predict"):
        ask(model, tmp_path / "new.csv")


@pytest.mark.parametrize(("mean", "predicted"), [(9.0, "5.0"), (-9.0, "1.0")])
def test_predicted_ratings_stay_within_the_scale(tmp_path: Path, mean: float, predicted: str) -> None:
    (tmp_path / "data.csv").write_text("".join(f"{i},{i},{1 + i % 5}\n" for i in range(20)))
    workload = workloads.get("recommender")
    data = workload.load(tmp_path / "data.csv")
    model = workload.model("factors", **{**data.model_arguments, "mean": mean})
    saved_model.write(tmp_path / "model", saved_model.describe(workload, "factors", data), model)
    assert {row["prediction"] for row in rows(ask(tmp_path / "model", tmp_path / "data.csv"))} == {predicted}


def test_the_first_row_of_ratings_without_names_is_predicted(trained: Callable[..., Path], tmp_path: Path) -> None:
    model = trained(
        "recommender", "".join(f"user{u},item{i},{1 + (u + i) % 5}\n" for u in range(10) for i in range(10))
    )
    (tmp_path / "new.csv").write_text("user1,item2\nuser3,item4\n")
    assert [row["user"] for row in rows(ask(model, tmp_path / "new.csv"))] == ["user1", "user3"]
    (tmp_path / "new.csv").write_text("product,whom\nitem2,user1\n")
    with pytest.raises(DataError, match="line 1: no column is named 'user', found 'product', 'whom'"):
        ask(model, tmp_path / "new.csv")


@pytest.mark.proof
@pytest.mark.slow
def test_a_text_is_continued(trained: Callable[..., Path], tmp_path: Path) -> None:
    model = trained("shakespeare", "to be or not to be. " * 100, "own.txt")
    (tmp_path / "new.txt").write_text("to be\n")
    (row,) = rows(ask(model, tmp_path / "new.txt"))
    assert row["text"] == "to be" and len(row["prediction"]) == 100


def test_images_get_predictions(tmp_path: Path) -> None:
    image = pytest.importorskip("PIL.Image")
    model = tmp_path / "model.safetensors"
    train(SingleAgent(), workloads.get("digits"), "mlp", epochs=5, saved_model=model)
    images, labels = digits.load().test
    for i, pixels in enumerate(images[:20]):
        image.fromarray((pixels[0] * 255).byte().numpy()).save(tmp_path / f"{i:02}.png")
    found = rows(ask(model, tmp_path))
    assert [Path(row["file"]).stem for row in found] == [f"{i:02}" for i in range(20)]
    assert np.mean([int(row["prediction"]) == label for row, label in zip(found, labels.tolist(), strict=False)]) > 0.8


def test_a_run_is_found_by_its_workload(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("STRETTO_TRACE", raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with pytest.raises(DataError, match=r"no trained run named 'mnist'; trained runs on this machine: none yet"):
        _event_logs.find_model("mnist")
    kept = []
    for name in ("mnist", "fashion-mnist", *(f"text{i}" for i in range(_event_logs.KEPT_MODELS))):
        kept.append(_event_logs.new_model_path(name, _event_logs.begin(name)))
        kept[-1].touch()
        if name == "fashion-mnist":
            assert _event_logs.find_model("mnist") == kept[0] and _event_logs.find_model("fashion") == kept[1]
    assert not kept[0].exists() and not kept[1].exists() and kept[-1].exists()


@pytest.mark.slow
def test_a_folder_of_data_does_not_hide_the_run_of_its_workload(
    trained: Callable[..., Path], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.delenv("STRETTO_TRACE", raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "text").mkdir()
    (tmp_path / "text" / "new.txt").write_text("card\n")
    with pytest.raises(DataError, match="there is no complete checkpoint at text"):
        ask("text", "text/new.txt")
    trained("text", QUESTIONS).rename(_event_logs.new_model_path("text", _event_logs.begin("text")))
    assert rows(ask("text", "text/new.txt"))[0]["prediction"] == "card"


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", ["allreduce", "local_sgd(4)"])
def test_a_checkpoint_has_all_that_predictions_need(tmp_path: Path, strategy: str) -> None:
    (tmp_path / "data.csv").write_text(QUESTIONS)
    place = tmp_path / "runs"
    with stretto.join(environ={"STRETTO_CHECKPOINT": str(place)}) as agent:
        train(
            agent, workloads.get("text"), "words", strategy=strategy, batch_size=8, epochs=2, data=tmp_path / "data.csv"
        )
    (tmp_path / "new.txt").write_text("card\nrate\n")
    assert [row["prediction"] for row in rows(ask(place, tmp_path / "new.txt"))] == ["card", "rate"]
    workload = workloads.get("text").with_model("words")
    assert to_resume(replace(workload, lr=9.0, former={"lr": 8.0}), str(place)).settings == workload.settings
    options = {"strategy": strategy, "model": None, "link": "auto", "batch_size": None, "checkpoint": str(place)}
    limits = {"seed": 0, "epochs": None, "seconds": None, "target": None}
    assert _options.build_job("text", 1, data=str(tmp_path / "data.csv"), **options, **limits).model == "words"
    (tmp_path / "data.csv").write_text(QUESTIONS.replace(",card", ",visa"))
    error = pytest.raises(DataError, match="it was trained on other data, whose classes or characters differ")
    with error, stretto.join(environ={"STRETTO_CHECKPOINT": str(place)}) as agent:
        train(agent, workloads.get("text"), "words", batch_size=8, epochs=3, data=tmp_path / "data.csv")


@pytest.mark.slow
def test_the_weights_load_in_plain_pytorch(trained: Callable[..., Path]) -> None:
    safetensors = pytest.importorskip("safetensors.torch")
    weights = safetensors.load_file(trained("text", QUESTIONS))
    NgramClassifier(classes=2, ngrams=len(weights["tf_idf.hashes"])).load_state_dict(weights)


def test_wrong_names_are_errors_that_say_what_to_give(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_text("text\na\n")
    for source, file, words in (
        ("x", tmp_path / "none", "none does not exist; name the file with the samples"),
        (tmp_path, tmp_path / "x.csv", "there is no complete checkpoint at"),
        (tmp_path / "x.csv", tmp_path / "x.csv", "x.csv is (damaged or )?no safetensors file"),
    ):
        with pytest.raises(DataError, match=words):
            ask(source, file)


def test_a_model_is_kept_without_an_event_log_and_outlasts_runs_that_store_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    model = _event_logs.new_model_path("text", {})
    model.touch()
    for number in range(_event_logs.KEPT + 1):
        _event_logs.begin(f"script{number}")
    assert _event_logs.find_model("text") == model


@pytest.mark.slow
def test_a_tagger_of_chinese_characters_tags_ordinary_sentences_and_warns_of_another_language(
    trained: Callable[..., Path], tmp_path: Path
) -> None:
    model = trained("ner", "他 O\n在 O\n上 B-LOC\n海 I-LOC\n。 O\n\n" * 80, "own.conll")
    (new := tmp_path / "new.txt").write_text("他在上海。\n")
    result = CliRunner().invoke(predict, [str(model), str(new)])
    assert [row["word"] for row in rows(result.stdout) if row["prediction"] != "O"] == ["上", "海"]
    assert "does not know" not in result.stderr
    new.write_text("He is in Shanghai.\n")
    assert "does not know 4 of the first 4 words" in CliRunner().invoke(predict, [str(model), str(new)]).stderr


def test_a_classifier_warns_only_if_nearly_all_words_are_unknown(trained: Callable[..., Path], tmp_path: Path) -> None:
    model = trained("text", "text,label\n" + "5星好评,good\n1星差评,bad\n" * 10)
    for text, warns in (("iPhone好评", False), ("very good", True)):
        (new := tmp_path / "new.txt").write_text(text)
        assert ("does not know" in CliRunner().invoke(predict, [str(model), str(new)]).stderr) == warns
