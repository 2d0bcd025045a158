"""``forecast``: the next 24 hours of an hourly time series, from the two weeks before.

By default the series is the number of bicycles that were rented in Washington in each hour of two years. ``--data
FILE`` takes a table with a column of times (:mod:`stretto.workloads.readers.series`). The last tenth of the time is
for testing. Training sees nothing of the last tenth.

The default model corrects a ridge regression, and the model ``mlp`` corrects the naive forecast: the value of the same
hour a week before. The accuracy is the share of hours for which the model comes closer than the naive forecast.

Source: H. Fanaee-T, J. Gama: Event labeling combining ensemble detectors and background knowledge, 2013; the data have
the licence CC BY 4.0 (https://archive.ics.uci.edu/dataset/275).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta, timezone
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import Adam, AdamW

from stretto.errors import DataError
from stretto.monitoring.forecast_page import forecast_page
from stretto.workloads import baselines
from stretto.workloads.base import IGNORED, Data, Examples, Row, Split, Workload
from stretto.workloads.download import Remote, Source, locate
from stretto.workloads.readers.choices import CHOSEN, NONE, Choices
from stretto.workloads.readers.numbered_parts import join_parts
from stretto.workloads.readers.parts import TRAIN, find_tables, published_file, subfolder, table_to_predict
from stretto.workloads.readers.series import ROLES, Series, hourly
from stretto.workloads.result import Baseline

BIKE_SHARING: Final = Source(
    "bike-sharing",
    (Remote("hour.csv", 1156736, "e03de4ee4ef4dc376ac6e04bf829673c6269e8eba5c60fa121640fa2f829504f"),),
    (
        "https://raw.githubusercontent.com/udacity/deep-learning-v2-pytorch/"
        "cb8954f3e0bb25d9e5906f51a798c3b054aacca0/project-bikesharing/Bike-Sharing-Dataset/",
    ),
)

DAY: Final = 24
WEEK: Final = 7 * DAY
HISTORY: Final = 2 * WEEK
TESTED_SHARE: Final = 0.1
_FEWEST_HOURS: Final = 2 * HISTORY
_CALENDAR: Final = DAY + 7


class Forecast(NamedTuple):
    """Forecasts of the model and naive ones, ``[batch, 24]``, in units of ``scale``."""

    model: Tensor
    naive: Tensor
    scale: Tensor


class Forecaster(nn.Module):
    """An MLP that corrects the naive forecast. Maps ``[batch, HISTORY + 24 + 7]`` to a :class:`Forecast`.

    The input are the values of the last two weeks, and the hour and the weekday of the first forecast, one-hot.

    Args:
        scale: standard deviation of the series.
    """

    scale: Tensor

    def __init__(self, scale: float, width: int = 256) -> None:
        super().__init__()
        self.register_buffer("scale", torch.tensor(scale))
        self.hidden = nn.Sequential(
            nn.Linear(HISTORY + _CALENDAR, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU()
        )
        self.correction = nn.Linear(width, DAY)
        nn.init.zeros_(self.correction.weight)
        nn.init.zeros_(self.correction.bias)

    def forward(self, x: Tensor) -> Forecast:
        past, calendar = x.split((HISTORY, _CALENDAR), dim=1)
        naive = past[:, -WEEK : DAY - WEEK]
        level = past[:, -WEEK:].mean(1, keepdim=True)
        hidden = self.hidden(torch.cat((past - level, calendar), dim=1))
        return Forecast(naive + self.correction(hidden), naive, self.scale)


class RidgeForecaster(nn.Module):
    """A small MLP that corrects a ridge regression, which is fitted before the training and stays as it is.

    Input and output are those of :class:`Forecaster`. The MLP sees only four days, relative to the level and the spread
    of the last week: from all hours it would learn the training data by heart.
    """

    scale: Tensor

    def __init__(self, scale: float, width: int = 128, dropout: float = 0.2) -> None:
        super().__init__()
        self.register_buffer("scale", torch.tensor(scale))
        self.ridge = nn.Linear(HISTORY + _CALENDAR, DAY).requires_grad_(False)
        self.hidden = nn.Sequential(
            *(nn.Linear(4 * DAY + _CALENDAR, width), nn.ReLU(), nn.Dropout(dropout)),
            *(nn.Linear(width, width), nn.ReLU(), nn.Dropout(dropout)),
        )
        self.correction = nn.Linear(width, DAY)
        nn.init.zeros_(self.correction.weight)
        nn.init.zeros_(self.correction.bias)

    def forward(self, x: Tensor) -> Forecast:
        past, calendar = x.split((HISTORY, _CALENDAR), dim=1)
        naive, linear = past[:, -WEEK : DAY - WEEK], self.ridge(x)
        level, spread = past[:, -WEEK:].mean(1, keepdim=True), past[:, -WEEK:].std(1, keepdim=True) + 0.1
        days = torch.cat((past[:, -DAY:], naive, past.unflatten(1, (-1, DAY)).median(1).values, linear), dim=1)
        hidden = self.hidden(torch.cat(((days - level) / spread, calendar), dim=1))
        return Forecast(linear + spread * self.correction(hidden), naive, self.scale)


def find(path: Path | None) -> Path:
    """Returns the file or the folder with the series; downloads the default data if ``path`` is None."""
    folder = locate(BIKE_SHARING) if path is None else subfolder(path, "forecast", BIKE_SHARING.name)
    return published_file([folder], [BIKE_SHARING.files[0].name]) or folder


def load(path: Path | None, choices: Choices = NONE) -> Data:
    """Returns the data of :func:`load_samples` for the default model, with the weights of its ridge regression."""
    data = load_samples(path, choices)
    weight, bias = _fit_ridge(data.train)
    return replace(data, weights={"ridge.weight": weight, "ridge.bias": bias})


def load_samples(path: Path | None, choices: Choices = NONE) -> Data:
    """Returns a sample for each hour of the training data, and for each day of the test data."""
    table = join_parts(find_tables(find(path), choices, (TRAIN,)).train)
    series = hourly(table, choices)
    if not choices.trained or CHOSEN in choices.trained:  # a run of an earlier version keeps its samples
        series = series.without_empty_end(table.name)
    hours = len(series.values)
    if hours < _FEWEST_HOURS:
        raise DataError(
            f"{table.name}: {hours} hours are too few for training and testing; give {_FEWEST_HOURS} or more"
        )
    tested = max(1, int(TESTED_SHARE * hours) // DAY) * DAY
    metadata = _describe(series, hours - tested, table.name) | {CHOSEN: dict(choices.after(series.chosen).saved)}
    data = Data(
        train=_samples(series, range(HISTORY, hours - tested - DAY + 1), metadata),
        test=_samples(series, range(hours - tested, hours, DAY), metadata),
        model_arguments={"scale": metadata["scale"]},
        metadata=metadata,
    )
    return replace(data, baseline=lambda: _strongest_baseline(data)[0])


def _describe(series: Series, trained: int, file: str) -> dict[str, Any]:
    """Returns the metadata of a series whose first hours are ``trained``."""
    values, offset = series.values[:trained], series.begin.utcoffset()
    if np.isnan(values).all():
        raise DataError(f"{file}: {series.name!r} has values only in the last tenth of the time, which is for testing")
    mean, scale = float(np.nanmean(values)), float(np.nanstd(values))
    if not scale:
        raise DataError(f"{file}: all values of {series.name!r} are {mean:g}; there is nothing to learn")
    return {
        "name": series.name,
        "mean": mean,
        "scale": scale,
        "tested from": str(_clock(series.time(trained))),
        "offset": None if offset is None else offset.total_seconds(),
    }


def _clock(time: datetime) -> datetime:
    """Returns the time that a model sees: UTC if it has an offset, so that each way to write it gives one forecast."""
    return time.astimezone(UTC).replace(tzinfo=None) if time.tzinfo else time


def _samples(series: Series, hours: range, metadata: Mapping[str, Any]) -> Split:
    """Returns the samples whose forecasts begin at ``hours``."""
    scaled = (series.values - metadata["mean"]) / metadata["scale"]
    truth = np.lib.stride_tricks.sliding_window_view(scaled, DAY)[hours.start : hours.stop : hours.step]
    inputs = _inputs(series, scaled, hours)
    return inputs, torch.from_numpy(np.nan_to_num(truth, nan=IGNORED).astype(np.float32))


def _inputs(series: Series, scaled: NDArray[np.float64], hours: range) -> Tensor:
    """Returns the inputs of the model. Missing values are replaced by those of the week before."""
    known = scaled.copy()
    for hour in np.flatnonzero(np.isnan(known)):
        known[hour] = known[hour - WEEK] if hour >= WEEK else 0.0
    past = np.lib.stride_tricks.sliding_window_view(known, HISTORY)
    past = past[hours.start - HISTORY : hours.stop - HISTORY : hours.step]
    begins = [_clock(series.time(hour)) for hour in hours]
    calendar = np.concatenate(
        (np.eye(DAY)[[time.hour for time in begins]], np.eye(7)[[time.weekday() for time in begins]]), axis=1
    )
    return torch.from_numpy(np.concatenate((past, calendar), axis=1).astype(np.float32))


def loss(forecast: Forecast, truth: Tensor) -> Tensor:
    """Returns the mean absolute error, in standard deviations of the series."""
    return ((forecast.model - truth).abs() * (truth != IGNORED)).mean()


def is_closer(forecast: Forecast, truth: Tensor) -> Tensor:
    """Returns for which hours the model comes closer than the naive forecast."""
    return (forecast.model - truth).abs() < (forecast.naive - truth).abs()


def sum_errors(forecast: Forecast, truth: Tensor) -> tuple[float, float, int]:
    """Returns the sums of the absolute errors of the model and of the naive forecast, and the number of hours."""
    known = truth != IGNORED
    model, naive = ((x.detach() - truth).abs()[known].double().sum() * forecast.scale for x in forecast[:2])
    return float(model), float(naive), int(known.sum())


def mean_errors(sums: Sequence[float]) -> dict[str, float]:
    model, naive, hours = sums
    return {"mean absolute error": model / max(1, hours), "naive forecast": naive / max(1, hours)}


def _fit_ridge(train: Split) -> tuple[Tensor, Tensor]:
    """Returns weight and bias of a ridge regression. Missing values are replaced by those of the week before."""
    x, y = train
    return baselines.ridge(x, y.where(y != IGNORED, x[:, HISTORY - WEEK : HISTORY - WEEK + DAY]))


def _strongest_baseline(data: Data) -> tuple[Baseline, Tensor]:
    """Returns the simple method with the least error on the test data, and its forecasts."""
    (x, truth), scale = data.test, data.metadata["scale"]
    forecasts = {
        "the same hour a week before": x[:, HISTORY - WEEK : HISTORY - WEEK + DAY],
        "the same hour a day before": x[:, HISTORY - DAY : HISTORY],
        "the last value": x[:, HISTORY - 1 : HISTORY].expand(-1, DAY),
        "ridge regression": functional.linear(x, *_fit_ridge(data.train)),
    }
    errors = {name: scale * float((y - truth).abs()[truth != IGNORED].mean()) for name, y in forecasts.items()}
    name = min(errors, key=errors.__getitem__)
    return Baseline(name, "mean absolute error", errors[name]), forecasts[name]


@torch.no_grad()
def predict(model: nn.Module, path: Path, metadata: Mapping[str, Any], choices: Choices = NONE) -> Iterator[Row]:
    """Yields forecasts of the 24 hours after the last value in a file. Their times have the offset of the last row."""
    table = table_to_predict(path, choices)
    series = hourly(table, replace(choices, trained=metadata)).without_empty_end(table.name)
    end, has_offset = len(series.values), series.begin.tzinfo is not None
    if end < HISTORY:
        raise DataError(f"{path}: {end} hours are too few for a forecast; give the last {HISTORY} or more")
    if "offset" in metadata and has_offset == (metadata["offset"] is None):
        raise DataError(
            f"{path}: the times have {'an' if has_offset else 'no'} offset from UTC, unlike those of the training, so "
            "the hour of the day is not clear; write the times as in the training data"
        )
    scaled = (series.values - metadata["mean"]) / metadata["scale"]
    forecast: Forecast = model.eval()(_inputs(series, scaled, range(end, end + 1)))
    for hour, value in enumerate(forecast.model[0].tolist(), end):
        time, forecasted = series.time(hour), value * metadata["scale"] + metadata["mean"]
        yield {"time": time.isoformat("T" if has_offset else " "), "prediction": float(f"{forecasted:.6g}")}


@torch.no_grad()
def page(model: nn.Module, data: Data) -> str:
    """Returns charts of the forecasts for the test data, those of the baseline, and what came true."""
    about, truth = data.metadata, data.test[1]
    forecast: Forecast = model.eval()(data.test[0])
    error = mean_errors(sum_errors(forecast, truth))["mean absolute error"]
    baseline, simple = _strongest_baseline(data)
    lines = {
        f"baseline: {baseline.method}": simple,
        "forecast a day ahead": forecast.model,
        "truth": truth.where(truth != IGNORED, float("nan")),
    }
    zone = timezone(timedelta(seconds=about["offset"] or 0))
    return forecast_page(
        f"Forecast of {about['name']}",
        f"mean absolute error: {error:,.4g}, {baseline.method}: {baseline.value:,.4g}",
        datetime.fromisoformat(about["tested from"]).replace(tzinfo=UTC).astimezone(zone),
        {name: (line.flatten().double() * about["scale"] + about["mean"]).tolist() for name, line in lines.items()},
    )


WORKLOAD: Final = Workload(
    name="forecast",
    about="17,379 hours of bicycle rentals; the model forecasts the next 24 hours",
    find=find,
    load=load,
    models={"ridge-mlp": RidgeForecaster, "mlp": Forecaster},
    default_model="ridge-mlp",
    loss=loss,
    optimizer_class=partial(AdamW, weight_decay=0.5),
    lr=1e-3,
    decays=True,
    batch_size=128,
    epochs=8,
    examples=Examples(
        "own.csv", "own.csv", "a table with a column of times, a row for each hour, and the series in the last column"
    ),
    predict=predict,
    is_correct=is_closer,
    sums=sum_errors,
    number_of_sums=3,
    metrics=mean_errors,
    page=page,
    variants={"mlp": {"load": load_samples, "optimizer_class": Adam, "lr": 3e-4, "decays": False, "shuffle": False}},
    roles=(*ROLES, TRAIN),
)
