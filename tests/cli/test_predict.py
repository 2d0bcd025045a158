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
from stretto.cli import _event_logs
from stretto.cli.predict import predict
from stretto.errors import DataError
from stretto.workloads import digits
from stretto.workloads.models import WordBag
from stretto.workloads.saved_model import settings_to_resume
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

    def run(name: str, data: str = "", file: str = "data.csv") -> Path:
        workload, path = workloads.get(name), tmp_path / file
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
    assert [line["prediction"] for line in lines] == ["card", "rate"] and lines[0]["score"] > 0.5


def test_ratings_are_predicted_also_for_unknown_users(trained: Callable[..., Path], tmp_path: Path) -> None:
    ratings = "".join(f"{u},{i},{1 + 4 * (i > 5)}\n" for u in range(10) for i in range(10))
    model = trained("recommender", f"user,item,rating\n{ratings}")
    (tmp_path / "new.csv").write_text("item,user\n9,3\n1,3\n9,new\n")
    found = rows(ask(model, tmp_path / "new.csv"))
    assert [(row["user"], row["item"]) for row in found] == [("3", "9"), ("3", "1"), ("new", "9")]
    high, low, unknown = (float(row["prediction"]) for row in found)
    assert low < 3 < unknown and low < 3 < high


def test_the_first_row_of_ratings_without_names_is_predicted(trained: Callable[..., Path], tmp_path: Path) -> None:
    model = trained(
        "recommender", "".join(f"user{u},item{i},{1 + (u + i) % 5}\n" for u in range(10) for i in range(10))
    )
    (tmp_path / "new.csv").write_text("user1,item2\nuser3,item4\n")
    assert [row["user"] for row in rows(ask(model, tmp_path / "new.csv"))] == ["user1", "user3"]
    (tmp_path / "new.csv").write_text("product,whom\nitem2,user1\n")
    with pytest.raises(DataError, match="line 1: no column is named 'user', found 'product', 'whom'"):
        ask(model, tmp_path / "new.csv")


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
        kept.append(_event_logs.model_path(Path(_event_logs.begin(name)["STRETTO_TRACE"])))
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
    trained("text", QUESTIONS).rename(_event_logs.model_path(Path(_event_logs.begin("text")["STRETTO_TRACE"])))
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
    workload = workloads.get("text")
    assert settings_to_resume(replace(workload, lr=9.0, former={"lr": 8.0}), str(place)) == workload.settings
    (tmp_path / "data.csv").write_text(QUESTIONS.replace(",card", ",visa"))
    error = pytest.raises(DataError, match="it was trained on other data, whose classes or characters differ")
    with error, stretto.join(environ={"STRETTO_CHECKPOINT": str(place)}) as agent:
        train(agent, workloads.get("text"), "words", batch_size=8, epochs=3, data=tmp_path / "data.csv")


@pytest.mark.slow
def test_the_weights_load_in_plain_pytorch(trained: Callable[..., Path]) -> None:
    safetensors = pytest.importorskip("safetensors.torch")
    model = WordBag(classes=2, buckets=16384)
    model.load_state_dict(safetensors.load_file(trained("text", QUESTIONS)))


def test_wrong_names_are_errors_that_say_what_to_give(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_text("text\na\n")
    for source, file, words in (
        ("x", tmp_path / "none", "none does not exist; name the file with the samples"),
        (tmp_path, tmp_path / "x.csv", "there is no complete checkpoint at"),
        (tmp_path / "x.csv", tmp_path / "x.csv", "x.csv is (damaged or )?no safetensors file"),
    ):
        with pytest.raises(DataError, match=words):
            ask(source, file)
