"""Hourly series are read in all usual formats, and forecasts know nothing of the time that they are tested on."""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import numpy as np
import pytest
import torch
from support.jobs import SingleAgent
from support.tables import parse_table

from stretto import workloads
from stretto.errors import DataError
from stretto.workloads import forecast
from stretto.workloads.readers.choices import NONE, Choices
from stretto.workloads.readers.series import hourly
from stretto.workloads.train import train

BEGIN = datetime(2024, 1, 30, 5)
TIMES = [BEGIN + timedelta(hours=i) for i in range(60)]


def table(time: Callable[[datetime], object], head: str = "time,load", separator: str = ",") -> str:
    rows = (f"{time(t)}{separator}{i / 2}" for i, t in enumerate(TIMES))
    return "\n".join((head.replace(",", separator), *rows)) + "\n"


def decimal_commas(text: str) -> str:
    return text.replace(".0\n", ",0\n").replace(".5\n", ",5\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        table(str),
        table(lambda t: f"{t.isoformat()}Z"),
        table(lambda t: (t + timedelta(hours=2)).isoformat() + "+02:00"),
        table(lambda t: int(t.replace(tzinfo=UTC).timestamp())),
        table(lambda t: int(t.replace(tzinfo=UTC).timestamp() * 1000)),
        table(lambda t: f"{t:%d.%m.%Y %H:%M}"),
        table(lambda t: f"{t:%d/%m/%Y %H:%M}"),
        table(lambda t: f"{t:%m/%d/%Y %I:%M %p}"),
        table(lambda t: f"{t:%m/%d/%y %H:%M}"),
        table(lambda t: f"{t:%Y%m%d%H}"),
        table(lambda t: f"{t:%Y-%m-%d},{t.hour}", "dteday,hr,load"),
        table(lambda t: f"{t:%Y-%m-%d},{t.hour}.0", "dteday,hr,load"),
        table(lambda t: f"{t:%d %b %Y %H:%M}"),
        table(lambda t: f"{t:%Y.%m.%d %H:%M}"),
        table(lambda t: f"{t + timedelta(hours=1):%a %b %d %Y %H:%M:%S} GMT+0100"),
        table(lambda t: f"{t} UTC"),
        table(lambda t: f"{t:%d.%m.%y %H}"),
        table(lambda t: f"120530,12.5,May,{t}", "a,b,c,d,load"),
        decimal_commas(table(lambda t: f"{t:%d/%m/%Y};{t:%H.%M.%S}", "Date,Time,load", ";")),
        table(lambda t: f"7,{t}", "id,time,load"),
        decimal_commas(table(lambda t: f"{t:%d.%m.%Y};{t:%H:%M}", "Datum,Uhrzeit,load", ";")),
        table(str).replace("\n", ",\n"),
        table(lambda t: f"{t.year},{t.month},{t.day},{t.hour}", "year,month,day,hour,load"),
        table(lambda t: f"{t - timedelta(hours=1):%Y-%m-%d},{t.hour or 24}", "date,hour,load"),
        table(lambda t: f"{t - timedelta(hours=1):%d.%m.%Y} {t.hour or 24}:00"),
        table(lambda t: f"{t:%Y-%m-%d} 00:00:00,{t:%H:%M:%S}", "date,time,load"),
        table(lambda t: f"{(t - datetime(1899, 12, 30)) / timedelta(days=1):.7f}"),
        table(str) + table(str).partition("\n")[2],
    ],
)  # fmt: skip
def test_the_series_is_the_same_in_every_format_of_time(text: str) -> None:
    series = hourly(parse_table(text, "x.csv"))
    assert (series.name, series.begin) == ("load", BEGIN.replace(tzinfo=series.begin.tzinfo and UTC))
    assert series.values.tolist() == [i / 2 for i in range(60)]


def test_the_first_row_is_read_if_it_names_no_columns() -> None:
    series = hourly(parse_table(table(str).partition("\n")[2], "x.csv"))
    assert (series.name, series.begin, series.values.tolist()) == ("column 2", BEGIN, [i / 2 for i in range(60)])


@pytest.mark.parametrize(
    ("form", "separator"),
    [
        (lambda x: f"{x:.2f}".replace(".", ","), ";"),
        (lambda x: f"{x:,.2f}".translate(str.maketrans(",.", ".,")), ";"),
        (lambda x: f"{x:,.2f}".translate(str.maketrans(",.", "\u202f,")), ";"),
        (lambda x: f"{x:,.2f}".replace(",", "'"), ","),
        (lambda x: f'"{x:,.2f}"', ","),
        (lambda x: f"{x:.3f}", ","),
    ],
    ids=["decimal comma", "German", "French", "Swiss", "English", "three decimals"],
)
def test_numbers_are_the_same_however_a_spreadsheet_writes_them(form: Callable[[float], str], separator: str) -> None:
    rows = [f"{t}{separator}7{separator}{form(950 + i * 2.5)}" for i, t in enumerate(TIMES)]
    series = hourly(parse_table("\n".join([f"time{separator}temperature{separator}load", *rows]), "x.csv"))
    assert (series.name, series.values.tolist()) == ("load", [950 + i * 2.5 for i in range(60)])


def test_whole_numbers_with_points_are_thousands_or_an_error() -> None:
    rows = [f"{t};{990 + i:,}".replace(",", ".") for i, t in enumerate(TIMES)]
    assert hourly(parse_table("\n".join(["time;load", *rows]), "x.csv")).values.tolist() == list(range(990, 1050))
    rows = [f"{t};{value}" for t, value in zip(TIMES, ["998", "1.001", "1.002"] * 20, strict=True)]
    with pytest.raises(DataError, match=r"x.csv, line 3: 1.001 in column 'load' can mean two numbers"):
        hourly(parse_table("\n".join(["time;load", *rows]), "x.csv"))


def test_the_decimal_mark_follows_from_semicolons_from_the_training_or_from_the_user() -> None:
    def first(separator: str, choices: Choices = NONE) -> float:
        text = f"time{separator}kWh\n" + "".join(f'{t}{separator}"12,345"\n' for t in TIMES)
        return hourly(parse_table(text, "x.csv"), choices).values[0]

    assert first(";") == first(",", Choices({"decimal": "comma"})) == 12.345
    assert first(";", NONE.after({"decimal": "point"})) == 12345


def test_the_columns_are_logged_and_can_be_named(capsys: pytest.CaptureFixture[str]) -> None:
    found = parse_table("a,b,load,weekend\n" + "".join(f"{t.date()},{t.hour},7,0\n" for t in TIMES), "x.csv")
    assert hourly(found, Choices({"time": "a+b"})).name == "weekend"
    assert "(time='a+b', value='weekend'); --use can name another column, such as 'load'" in capsys.readouterr().err
    assert hourly(found, Choices({"time": "1+2", "value": "load"})).values.tolist() == [7] * 60


def test_rows_can_be_in_any_order_and_hours_can_be_missing() -> None:
    header, *rows = table(str).splitlines()
    rows[7] = rows[7].rpartition(",")[0] + ",NA"
    rows.append(rows[9].rpartition(",")[0] + ",5.5")  # the second 2 o'clock when daylight saving time ends
    series = hourly(parse_table("\n".join([header, *reversed(rows[:3] + rows[4:])]), "x.csv"))
    assert np.flatnonzero(np.isnan(series.values)).tolist() == [3, 7]
    assert series.values[[8, 9]].tolist() == [4.0, 5.0]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (table(lambda t: f"{t.date()},{t.hour or ''}", "date,hour,load"), r"x.csv, line 21: expected a time"),
        (table(lambda t: "x"), r"x.csv, line 2: no column has a time such as"),
        (table(str).replace("2024-01-31 05:00:00", "yesterday"), r"x.csv, line 26: expected a time in .*'yesterday'"),
        (table(str).replace(",12.0", ",12a"), r"x.csv, line 26: expected a number in column 'load', found '12a'"),
        (table(lambda t: BEGIN + (t - BEGIN) * 24), r"x.csv: most rows are 24 hours apart"),
        (table(str) + table(str).partition("\n")[2].replace(".", "1."), r"line 63: .* occurs again with another value"),
        (table(str).replace("07:00:00", "07:00:00Z"), r"x.csv, line 4: only some times have an offset"),
        (table(str).replace(".0\n", "a\n").replace(".5\n", "b\n"), r"x.csv: no column beside the time has numbers"),
        ("time,load\n" + "".join(f'{t},"1,234"\n' for t in TIMES), r"x.csv, line 2: 1,234 .* can mean two numbers"),
    ],
)  # fmt: skip
def test_a_wrong_row_is_named_with_its_cause(text: str, message: str) -> None:
    with pytest.raises(DataError, match=message):
        hourly(parse_table(text, "x.csv"))


def written(folder: Path, value: Callable[[int], float], hours: int = 1200) -> Path:
    begin = datetime(2024, 3, 1)
    rows = (f"{begin + timedelta(hours=i)},{value(i)}" for i in range(hours))
    (folder / "own.csv").write_text("\n".join(("time,load", *rows)))
    return folder / "own.csv"


def daily(hour: int) -> float:
    """A daily pattern whose level changes from week to week, which the naive forecast does not notice."""
    return 5 * math.sin(hour / 24 * 2 * math.pi) + 9 * math.sin(hour / 400)


def test_training_data_do_not_depend_on_the_time_of_the_test(tmp_path: Path) -> None:
    one = forecast.load(written(tmp_path, daily))
    other = forecast.load(written(tmp_path, lambda i: daily(i) if i < 1080 else 1e6))
    assert one.metadata == other.metadata and torch.equal(one.weights["ridge.weight"], other.weights["ridge.weight"])
    assert all(torch.equal(a, b) for a, b in zip(one.train, other.train, strict=True))
    assert one.test[1].shape == (5, 24)
    assert not torch.equal(one.test[1], other.test[1])


def test_the_samples_are_in_the_order_of_time_and_begin_after_their_history(tmp_path: Path) -> None:
    data = forecast.load(written(tmp_path, float))
    x, y = data.train
    step = 1 / data.metadata["scale"]
    torch.testing.assert_close(y[:, 0] - x[:, forecast.HISTORY - 1], torch.full((len(x),), step), atol=1e-5, rtol=0)
    torch.testing.assert_close(y[1:, 0] - y[:-1, 0], torch.full((len(x) - 1,), step), atol=1e-5, rtol=0)


def test_an_untrained_model_gives_the_naive_forecast(tmp_path: Path) -> None:
    data = forecast.load(written(tmp_path, float))
    output = forecast.Forecaster(**data.model_arguments)(data.test[0])
    metrics = forecast.mean_errors(forecast.sum_errors(output, data.test[1]))
    assert metrics == {"mean absolute error": pytest.approx(168, 1e-3), "naive forecast": pytest.approx(168, 1e-3)}


def test_the_model_learns_more_than_the_naive_forecast(tmp_path: Path) -> None:
    outcome = train(SingleAgent(), workloads.get("forecast"), "mlp", data=written(tmp_path, daily), epochs=10)
    assert outcome.metrics["mean absolute error"] < 0.5 * outcome.metrics["naive forecast"]
    assert outcome.accuracy > 0.7


@pytest.mark.slow
def test_the_default_model_begins_as_the_ridge_regression_and_then_beats_it(tmp_path: Path) -> None:
    """Rare peaks mislead least squares, but not the absolute error."""
    noise = np.random.default_rng(0).exponential(size=1200) ** 2
    path = written(tmp_path, lambda i: 5 * math.sin(i / 24 * 2 * math.pi) + noise[i])
    data, model = forecast.load(path), forecast.RidgeForecaster(forecast.load(path).metadata["scale"])
    model.load_state_dict(data.weights, strict=False)
    baseline, errors = data.baseline(), forecast.mean_errors(forecast.sum_errors(model(data.test[0]), data.test[1]))
    assert baseline.method == "ridge regression" and errors["mean absolute error"] == pytest.approx(baseline.value)
    outcome = train(SingleAgent(), workloads.get("forecast"), "ridge-mlp", data=path)
    assert outcome.metrics["mean absolute error"] < 0.95 * baseline.value


def test_the_baseline_is_the_best_of_the_simple_methods(tmp_path: Path) -> None:
    baseline = forecast.load(written(tmp_path, lambda i: daily(i) if i < 1070 else 99.0)).baseline()
    assert (baseline.method, baseline.value) == ("the last value", 0.0)


def test_hours_without_values_at_the_end_are_not_tested(tmp_path: Path) -> None:
    whole = forecast.load(written(tmp_path, daily, 1000))
    path = written(tmp_path, lambda i: daily(i) if i < 1000 else math.nan)
    assert torch.equal(forecast.load(path).test[1], whole.test[1])
    first = next(forecast.predict(forecast.Forecaster(1.0), path, whole.metadata))
    assert first["time"] == str(datetime(2024, 3, 1) + timedelta(hours=1000))


def test_predicted_times_keep_their_offset(tmp_path: Path) -> None:
    path = written(tmp_path, lambda i: 500.0 if i % 24 == 12 else 100.0)
    without = forecast.load(path).metadata
    path.write_text(path.read_text().replace(":00,", ":00+09:00,"))
    rows = list(forecast.predict(forecast.Forecaster(1.0), path, forecast.load(path).metadata))
    assert max(rows, key=lambda row: row["prediction"])["time"] == "2024-04-20T12:00:00+09:00"
    with pytest.raises(DataError, match="the times have an offset from UTC, unlike those of the training"):
        list(forecast.predict(forecast.Forecaster(1.0), path, without))


def test_predictions_follow_the_end_of_the_file(tmp_path: Path) -> None:
    path = written(tmp_path, float)
    data = forecast.load(path)
    rows = list(forecast.predict(forecast.Forecaster(**data.model_arguments), path, data.metadata))
    assert len(rows) == 24 and rows[0]["time"] == "2024-04-20 00:00:00"
    assert rows[0]["prediction"] == pytest.approx(1200 - 168, abs=0.01)


def test_predictions_take_the_column_that_was_trained(tmp_path: Path) -> None:
    path = written(tmp_path, float)
    data = forecast.load(path)
    model = forecast.Forecaster(**data.model_arguments)
    wanted = list(forecast.predict(model, path, data.metadata))
    lines = path.read_text().splitlines()
    path.write_text("\n".join([f"{lines[0]},temperature", *(f"{line},{i % 9}" for i, line in enumerate(lines[1:]))]))
    assert list(forecast.predict(model, path, data.metadata)) == wanted
    path.write_text(path.read_text().replace("load", "pressure"))
    with pytest.raises(DataError, match=r"own.csv, line 1: no column is named 'load'"):
        list(forecast.predict(model, path, data.metadata))


def test_a_short_or_constant_series_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"own.csv: 100 hours are too few"):
        forecast.load(written(tmp_path, float, 100))
    with pytest.raises(DataError, match=r"all values of 'load' are 3"):
        forecast.load(written(tmp_path, lambda i: 3.0))


def test_the_page_shows_the_truth_beside_both_forecasts(tmp_path: Path) -> None:
    data = forecast.load(written(tmp_path, lambda i: math.nan if i == 1150 else daily(i)))
    page = forecast.page(forecast.Forecaster(**data.model_arguments), data)
    assert "Forecast of load" in page and "2024-04-15" in page
    assert page.count("<polyline") == 2 * 4  # two charts; the missing hour divides the truth
