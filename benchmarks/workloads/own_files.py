"""Files of one's own for each workload, written from the published data in other formats."""

from __future__ import annotations

import csv
import json
from collections.abc import Callable, Mapping
from datetime import datetime
from pathlib import Path
from typing import Final

from stretto import workloads
from stretto.workloads import forecast, mnist, ner, recommender, text
from stretto.workloads.readers.parts import find_tables

IMAGES: Final = 6000
PHOTOS: Final = 1500
TEXTS: Final = 3000
CHARACTERS: Final = 200_000
GARMENTS: Final = ("top", "trousers", "pullover", "dress", "coat", "sandal", "shirt", "sneaker", "bag", "boot")


def write_idx(path: Path, data: Path | None) -> Path:
    """Writes the first images of fashion-mnist as IDX files that are not compressed, in the folder of torchvision."""
    folder = path / "FashionMNIST" / "raw"
    folder.mkdir(parents=True)
    source = workloads.get("fashion-mnist").find(data)
    assert source is not None
    for file in source.glob("*ubyte.gz"):
        values = mnist.read_idx(file)[:IMAGES]
        header = bytes([0, 0, mnist.UNSIGNED_BYTE, values.ndim])
        sizes = b"".join(size.to_bytes(4, "big") for size in values.shape)
        (folder / file.name.removesuffix(".gz")).write_bytes(header + sizes + values.tobytes())
    return path


def write_photos(path: Path, data: Path | None) -> Path:
    """Writes images of clothes as PNG, with a folder for each class."""
    from PIL import Image  # noqa: PLC0415  (--help works without it)

    images, labels = workloads.get("fashion-mnist").load(data).test
    for i, (image, label) in enumerate(zip(images[:PHOTOS], labels.tolist(), strict=False)):
        folder = path / GARMENTS[label]
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray((image[0] * 255).byte().numpy()).save(folder / f"{i}.png")
    return path


def write_texts(path: Path, data: Path | None) -> Path:
    """Writes the questions of some intents as JSON Lines with other names."""
    rows = find_tables(text.find(data)).train[0].rows[:TEXTS]
    lines = (json.dumps({"id": i, "question": question, "intent": name}) for i, (question, name) in enumerate(rows))
    path.with_suffix(".jsonl").write_text("\n".join(lines), encoding="utf-8")
    return path.with_suffix(".jsonl")


def write_sentences(path: Path, data: Path | None) -> Path:
    """Writes sentences whose persons are tagged, with tabs and the number of each word."""
    source = ner.find(ner.WIKIGOLD, data) / ner.WIKIGOLD.files[0].name
    rows = [line.split(" ") for line in source.read_text(encoding="utf-8").splitlines()]
    lines = (
        "\t".join((str(i), row[0], row[1] if "PER" in row[1] else "O")) if row[0] else "" for i, row in enumerate(rows)
    )
    path.with_suffix(".conll").write_text("\n".join(lines), encoding="utf-8")
    return path.with_suffix(".conll")


def write_text(path: Path, data: Path | None) -> Path:
    """Writes the questions of bank customers as a text."""
    questions = (row[0] for row in find_tables(text.find(data)).train[0].rows)
    path.with_suffix(".txt").write_text("\n".join(questions)[:CHARACTERS], encoding="utf-8")
    return path.with_suffix(".txt")


def write_ratings(path: Path, _: Path | None) -> Path:
    """Writes generated ratings in half stars, with the columns of MovieLens in another order."""
    found, _truth = recommender.make_synthetic(users=300, items=200, count=30_000, seed=1)
    with path.with_suffix(".csv").open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(("timestamp", "movieId", "userId", "rating"))
        for (user, item), stars in zip(found.pairs.tolist(), found.stars.tolist(), strict=True):
            writer.writerow((1_700_000_000, f"film {item}", f"viewer {user}", round(2 * stars) / 2))
    return path.with_suffix(".csv")


def write_series(path: Path, data: Path | None) -> Path:
    """Writes the temperatures of the second year as a German spreadsheet does."""
    table = find_tables(forecast.find(data)).train[0]
    day, hour, degrees = (table.header.index(name) for name in ("dteday", "hr", "temp"))
    with path.with_suffix(".csv").open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file, delimiter=";")
        writer.writerow(("Zeit", "Temperatur"))
        for row in table.rows:
            time = datetime.fromisoformat(row[day]).replace(hour=int(row[hour]))
            if time.year == 2012:
                writer.writerow((f"{time:%d.%m.%Y %H:%M}", f"{41 * float(row[degrees]):.1f}".replace(".", ",")))
    return path.with_suffix(".csv")


WRITERS: Final[Mapping[str, Callable[[Path, Path | None], Path]]] = {
    "fashion-mnist": write_idx,
    "images": write_photos,
    "text": write_texts,
    "ner": write_sentences,
    "shakespeare": write_text,
    "recommender": write_ratings,
    "forecast": write_series,
}
"""Functions that write the files of a workload to a path without ending, and return what ``--data`` takes."""
