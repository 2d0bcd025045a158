"""``recommender``: prediction of the ratings that users give to items. Training takes a few seconds.

By default the ratings are generated. Users and items have random biases and factors, and a rating is the value that
follows from them, plus noise. So the lowest possible RMSE on the test data, the *floor*, is known. With ``n`` ratings
and ``p`` parameters, the RMSE of least squares is higher by the factor ``sqrt(1 + p/n)``, here by 1.2 %.

With ``--data PATH`` the ratings come from a file of MovieLens, ``u.data``, ``ratings.csv`` or ``ratings.dat``, or
another table of ratings; then the floor is not known. If the first row names the columns, they can be in any order.
Otherwise they are user, item, rating and, if there is a fourth one, the time. Users and items are numbers or texts.

Source: F. M. Harper, J. A. Konstan, "The MovieLens datasets: history and context", ACM TiiS 5 (4), 2015; the format is
described in the README of ``ml-100k``. The licence does not allow redistribution, so the data are not downloaded.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import Adagrad

from stretto.core.logging import logger
from stretto.errors import DataError
from stretto.workloads.base import Data, Examples, Row, Workload
from stretto.workloads.files import MISSING, Table, decode, parse_table, read_bytes, shorten
from stretto.workloads.models import MatrixFactorization
from stretto.workloads.predictions import outputs

MOST_BYTES = 1 << 28
MOST_STARS = 1e6

_USER: Final = ("user", "uid", "reviewer", "customer", "member")
_ITEM: Final = (
    *("item", "movie", "iid", "isbn", "book", "product", "song", "track", "business", "asin", "film", "anime"),
)
_RATING: Final = ("rating", "stars", "score", "overall")
_MAX_DISTINCT: Final = 101
"""Ratings have at most this many different whole numbers: 0 to 100."""
_MAX_DISTINCT_FEW: Final = 11
"""Or 0 to 10, if another column has no more different values than this and so could be the ratings."""
_EARLIEST_TIME: Final = 10**8
"""Earliest time of a rating, in seconds since 1970: the year 1973."""
_WHOLE: Final = re.compile(r"[0-9]+(\.0)?")
_ROUNDED: Final = re.compile(r"\d([.,]\d+)?E\+\d+")
"""How spreadsheets write long whole numbers."""
_FEWEST_TEXTS: Final = 10
"""With fewer texts among numbers, or less than 1 %, they are errors, and not names of users or items."""


@dataclass(frozen=True, slots=True)
class Ratings:
    """A set of ratings.

    Attributes:
        pairs: users and items, int64 ``[n, 2]``. Those that occur are numbered from 0, in their order.
        stars: the ratings, float32 ``[n]``.
        users, items: how many there are.
        names: of the users and of the items, as in the file.
    """

    pairs: Tensor
    stars: Tensor
    users: int
    items: int
    names: tuple[Sequence[str], Sequence[str]] = field(default=((), ()), repr=False, compare=False)


def read(path: Path, most: int = MOST_BYTES) -> Ratings:
    """Reads the ratings in a file of at most ``most`` bytes.

    Raises:
        DataError: the file cannot be read, is too large, has no ratings, or has an invalid line.
    """
    return parse(read_bytes(path, most), str(path))


def parse(content: bytes, name: str) -> Ratings:
    """Returns the ratings in ``content``. ``name`` is used in errors, which are those of :func:`read`.

    >>> parse(b"7\\t40\\t5\\t881250949\\n3\\t40\\t2.5\\t881250950\\n", "u.data")
    Ratings(pairs=tensor([[1, 0],
            [0, 0]]), stars=tensor([5.0000, 2.5000]), users=2, items=1)
    """
    table = _parse_table(content, name)
    columns = [table.find(names) for names in (_USER, _ITEM, _RATING)]
    is_named = None not in columns and len(set(columns)) == 3
    if is_named:
        table = _without_missing(table, columns[2] or 0)
    else:  # a missing number can be a damaged line
        table, columns = _without_names(table), [0, 1, 2]
    user, item, rating = ([row[i] for row in table.rows] for i in columns if i is not None)
    stars = _parse_ratings(rating, table)
    users, items = _number(user, "user", table), _number(item, "item", table)
    if not is_named:
        _check_order(table, users, items, stars)
    pairs = torch.from_numpy(np.stack((users[1], items[1]), axis=1).astype(np.int64))
    return Ratings(
        pairs, torch.from_numpy(stars.astype(np.float32)), len(users[0]), len(items[0]), (users[0], items[0])
    )


def _parse_table(content: bytes, name: str, *, needs_rows: bool = True) -> Table:
    text = decode(content, name)
    if "::" in text.partition("\n")[0]:  # ratings.dat of MovieLens
        text = text.replace("::", "\t")
    return parse_table(text, name, needs_rows=needs_rows)


def _without_names(table: Table) -> Table:
    """Returns the table with its first row as data.

    Raises:
        DataError: that row has no rating.
    """
    where = f"{table.name}, line {table.first_line}"
    if len(table.header) < 3:
        raise DataError(f"{where}: expected user, item, rating and time, found {shorten(', '.join(table.header))!r}")
    if table.header[2][:1].isalpha() or len(table.header) > 4:
        raise DataError(
            f"{where}: expected a number for the rating, found {shorten(table.header[2])!r}; if this line names the "
            "columns, call them user, item and rating"
        )
    return Table(table.name, table.header, table.all_rows(), [table.first_line, *table.lines])


def _without_missing(table: Table, rating: int) -> Table:
    """Returns the table without the rows that lack a rating, and logs how many these are."""
    kept = [i for i, row in enumerate(table.rows) if row[rating].casefold() not in MISSING]
    if len(kept) == len(table.rows) or not kept:
        return table
    logger.warning("%s: %d rows without a rating are left out", table.name, len(table.rows) - len(kept))
    return replace(table, rows=[table.rows[i] for i in kept], lines=[table.lines[i] for i in kept])


def _number(values: Sequence[str], what: str, table: Table) -> tuple[list[str], NDArray[np.int64]]:
    """Returns the users or items that occur, in order, and the index of each value among them.

    They are whole numbers, or all are taken as texts.

    Raises:
        DataError: some are whole numbers and few are not, or a spreadsheet has rounded them.
    """
    others = {value for value in set(values) if not _WHOLE.fullmatch(value)}
    wrong = [i for i, value in enumerate(values) if value in others] if others else []
    rounded = next((i for i in wrong if _ROUNDED.fullmatch(values[i])), None)
    if rounded is not None:
        raise DataError(
            f"{table.where(rounded)}: the {what} {values[rounded]} may have lost digits in a spreadsheet; show that "
            "column as whole numbers there, and save the file again"
        )
    if wrong and (len(wrong) < _FEWEST_TEXTS or len(wrong) < 0.01 * len(values) or not all(values)):
        found = values[next((i for i in wrong if not values[i]), wrong[0])]
        raise DataError(
            f"{table.where(values.index(found))}: expected a whole number for the {what}, found {shorten(found)!r}; "
            "correct this row, or remove it"
        )
    known = sorted(set(values)) if wrong else sorted({value.removesuffix(".0") for value in values}, key=int)
    index = {name: i for i, name in enumerate(known)}
    numbers = (index[value if wrong else value.removesuffix(".0")] for value in values)
    return known, np.fromiter(numbers, np.int64, len(values))


def _parse_ratings(values: Sequence[str], table: Table) -> NDArray[np.float64]:
    """Returns the ratings, which may have a decimal comma."""
    stars = np.fromiter((_parse_number(value) for value in values), np.float64, len(values))
    wrong = ~(np.abs(stars) <= MOST_STARS)
    if wrong.any():
        first = int(wrong.argmax())
        raise DataError(
            f"{table.where(first)}: expected a number for the rating, found {shorten(values[first])!r}; correct this "
            "row, or remove it"
        )
    return stars


def _parse_number(text: str) -> float:
    try:
        return float(text.replace(",", "."))
    except ValueError:
        return float("nan")


def _check_order(
    table: Table,
    users: tuple[list[str], NDArray[np.int64]],
    items: tuple[list[str], NDArray[np.int64]],
    stars: NDArray[np.float64],
) -> None:
    """Checks whether the columns seem to have the usual order, if the file does not name them.

    Raises:
        DataError: they seem to have another order.
    """
    steps, wrong = len(np.unique(stars)), ""
    latest = max((_parse_number(row[3]) for row in table.rows), default=0.0) if len(table.rows[0]) > 3 else 0.0
    most = _MAX_DISTINCT if min(len(users[0]), len(items[0])) > _MAX_DISTINCT_FEW else _MAX_DISTINCT_FEW
    if steps > most and (stars == stars.round()).all():
        wrong = (
            f"the third column has {steps} different whole numbers up to {stars.max():.0f}, and cannot be the rating"
        )
    elif 0 < latest < _EARLIEST_TIME and all(_parse_number(user) > _EARLIEST_TIME for user in users[0]):
        wrong = "the first column looks like times, and the fourth does not"
    if wrong:
        raise DataError(
            f"{table.name}: {wrong}: the columns must be user, item, rating and time, or be named in the first line, "
            "such as time,user,item,rating"
        )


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


def find(directory: Path | None) -> Path | None:
    """Returns the file of ratings, or None if ``directory`` is None and the ratings are generated.

    The file is ``directory`` itself, or in it, or in its subfolder ``recommender`` or ``ml-100k``.

    Raises:
        DataError: there is no such file.
    """
    if directory is None or directory.is_file():
        return directory
    for folder in (directory / "recommender", directory / "ml-100k", directory):
        for name in FILES:
            if (folder / name).is_file():
                return folder / name
    raise DataError(
        f"recommender: {directory} has no {' or '.join(FILES)}; give a folder that has one, or the file itself, or "
        "nothing to generate ratings"
    )


def load(directory: Path | None = None) -> Data:
    """Returns the ratings of a file, or generated ones: nine tenths for training and one for testing, always the same.

    Raises:
        DataError: the file is missing, or has an invalid line.
    """
    path = find(directory)
    if path is None:
        generated, truth = make_synthetic()
        return split(generated, truth)
    return split(read(path))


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
    """Splits ratings randomly into training and test data. ``truth``: the ratings without noise, for the floor."""
    order = torch.randperm(len(found.stars), generator=torch.Generator().manual_seed(SPLIT_SEED))
    test, train = order.tensor_split([int(HELD_OUT * len(order))])
    if not len(test):
        raise DataError(
            f"{len(found.stars)} ratings are too few for training and testing; give {round(1 / HELD_OUT)} or more"
        )
    return Data(
        (found.pairs[train], found.stars[train]),
        (found.pairs[test], found.stars[test]),
        model_arguments={"users": found.users, "items": found.items, "mean": float(found.stars[train].mean())},
        floor=None if truth is None else float((truth - found.stars)[test].square().mean().sqrt()),
        metadata={"users": list(found.names[0]), "items": list(found.names[1])},
    )


def within_half_star(ratings: Tensor, targets: Tensor) -> Tensor:
    """Returns which ``ratings`` differ from their target by at most half a star."""
    return (ratings - targets).abs() <= 0.5


def predict(model: nn.Module, path: Path, metadata: Mapping[str, Any]) -> Iterator[Row]:
    """Yields the predicted rating of each pair of a user and an item in a table.

    Users and items without ratings in the training data count as average, and a message says so.
    """
    table = _parse_table(read_bytes(path), str(path), needs_rows=False)
    known = [{name: i for i, name in enumerate(metadata[what])} for what in ("users", "items")]
    if len(table.header) < 2:
        raise DataError(f"{path}, line {table.first_line}: expected a user and an item, found {table.header[0]!r}")
    has_names = table.find(_USER) is not None or table.find(_ITEM) is not None
    if has_names and table.header[0] not in known[0] and table.header[1] not in known[1]:
        named = list(zip(table.column("user", _USER), table.column("item", _ITEM), strict=True))
    else:  # the first row has data
        named = [(row[0], row[1]) for row in table.all_rows()]
    pairs = torch.tensor([[known[i].get(x.removesuffix(".0"), len(known[i])) for i, x in enumerate(p)] for p in named])
    unknown = int((pairs == torch.tensor([len(names) for names in known])).any(1).sum())
    if unknown:
        logger.warning("%s: the training data lack the user or the item of %d of %d rows", path, unknown, len(named))
    for embedding in (model.users, model.items):
        assert isinstance(embedding, nn.Embedding)
        embedding.weight = nn.Parameter(functional.pad(embedding.weight.detach(), (0, 0, 0, 1)))  # the average one
    for (who, what), rating in zip(named, outputs(model, pairs).tolist(), strict=True):
        yield {"user": who, "item": what, "prediction": round(rating, 3)}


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
    examples=Examples("new.csv", "own.csv", "a table with the columns user, item and rating, or a file of MovieLens"),
    predict=predict,
    optimizer_class=Adagrad,
    decays=True,
    is_correct=within_half_star,
    reports_rmse=True,
    can_generate=True,
    supports_sparse=True,
    former={"lr": 0.1, "batch_size": 512, "decays": False},
)
