"""What the commands print: text for people on the console, and one JSON object for programs (``--json``)."""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click
import msgspec
from rich.console import Console

from stretto.errors import StrettoError, UsageError

_WIDTH_WITHOUT_TERMINAL: Final = 120
"""Columns of tables where the output is no terminal."""
_HAS_WRITTEN: Final = "stretto.has_written_json"


def json_option(command: Callable[..., None]) -> Callable[..., None]:
    """Adds ``--json`` to a command. If the command fails before it has a result, its error takes the result's place."""

    @functools.wraps(command)
    def reporting(*arguments: Any, json: str | None, **options: Any) -> None:
        try:
            command(*arguments, json=json, **options)
        except StrettoError as error:
            if _HAS_WRITTEN not in click.get_current_context().meta:
                with contextlib.suppress(UsageError):
                    write_json(json, {"error": str(error), "exit_code": error.exit_code})
            raise

    text = "Write the result or the error to this file as JSON. Use - for standard output."
    return click.option("--json", metavar="PATH", help=text)(reporting)


def console(json: str | None) -> Console:
    """Returns a console on standard output, or on standard error if the JSON object goes to standard output.

    It prints text as it is. Rich's markup is off, because names may contain brackets and colons. Rich itself turns off
    colors if the output is no terminal, or if ``NO_COLOR`` is set.
    """
    found = Console(stderr=json == "-", highlight=False, soft_wrap=True, markup=False, emoji=False)
    if not found.is_terminal:
        found.width = max(found.width, _WIDTH_WITHOUT_TERMINAL)
    return found


def printer(console: Console) -> Callable[[str], None]:
    """Returns a function that prints the agents' output lines unchanged."""
    return console.print


def check_json(json: str | None) -> None:
    """Checks, before a command starts its work, that the JSON file can be written at the end.

    Raises:
        UsageError: the path is a directory, or its directory does not exist.
    """
    if json is None or json == "-":
        return
    path = Path(json)
    if path.is_dir() or not path.parent.is_dir():
        raise UsageError(
            f"--json {json}: {'that is a directory' if path.is_dir() else f'{path.parent} does not exist'}"
        )


def write_json(json: str | None, value: Any) -> None:
    """Writes ``value`` as one indented JSON object to the path ``json``; ``-`` is standard output, None writes nothing.

    Raises:
        UsageError: the file cannot be written.
    """
    if json is None:
        return
    if (context := click.get_current_context(silent=True)) is not None:
        context.meta[_HAS_WRITTEN] = True
    text = msgspec.json.format(msgspec.json.encode(value), indent=2) + b"\n"
    if json == "-":
        sys.stdout.write(text.decode())
        sys.stdout.flush()
    else:
        try:
            Path(json).write_bytes(text)
        except OSError as e:
            raise UsageError(f"--json {json}: {e.strerror}") from e


def megabytes(count: float) -> str:
    """Formats a number of bytes in megabytes (10**6 bytes)."""
    return f"{count / 1e6:,.1f} MB"


def amount(count: float) -> str:
    """Formats a number of bytes in kilobytes, or in megabytes if there are enough."""
    return megabytes(count) if count >= 1e6 else f"{count / 1e3:,.1f} kB"


def percent(part: float) -> str:
    return f"{100 * part:.1f} %"
