"""The results of benchmarks as tables, for the terminal and for Markdown pages."""

from __future__ import annotations

import os
import platform
import textwrap
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec
import torch

from stretto.experiments.benchmarks.timing import Row, Spread

NOT_MEASURED = "-"
_LINE_LENGTH: Final = 120


class Section(msgspec.Struct, frozen=True, kw_only=True):
    """A table with the command that produced it. ``data`` has the values that it was made from.

    The command is empty if it is that of the whole page. Without ``headers`` the section only has the text ``about``,
    whose paragraphs are separated by empty lines.
    """

    title: str
    command: str = ""
    about: str = ""
    headers: tuple[str, ...] = ()
    cells: tuple[tuple[str, ...], ...] = ()
    data: Any = None


@dataclass(frozen=True, slots=True)
class Heading:
    """The heading of a page.

    Attributes:
        command: the command that writes the page.
        name: name of its file, without extension.
        about: how the values were measured.
        numbers: whether a JSON file of the same name has the same values.
    """

    title: str
    command: str
    name: str
    about: str
    numbers: bool = False


class Machine(msgspec.Struct, frozen=True, kw_only=True):
    """The machine of a measurement.

    Attributes:
        load: load average before it; above 0.3 other programs were active. None if it took place at several times.
    """

    processor: str
    cores: int
    kernel: str
    python: str
    torch: str
    load: float | None


class Measured(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the JSON file beside a page."""

    machine: Machine
    sections: list[Section]


def machine() -> Machine:
    """Returns a description of this machine."""
    return Machine(
        processor=_processor(),
        cores=len(os.sched_getaffinity(0)),
        kernel=platform.release(),
        python=platform.python_version(),
        torch=str(torch.__version__),
        load=round(os.getloadavg()[0], 2),
    )


def _processor() -> str:
    for line in Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def compared(title: str, command: str, about: str, rows: Sequence[Row], against: Sequence[str]) -> Section:
    """Returns a table with times, and ratios to other contenders."""
    headers = ("agents", "case", "who", "ms (quartiles)", *(f"/ {name}" for name in against))
    cells = tuple(
        (
            str(row.agents),
            row.case,
            row.contender,
            spread_text(row.ms),
            *(spread_text(row.ratios[name]) if name in row.ratios else NOT_MEASURED for name in against),
        )
        for row in rows
    )
    return Section(title=title, command=command, about=about, headers=headers, cells=cells, data=list(rows))


def spread_text(spread: Spread) -> str:
    """Formats a median with its quartiles.

    >>> spread_text(Spread(0.123456, 0.1, 123.456, 20))
    '0.123 (0.100 to 123)'
    """
    return f"{number(spread.median)} ({number(spread.low)} to {number(spread.high)})"


def number(x: float) -> str:
    """Formats a number with about three digits and without an exponent.

    >>> number(0.01234), number(1.2), number(1234.5)
    ('0.012', '1.20', '1,234')
    """
    magnitude = abs(x)
    return (
        f"{x:,.0f}"
        if magnitude >= 100
        else f"{x:.1f}"
        if magnitude >= 10
        else f"{x:.2f}"
        if magnitude >= 1
        else f"{x:.3f}"
    )


CORE: Final = Heading(
    "Benchmarks of the core",
    "stretto bench all",
    "core",
    "Each agent has one thread. The contenders take turns in the same processes. Each turn begins at a barrier, and "
    "the order rotates. A time lasts from the beginning of the last agent to the end of the last one. Numbers are "
    "medians with quartiles in brackets; a ratio is the median of the ratios of all rounds. All results of exchanges "
    "were checked.",
    numbers=True,
)


def markdown_table(headers: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    """Returns the lines of a Markdown table.

    >>> markdown_table(("a", "b"), [("1", "2")])
    ['| a | b |', '| --- | --- |', '| 1 | 2 |']
    """
    return ["| " + " | ".join(cells) + " |" for cells in (headers, ["---"] * len(headers), *rows)]


def page(sections: Sequence[Section], where: Machine | None, heading: Heading = CORE) -> str:
    """Returns a Markdown page with all tables. ``where``: the machine, or None if ``heading.about`` names it."""
    beside = f", which also writes `{heading.name}.json`" if heading.numbers else ""
    described = where and (
        f"{where.processor}, {where.cores} cores, Linux {where.kernel}, Python {where.python}, torch {where.torch}"
        + (f"; load average before the measurements: {where.load}." if where.load is not None else ".")
    )
    parts = [f"# {heading.title}", _wrapped(f"Written by `{heading.command}`{beside}.")]
    parts += [_wrapped(text) for text in (described, heading.about) if text]
    for section in sections:
        parts += [f"## {section.title}"] if section.title else []
        parts += [f"`{section.command}`"] if section.command else []
        parts += [_wrapped(section.about)] if section.about else []
        parts += ["\n".join(markdown_table(section.headers, section.cells))] if section.headers else []
    return "\n\n".join(parts) + "\n"


def write(folder: Path, heading: Heading, sections: Sequence[Section], where: Machine | None) -> None:
    """Writes a page, and the JSON file beside it if it has one."""
    (folder / f"{heading.name}.md").write_text(page(sections, where, heading), encoding="utf-8")
    if heading.numbers:
        numbers = {"machine": where, "sections": sections}
        text = msgspec.json.format(msgspec.json.encode(numbers), indent=2) + b"\n"
        (folder / f"{heading.name}.json").write_bytes(text)


def _wrapped(text: str) -> str:
    """Breaks long lines of text, but not those of lists, images and other blocks that begin with a mark."""
    return "\n".join(line if line.startswith(("*", "-", "!", "|")) else _fill(line) for line in text.splitlines())


def _fill(line: str) -> str:
    return textwrap.fill(line, _LINE_LENGTH, break_long_words=False, break_on_hyphens=False)
