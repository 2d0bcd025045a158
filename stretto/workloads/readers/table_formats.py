"""Reads tables from CSV, JSON, workbooks (xlsx) and Parquet. The content of a file tells its format.

CSV can have any usual separator, spaces, and Excel's line ``sep=;``. A workbook or JSON file can hold several tables.
"""

from __future__ import annotations

import csv
import io
import json
import re
import warnings
import zipfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final

from stretto.core.logging import logger
from stretto.core.optional_packages import needs_packages
from stretto.errors import DataError
from stretto.workloads.phases import tracked
from stretto.workloads.readers.files import MOST_BYTES, PARQUET, ZIP, check_size, decode, read_bytes, shorten
from stretto.workloads.readers.spaced_columns import parse_spaced
from stretto.workloads.readers.table import SEPARATORS, Record, Table, make_table

SUFFIXES: Final = (".csv", ".tsv", ".jsonl", ".ndjson", ".json", ".txt", ".xlsx", ".parquet")
MOST_CELLS: Final = 50_000_000
"""Largest number of cells in a Parquet file, whose size says little: it stores a repeated value once."""

type Tables = dict[str, Callable[[], Table]]
"""Functions that return the tables of a file, by the name of their sheet or key. A table is checked only if used."""

_JSON: Final = (".json", ".jsonl", ".ndjson")
_MOVIELENS: Final = re.compile(r"\w+(::[\w.]+)+[\r\n]")
"""The first line of ``ratings.dat``."""
_NOT_COMPUTED: Final = re.compile(rb'fullCalcOnLoad="(1|true)"')
"""Libraries that write workbooks compute no formulas, and ask the spreadsheet program to do that."""


def read_tables(path: Path, most: int = MOST_BYTES, *, spaces: bool = True) -> Tables:
    """Returns the tables in a file of at most ``most`` bytes. ``spaces``: whether they can separate columns.

    Raises:
        DataError: the file cannot be read, or is too large.
        UsageError: the package for its format is not installed.
    """
    content, name = read_bytes(path, most), str(path)
    if content.startswith(ZIP):
        return _read_workbook(content, name, most)
    if content.startswith(PARQUET):
        return {"": partial(_read_parquet, content, name, most)}
    return parse_tables(decode(content, name), name, spaces=spaces)


def parse_tables(text: str, name: str, *, spaces: bool = True) -> Tables:
    """Returns the tables in CSV or JSON. ``name`` is that of the file.

    >>> parse_tables('text;label\\n"Hello; you";greeting\\n', "x.csv")[""]().rows
    [['Hello; you', 'greeting']]
    """
    if re.match(r'\s*(\{\s*"|\[\s*[\[{])', text) or (text.strip() and Path(name).suffix.lower() in _JSON):
        return _parse_json(text, name)
    return {"": partial(_parse_csv, text.replace("::", "\t") if _MOVIELENS.match(text) else text, name, spaces)}


def _parse_csv(text: str, name: str, spaces: bool) -> Table:
    if spaces and (table := parse_spaced(text, name)):
        return table
    separator, skipped = _detect_separator(text)
    return make_table(name, _csv_records(text, separator, skipped, name), separator)


def _detect_separator(text: str) -> tuple[str, int]:
    """Returns the separator that occurs in most of the first lines, and the number of lines to skip.

    If none occurs in at least half of them, there is only one column.
    """
    if text[:4].lower() == "sep=" and text[5:6] in ("\r", "\n"):
        return text[4], 1
    sample = [line for line in text[:100_000].splitlines()[:50] if line.strip()]
    found = {}
    for separator in SEPARATORS:
        widths = Counter(len(row) for row in csv.reader(sample, delimiter=separator))
        single = widths.pop(1, 0)
        if widths.total() >= max(1, single):
            found[separator] = widths.most_common(1)[0][1]
    return max(found, key=lambda separator: found[separator]) if found else ",", 0


def _csv_records(text: str, separator: str, skipped: int, name: str) -> list[Record]:
    lines = io.StringIO(text, newline="")
    for _ in range(skipped):
        lines.readline()
    limit = csv.field_size_limit(MOST_BYTES)
    reader, found, begin = csv.reader(lines, delimiter=separator, strict=True), [], 1 + skipped
    try:
        for record in tracked(reader, f"reading {name}", text.count("\n")):
            is_blank = len(record) == 1 and record[0].isspace()
            found.append((begin, [] if is_blank else [field.strip() for field in record]))
            begin = 1 + skipped + reader.line_num
    except csv.Error as e:
        if separator == "\t":
            return _split_at_tabs(text, skipped)
        raise DataError(
            f'{name}, line {begin}: a quotation mark is not closed, or text follows it ({e}); write "" for a quotation '
            "mark inside of quotation marks"
        ) from e
    finally:
        csv.field_size_limit(limit)
    if separator == "\t" and any("\t" in field and "\n" in field for _, fields in found for field in fields):
        return _split_at_tabs(text, skipped)  # a quotation mark has joined two rows
    return found


def _split_at_tabs(text: str, skipped: int) -> list[Record]:
    """Returns the rows of a table with tabs whose quotation marks have no meaning."""
    lines = enumerate(re.split(r"\r\n?|\n", text)[skipped:], 1 + skipped)
    return [(i, [field.strip() for field in line.split("\t")] if line.strip(" ") else []) for i, line in lines]


def _parse_json(text: str, name: str) -> Tables:
    """Reads a row in each line, a list of rows, an object of columns, or an object with a list of rows by each key."""
    documents = list(_json_documents(text, name))
    line, whole = documents[0]
    if len(documents) > 1:
        return {"": partial(_json_table, name, documents)}
    if isinstance(whole, list):
        return {"": partial(_json_table, name, [(line, x if isinstance(x, dict | list) else [x]) for x in whole])}
    if isinstance(whole, dict) and (tables := _tables_in_object(whole, name, line)):
        return tables
    return {"": partial(_json_table, name, documents)}


def _tables_in_object(whole: dict[str, Any], name: str, line: int) -> Tables:
    lists = {key: rows for key, rows in whole.items() if isinstance(rows, list) and rows and _are_rows(rows)}
    if "data" in lists and isinstance(whole.get("columns"), list):  # pandas, orient="split"
        return {"": partial(_json_table, name, [(line, row) for row in (whole["columns"], *lists["data"])])}
    if lists:
        return {key: partial(_json_table, f"{name} ({key})", [(line, x) for x in rows]) for key, rows in lists.items()}
    columns = [list(column.values()) if isinstance(column, dict) else column for column in whole.values()]
    if all(isinstance(column, list) for column in columns) and len(set(map(len, columns))) == 1:
        return {"": partial(make_table, name, [(line, list(row)) for row in (whole, *zip(*columns, strict=True))])}
    return {}


def _are_rows(values: list[Any]) -> bool:
    return all(isinstance(value, dict | list) for value in values)


def _json_documents(text: str, name: str) -> Iterator[tuple[int, Any]]:
    """Yields the values in a text, with the numbers of their first lines."""
    text = re.sub(r"\r\n?", "\n", text)
    decoder, following, line, counted, end = json.JSONDecoder(), re.compile(r"\S"), 1, 0, 0
    while found := following.search(text, end):
        line, counted = line + text.count("\n", counted, found.start()), found.start()
        try:
            value, end = decoder.raw_decode(text, found.start())
        except (ValueError, RecursionError) as e:
            raise DataError(f"{name}, line {line}: not valid JSON: {e}; write one object in each line") from e
        yield line, value


def _json_table(name: str, rows: Sequence[tuple[int, Any]]) -> Table:
    """Returns the table of objects, or of lists."""
    if all(isinstance(row, list) for _, row in rows):
        return make_table(name, rows)
    for line, row in rows:
        if not isinstance(row, dict):
            raise DataError(f"{name}, line {line}: expected an object such as {{...}}, found {shorten(str(row))}")
    header = list(dict.fromkeys(key for _, row in rows for key in row))
    return make_table(name, [(1, header), *((line, [row.get(key) for key in header]) for line, row in rows)])


def _read_workbook(content: bytes, name: str, most: int) -> Tables:
    """Returns the visible sheets. Formulas have the values that were saved with them."""
    try:
        archive = zipfile.ZipFile(io.BytesIO(content))
    except zipfile.BadZipFile as e:
        raise _damaged(name, "a workbook", e) from e
    entries = archive.infolist()
    if not any(entry.filename.startswith("xl/") for entry in entries):
        raise DataError(f"{name} is a zip archive, and no workbook of the format xlsx; unpack it, or save it as xlsx")
    check_size(sum(entry.file_size for entry in entries), name, most)
    with needs_packages(f"reading the workbook {name}", "openpyxl"):
        import openpyxl  # noqa: PLC0415  an optional package
    try:
        with warnings.catch_warnings(action="ignore"):  # of styles and other parts that do not matter here
            sheets = openpyxl.load_workbook(io.BytesIO(content), read_only=True, data_only=True).worksheets
            is_computed = not _NOT_COMPUTED.search(archive.read("xl/workbook.xml"))
            formulas = None if is_computed else openpyxl.load_workbook(io.BytesIO(content), read_only=True)
    except Exception as e:  # openpyxl passes on the errors of all its parsers
        raise _damaged(name, "a workbook", e) from e
    visible = [sheet for sheet in sheets if sheet.sheet_state == "visible"]
    if not visible:
        raise DataError(f"{name} has no visible sheet with cells; give a file with data")
    return {sheet.title: partial(_read_sheet, sheet, formulas, f"{name} ({sheet.title})") for sheet in visible}


def _read_sheet(sheet: Any, formulas: Any, name: str) -> Table:
    """``formulas`` is the same workbook with its formulas, if these may never have been computed."""
    sheet.reset_dimensions()  # some programs write a wrong size, and the rest of the sheet would be left out
    try:
        with warnings.catch_warnings(action="ignore"):
            rows = [list(map(_cell, row)) or [None] for row in sheet.iter_rows(values_only=True)]
            unknown = _without_values(formulas[sheet.title], rows) if formulas is not None else []
    except Exception as e:
        raise _damaged(name, "a workbook", e) from e
    for cell in unknown:
        rows[cell.row - 1][cell.column - 1] = None
    if unknown:
        logger.warning(
            f"{name}: {len(unknown):,} of its formulas, such as that in {unknown[0].coordinate}, were never computed, "
            "and count as empty cells; open the file in a spreadsheet program, recalculate it, and save it"
        )
    while rows and all(cell is None for cell in rows[-1]):  # (cells that only have a format)
        rows.pop()
    return make_table(name, list(enumerate(rows, 1)))


def _without_values(sheet: Any, values: list[list[Any]]) -> list[Any]:
    """Returns the cells with formulas that have no value, or the 0 that XlsxWriter saves in its place."""
    sheet.reset_dimensions()
    formulas = (cell for row in sheet.iter_rows() for cell in row if cell.data_type == "f")
    return [cell for cell in formulas if values[cell.row - 1][cell.column - 1] in (None, 0)]


def _cell(value: Any) -> Any:
    """Rounds a time to seconds: a workbook has it as a fraction of a day."""
    return (value + timedelta(seconds=0.5)).replace(microsecond=0) if isinstance(value, datetime) else value


def _read_parquet(content: bytes, name: str, most: int) -> Table:
    with needs_packages(f"reading the Parquet file {name}", "pyarrow"):
        import pyarrow as pa  # noqa: PLC0415  an optional package
        from pyarrow import parquet  # noqa: PLC0415
    try:
        file, size = parquet.ParquetFile(pa.BufferReader(content)), 0
        if file.metadata.num_rows * file.metadata.num_columns > MOST_CELLS:
            raise DataError(f"{name} has more than {MOST_CELLS:,} cells; give a part of it")
        rows = [file.schema_arrow.names]
        for batch in file.iter_batches(batch_size=4096):
            size += batch.nbytes
            check_size(size, name, most)
            rows += map(list, zip(*(column.to_pylist() for column in batch.columns), strict=True))
    except (pa.ArrowException, OSError, ValueError) as e:
        raise _damaged(name, "a Parquet file", e) from e
    return make_table(name, list(enumerate(rows, 1)))


def _damaged(name: str, kind: str, error: Exception) -> DataError:
    return DataError(f"{name} cannot be read as {kind}: {error}; save it again, or export it as CSV")
