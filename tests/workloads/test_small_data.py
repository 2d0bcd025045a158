"""Small datasets are learned with the defaults, and runs of earlier versions keep their settings."""

from __future__ import annotations

import math
import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from support.jobs import SingleAgent

from stretto import workloads
from stretto.workloads import models, recommender, saved_model
from stretto.workloads.readers.choices import Choices
from stretto.workloads.saved_model import Description
from stretto.workloads.train import train


@pytest.mark.parametrize(
    ("name", "few", "steps", "published"),
    [
        ("images", 240, 300, 10_000),
        ("mnist", 500, 300, 60_000),
        ("ner", 50, 300, 1357),
        ("shakespeare", 280, 100, 15_685),
        ("recommender", 3000, 100, 360_000),
    ],
)
def test_few_samples_get_enough_steps_and_many_keep_their_epochs(
    name: str, few: int, steps: int, published: int
) -> None:
    workload = workloads.get(name)
    assert workload.epochs_for(few) * math.ceil(few / workload.batch_size) >= steps
    assert workload.epochs_for(published) == workload.epochs


def to_resume(monkeypatch: pytest.MonkeyPatch, name: str, saved: Description | None) -> Any:
    """Returns the description with which a checkpoint that has this one is resumed."""
    monkeypatch.setattr(saved_model.CheckpointStorage, "search", lambda *_, **__: (object(), None))
    monkeypatch.setattr(saved_model, "_find_description", lambda _: saved and saved.to_text())
    return saved_model.to_resume(workloads.get(name), "saved")


@pytest.mark.parametrize("name", ["images", "mnist", "ner", "shakespeare", "recommender", "text"])
@pytest.mark.parametrize("settings", [{}, {"epochs": 6}], ids=["without settings", "with the first settings"])
def test_a_run_from_before_the_fewest_steps_keeps_its_epochs(
    monkeypatch: pytest.MonkeyPatch, name: str, settings: dict[str, int]
) -> None:
    saved = Description(workload=name, model="", arguments={}, metadata={}, settings=settings)
    resumed = replace(workloads.get(name), **to_resume(monkeypatch, name, saved).settings)
    assert resumed.epochs_for(50) == resumed.epochs


def write_ratings(folder: Path, users: int, items: int, count: int) -> Path:
    ratings, _ = recommender.make_synthetic(users, items, count=count)
    rows = (f"{u},{i},{x:.2f}\n" for (u, i), x in zip(ratings.pairs.tolist(), ratings.stars.tolist(), strict=True))
    (folder / "own.csv").write_text("user,item,rating\n" + "".join(rows))
    return folder / "own.csv"


@pytest.mark.slow
@pytest.mark.parametrize(("size", "most"), [((100, 100, 3000), 0.7), ((300, 500, 5000), 1.05)], ids=["dense", "sparse"])
def test_a_small_table_of_ratings_is_learned_but_not_its_noise(
    tmp_path: Path, size: tuple[int, ...], most: float
) -> None:
    path = write_ratings(tmp_path, *size)
    outcome = train(SingleAgent(), recommender.WORKLOAD, "factors", data=path, tests=False)
    assert outcome.rmse < most * recommender.load(path).baseline().value


def test_a_run_on_a_small_table_is_resumed_with_its_own_penalty(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = write_ratings(tmp_path, 30, 50, 200)
    new = recommender.load(path)
    earlier = {name: value for name, value in new.metadata.items() if name != "penalty"}
    assert new.model_arguments["penalty"] > models.PENALTY
    assert recommender.load(path, Choices(trained=new.metadata)).model_arguments == new.model_arguments
    assert recommender.load(path, Choices(trained=earlier)).model_arguments["penalty"] == models.PENALTY
    undescribed = to_resume(monkeypatch, "recommender", None).metadata
    assert recommender.load(path, Choices(trained=undescribed)).model_arguments["penalty"] == models.PENALTY


@pytest.mark.proof
def test_a_small_folder_of_images_is_learned(tmp_path: Path) -> None:
    from PIL import Image, ImageDraw

    draw = random.Random(0)
    for shape in ("ellipse", "rectangle"):
        for number in range(80):
            colors = [tuple(draw.randrange(low, low + 100) for _ in "rgb") for low in draw.sample([0, 156], 2)]
            image, left, top = Image.new("RGB", (40, 40), colors[0]), draw.randrange(20), draw.randrange(20)
            getattr(ImageDraw.Draw(image), shape)((left, top, left + 19, top + 19), colors[1])
            (folder := tmp_path / ("train" if number < 50 else "test") / shape).mkdir(parents=True, exist_ok=True)
            image.save(folder / f"{number}.png")
    workload = workloads.get("images")
    assert train(SingleAgent(), workload, "cnn", data=tmp_path, tests=False).accuracy > 0.9
    assert train(SingleAgent(), workload, "cnn", data=tmp_path, tests=False, epochs=workload.epochs).accuracy < 0.8
