"""Finds the files that make up a script, so that hosts can compare them."""

from __future__ import annotations

import ast
import importlib.util
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Final

from stretto.hooks.shared.saved_files import MAX_SETTINGS_BYTES, checksum_of_source
from stretto.launch.hosts.run import Job

_SETTINGS: Final = (".sh", ".yaml", ".yml", ".toml", ".json")


def checksums(job: Job) -> dict[str, str] | None:
    """Return checksums of a script and of the modules that it imports from its own folder, by path.

    Returns None if there is no such script, and nothing for a module that is installed.
    """
    script = Path(job.script)
    if job.is_module:
        root, pending = Path(), list(_files_of(Path(), f"{job.script}.__main__"))
        if not pending:
            return {} if importlib.util.find_spec(job.script.partition(".")[0]) else None
    elif script.is_file():
        root, pending = script.parent, [script]
    else:
        return None
    found: dict[str, str] = {}
    while pending:
        path = pending.pop()
        if (name := os.path.normpath(path)) not in found:
            source = path.read_bytes()
            found[name] = checksum_of_source(source)
            pending += _imported_files(Path(name), source, root)
    return found


def checksums_of_command(command: Sequence[str]) -> dict[str, str]:
    """Return checksums of the scripts, modules and configuration files that a command names. Hosts may differ here."""
    found: dict[str, str] = {}
    for before, word in pairwise(("", *command)):
        path = Path(word.rpartition("=")[2])
        with suppress(OSError):  # (a word may be too long for a name)
            if before == "-m" and any(_files_of(Path(), word)):
                found |= checksums(Job(script=word, is_module=True)) or {}
            elif path.suffix == ".py":
                found |= checksums(Job(script=str(path))) or {}
            elif path.suffix in _SETTINGS and path.is_file() and path.stat().st_size <= MAX_SETTINGS_BYTES:
                found[str(path)] = checksum_of_source(path.read_bytes())
    return found


def changed_files(files: Mapping[str, str]) -> list[str]:
    """Return the files here that have other checksums than these."""
    present = (name for name in files if Path(name).is_file())
    return sorted(name for name in present if checksum_of_source(Path(name).read_bytes()) != files[name])


def _imported_files(path: Path, source: bytes, root: Path) -> Iterator[Path]:
    try:
        tree = ast.parse(source)
    except SyntaxError, ValueError:  # Python reports it when the script runs
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield from _files_of(root, alias.name)
        elif isinstance(node, ast.ImportFrom):
            base = path.parent.joinpath(*[".."] * (node.level - 1)) if node.level else root
            for alias in node.names:
                yield from _files_of(base, f"{node.module or ''}.{alias.name}")


def _files_of(folder: Path, module: str) -> Iterator[Path]:
    """Yield the files of a module and of the packages around it, as far as they are in ``folder``."""
    for part in filter(None, module.split(".")):
        yield from filter(Path.is_file, (folder / f"{part}.py", folder / part / "__init__.py"))
        folder /= part
