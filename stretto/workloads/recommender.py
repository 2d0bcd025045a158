"""``recommender``: prediction of the ratings that users give to items. Training takes a few seconds.

By default the ratings are generated. Users and items have random biases and factors, and a rating is the value that
follows from them, plus noise. So the lowest possible RMSE on the test data, the *floor*, is known. With ``n`` ratings
and ``p`` parameters, the RMSE of least squares is higher by the factor ``sqrt(1 + p/n)``, here by 1.2 %.

With ``--data PATH`` the ratings come from a file of MovieLens, ``u.data``, ``ratings.csv`` or ``ratings.dat``, or
another table of ratings (:mod:`stretto.workloads.readers.ratings`); then the floor is not known.

Source: F. M. Harper, J. A. Konstan, "The MovieLens datasets: history and context", ACM TiiS 5 (4), 2015; the format is
described in the README of ``ml-100k``. The licence does not allow redistribution, so the data are not downloaded.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import Adagrad

from stretto.core.logging import logger
from stretto.errors import DataError
from stretto.workloads import baselines
from stretto.workloads.base import Data, Examples, Row, Workload
from stretto.workloads.models import PENALTY, MatrixFactorization
from stretto.workloads.predictions import beside_rows, outputs
from stretto.workloads.readers import ratings as reader
from stretto.workloads.readers.choices import CHOSEN, NONE, Choices
from stretto.workloads.readers.parts import TEST, TRAIN, find_tables, published_file, subfolder, table_to_predict
from stretto.workloads.readers.ratings import Ratings
from stretto.workloads.readers.table_formats import SUFFIXES
from stretto.workloads.result import Baseline

MOST_BYTES = 1 << 28
FILES = ("u.data", "ratings.csv", "ratings.dat")
USERS = 1000
ITEMS = 1000
RANK = 3
RATINGS = 400_000
NOISE = 0.5
"""Standard deviation of the noise in a rating."""

HELD_OUT = 0.1
TRAINING = 360_000
SPLIT_SEED = 2009

_MEAN, _BIAS, _FIT = 3.5, 0.4, 0.7
"""The mean rating, and the standard deviations of the biases and of the products of the factors."""
_PENALTY_OF_A_ROW: Final = 3.0
"""In a small table, the penalties of all ratings of an average user or item together. Of 1 to 6, this suited generated
tables with 4 to 36 such ratings best."""


def find(directory: Path | None) -> Path | None:
    """Returns the file or folder of the ratings, or None if ``directory`` is None and the ratings are generated.

    A file of MovieLens can be in ``directory``, or in its subfolder ``recommender`` or ``ml-100k``.
    """
    if directory is None:
        return None
    folders = directory / "recommender", directory / "ml-100k", directory
    return published_file(folders, FILES) or subfolder(directory, "recommender")


def load(directory: Path | None = None, choices: Choices = NONE) -> Data:
    """Returns the ratings of files, or generated ones.

    Raises:
        DataError: a file is missing, or has an invalid line.
    """
    path = find(directory)
    if path is None:
        generated, truth = make_synthetic()
        return split(generated, truth)
    parts = find_tables(path, choices, suffixes=(*SUFFIXES, ".dat", ".data"), most=MOST_BYTES)
    found = reader.read(parts.train, parts.test, choices)
    data = split(found)
    if not found.tested:
        logger.info("%s: a random tenth of the ratings (%d) is for testing", path, len(data.test[1]))
    return _with_penalty(data, choices)


def _with_penalty(data: Data, choices: Choices) -> Data:
    """Gives a small table a penalty by how few ratings its rows have. Else its many epochs would learn their noise."""
    count, rows = len(data.train[1]), data.model_arguments["users"] + data.model_arguments["items"]
    is_small = WORKLOAD.epochs_for(count) > WORKLOAD.epochs
    fitting = max(PENALTY, _PENALTY_OF_A_ROW * rows / (2 * count)) if is_small else PENALTY
    penalty = {"penalty": choices.trained.get("penalty", PENALTY) if choices.trained else fitting}
    return replace(data, model_arguments={**data.model_arguments, **penalty}, metadata={**data.metadata, **penalty})


def make_synthetic(
    users: int = USERS,
    items: int = ITEMS,
    rank: int = RANK,
    count: int = RATINGS,
    noise: float = NOISE,
    seed: int = 0,
) -> tuple[Ratings, Tensor]:
    """Generates ``count`` ratings of different pairs. Also returns the ratings without noise, float32 ``[count]``."""
    draw = torch.Generator().manual_seed(seed)
    biases = [_BIAS * torch.randn(n, generator=draw) for n in (users, items)]
    factors = [torch.randn(n, rank, generator=draw) for n in (users, items)]
    cells = torch.randperm(users * items, generator=draw)[:count]
    user, item = cells // items, cells % items
    fit = (factors[0][user] * factors[1][item]).sum(1) * _FIT / rank**0.5
    truth = _MEAN + biases[0][user] + biases[1][item] + fit
    stars = truth + noise * torch.randn(count, generator=draw)
    names = [str(i) for i in range(users)], [str(i) for i in range(items)]
    return Ratings(torch.stack((user, item), dim=1), stars, users, items, names), truth


def split(found: Ratings, truth: Tensor | None = None) -> Data:
    """Splits ratings into training and test data: as in the files, or else always the same random tenth for testing.

    Args:
        truth: the ratings without noise, for the floor.
    """
    order = torch.randperm(len(found.stars), generator=torch.Generator().manual_seed(SPLIT_SEED))
    test, train = order.tensor_split([int(HELD_OUT * len(order))])
    if found.tested:
        train, test = torch.arange(len(order)).tensor_split([-found.tested])
    if not len(test):
        raise DataError(
            f"{len(found.stars)} ratings are too few for training and testing; give {round(1 / HELD_OUT)} or more"
        )
    trained = found.stars[train]
    scale = [float(trained.min()), float(trained.max())]
    data = Data(
        (found.pairs[train], trained),
        (found.pairs[test], found.stars[test]),
        model_arguments={"users": found.users, "items": found.items, "mean": float(trained.mean()), "scale": scale},
        floor=None if truth is None else float((truth - found.stars)[test].square().mean().sqrt()),
        metadata={"users": list(found.names[0]), "items": list(found.names[1]), CHOSEN: dict(found.chosen)},
    )
    return replace(data, baseline=partial(_baseline, data))


def _baseline(data: Data) -> Baseline:
    (pairs, truth), sizes = data.test, data.model_arguments
    users, items = baselines.biases(*data.train, sizes["users"], sizes["items"])
    predicted = (users[pairs[:, 0]] + items[pairs[:, 1]]).clamp(*sizes["scale"])
    return Baseline(
        "the mean with a bias for each user and item", "RMSE", float((predicted - truth).square().mean().sqrt())
    )


def within_half_star(ratings: Tensor, targets: Tensor) -> Tensor:
    """Returns which ``ratings`` differ from their target by at most half a star."""
    return (ratings - targets).abs() <= 0.5


def predict(model: nn.Module, path: Path, metadata: Mapping[str, Any], choices: Choices = NONE) -> Iterator[Row]:
    """Yields each row of a table with the predicted rating of its user and its item.

    Users and items without ratings in the training data count as average, and a message says so.
    """
    table, *columns = reader.read_pairs(table_to_predict(path, choices, MOST_BYTES), replace(choices, trained=metadata))
    known = [{name: i for i, name in enumerate(metadata[what])} for what in ("users", "items")]

    def number(pair: list[str]) -> list[int]:
        """Returns the indices of a user and an item. Unknown ones get that after the last."""
        return [k.get(name, k.get(name.removesuffix(".0"), len(k))) for k, name in zip(known, pair, strict=True)]

    def rate(pairs: list[list[str]]) -> Iterator[Row]:
        return ({"prediction": round(x, 3)} for x in outputs(model, torch.tensor(list(map(number, pairs)))).tolist())

    pairs = map(number, filter(all, ([row[i] for i in columns] for row in table.rows)))
    if unknown := sum(user == len(known[0]) or item == len(known[1]) for user, item in pairs):
        logger.warning(
            "%s: the training data lack the user or the item of %d of %d rows", path, unknown, len(table.rows)
        )
    for embedding in (model.users, model.items):
        assert isinstance(embedding, nn.Embedding)
        embedding.weight = nn.Parameter(functional.pad(embedding.weight.detach(), (0, 0, 0, 1)))  # the average one
    return beside_rows(table, columns, ("prediction",), rate)


WORKLOAD: Final = Workload(
    name="recommender",
    about="400,000 generated ratings of 1,000 items by 1,000 users, or a file of MovieLens or of your own",
    find=find,
    load=load,
    models={"factors": partial(MatrixFactorization, users=USERS, items=ITEMS, rank=RANK)},
    default_model="factors",
    loss=functional.mse_loss,
    lr=0.3,
    batch_size=4096,
    epochs=6,
    fewest_steps=100,
    examples=Examples("new.csv", "own.csv", "a table with the columns user, item and rating, or a file of MovieLens"),
    predict=predict,
    optimizer_class=Adagrad,
    decays=True,
    is_correct=within_half_star,
    reports_rmse=True,
    can_generate=True,
    supports_sparse=True,
    former={"lr": 0.1, "batch_size": 512, "decays": False},
    roles=(reader.USER.name, reader.ITEM.name, reader.RATING.name, TRAIN, TEST),
)
