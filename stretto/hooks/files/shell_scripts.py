"""Reads the shell scripts of a command, to guess which files they write. Whoever uses a guess checks the file."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from ..shared.saved_files import MAX_SETTINGS_BYTES
from .appended import open_unnoticed

_SUFFIXES: Final = (".sh", ".bash", ".slurm", ".sbatch")
_SHEBANG: Final = re.compile(rb"#!.*\b(ba|da|k|z)?sh\b")
_COMMENT: Final = re.compile(r"(?m)(^|\s)#.*")
_WORD: Final = r"""(?:"(?:\$\([^)]*\)|[^"])*"|'[^']*'|\$\([^)]*\)|[^\s;&|<>()"'])+"""
_STATEMENT: Final = re.compile(
    rf"(?:>>\s*|\btee\s+-[-\w]*a\w*\s+)(?P<log>{_WORD})"
    rf"|\bcd\s+(?P<folder>{_WORD})"
    rf"|(?<![^\s;])(?P<name>\w+)=(?P<value>{_WORD})"
)
_EXPANSION: Final = re.compile(r"\$\([^)]*\)|\$\{(\w+)(?::?[-=]([^}]*))?[^}]*\}|\$(\w+)")


def read_scripts(words: Sequence[str], folder: str = "") -> dict[str, str]:
    """Return the texts of the shell scripts that a command runs in a folder, and of those that they run, by name."""
    found: dict[str, str] = {}
    for name in (names := list(_split(words))):
        if name not in found and (text := _read_script(os.path.join(folder, name))):
            found[name] = text
            names += _split([text])
    return found


def _split(texts: Sequence[str]) -> Iterator[str]:
    return (word for text in texts for word in (text, *re.findall(r"""[^\s;&|<>()"']+""", text)))


def _read_script(path: str) -> str:
    """Return an empty text for any other file."""
    suffix = os.path.splitext(path)[1]
    if suffix not in ("", *_SUFFIXES) or not os.path.isfile(path):
        return ""
    with suppress(OSError), open_unnoticed(Path(path)) as file:
        if suffix or _SHEBANG.match(file.readline(200)):
            return _COMMENT.sub("", os.fsdecode(file.read(MAX_SETTINGS_BYTES)))
    return ""


def find_appended(command: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Return the patterns of the files to which the shells of a command append. A wildcard is an unknown value.

    >>> find_appended(["sh", "-c", 'OUT=/runs/$JOB; echo done >> "$OUT/fold-$fold.txt"'], {"JOB": "7"})
    ['/runs/7/fold-*.txt']
    """
    scripts = read_scripts(command)
    arguments = next((command[at:] for at, word in enumerate(command) if word in scripts), ())
    variables = {**environ, **{str(number): word for number, word in enumerate(arguments)}}
    folders = {"", *map(os.path.dirname, scripts)}
    logs = set()
    for found in _STATEMENT.finditer("\n".join([*command, *scripts.values()])):
        if found["name"]:
            variables[found["name"]] = _expand(found["value"], variables)
        elif found["folder"]:
            folders.add(_expand(found["folder"], variables))
        elif os.path.basename(log := _expand(found["log"], variables)).strip("*"):
            logs |= {log, log.removeprefix("*/")}
    paths = {os.path.abspath(os.path.join(folder, log)) for folder in folders for log in logs}
    return sorted(re.sub(r"[?[]", r"[\g<0>]", path) for path in paths)


def _expand(word: str, variables: Mapping[str, str]) -> str:
    def find_value(found: re.Match[str]) -> str:
        return variables.get(found[1] or found[3] or "", "*" if found[2] is None else found[2])

    return os.path.expanduser(re.sub("[\"']", "", _EXPANSION.sub(find_value, word)))
