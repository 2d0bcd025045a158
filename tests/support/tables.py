"""Tables for the tests of the readers."""

from pathlib import Path

from stretto.workloads.readers import ratings
from stretto.workloads.readers.choices import NONE, Choices
from stretto.workloads.readers.files import decode
from stretto.workloads.readers.parts import find_tables
from stretto.workloads.readers.table import Table
from stretto.workloads.readers.table_formats import parse_tables


def parse_table(content: str | bytes, name: str) -> Table:
    """Returns the first table in CSV or JSON, with its empty rows."""
    text = content if isinstance(content, str) else decode(content, name)
    return next(iter(parse_tables(text, name).values()))()


def read_table(path: Path) -> Table:
    """Returns the table for training in a file, without its empty rows."""
    return find_tables(path).train[0].with_data()


def parse_ratings(content: bytes, name: str, choices: Choices = NONE) -> ratings.Ratings:
    return ratings.read([parse_table(content, name)], choices=choices)
