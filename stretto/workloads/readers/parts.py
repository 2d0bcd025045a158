"""Finds the data for training and for testing: files or subfolders of a folder, or tables in one file."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from stretto.core.logging import logger
from stretto.errors import DataError
from stretto.workloads.readers.choices import NONE, Choices, simplify
from stretto.workloads.readers.files import MOST_BYTES
from stretto.workloads.readers.numbered_parts import are_parts, check_distinct, group_parts, join_parts
from stretto.workloads.readers.spaced_columns import SPACE
from stretto.workloads.readers.table import Table
from stretto.workloads.readers.table_formats import SUFFIXES, Tables, read_tables

TRAIN: Final = "train"
TEST: Final = "test"
DEV: Final = "dev"
_WORDS: Final = {
    TRAIN: ("train", "training"),
    TEST: ("testb", "test", "testing", "testset", "testdata"),
    DEV: ("testa", "valid", "validation", "dev", "devel", "development", "devset", "val", "eval", "evaluation"),
}
"""Words in the names of each part; earlier ones are preferred."""
_SHARD: Final = re.compile(r"\d+-of-\d+.*")
"""Ends the names of files that are one part together, as on Hugging Face."""


@dataclass(frozen=True, slots=True)
class Parts[T]:
    """The files or tables for training, for testing, and for choosing the best epoch."""

    train: list[T]
    test: list[T] = field(default_factory=list)
    dev: list[T] = field(default_factory=list)


def subfolder(path: Path, *names: str) -> Path:
    """Returns the first of these subfolders of ``path`` that exists, or ``path`` itself."""
    return next((path / name for name in names if (path / name).is_dir()), path)


def published_file(folders: Iterable[Path], names: Collection[str]) -> Path | None:
    """Returns the first file that is named like that of a published data set, and logs the tables beside it."""
    found = next((folder / name for folder in folders for name in names if (folder / name).is_file()), None)
    if found is not None:
        beside = {file.name for file in _files(found.parent, SUFFIXES)} | _named_like_parts(found.parent)
        log_unused(found.parent, sorted(beside - {found.name}))
    return found


def find_files(
    path: Path,
    suffixes: Collection[str],
    choices: Choices = NONE,
    roles: Collection[str] = (TRAIN, TEST),
    ignored: Collection[str] = (),
    group: Callable[[Mapping[str, list[Path]]], Mapping[str, list[Path]]] = dict,
) -> Parts[Path]:
    """Returns the files of each part, and logs which other ones in the folder are not used.

    Args:
        path: a file, or a folder with one file or with files or subfolders that are named like the parts.
        suffixes: endings of the names of such files, as ``.csv``.
        roles: the parts that are needed.
        ignored: patterns of names of other files with these endings, as ``glove*.txt``.
        group: puts further files that belong together under one name.

    Raises:
        DataError: there are no such files, or it is not clear which one to take.
    """
    if not path.exists():
        raise DataError(f"{path} does not exist; --data takes a file or a folder")
    folder = path if path.is_dir() else path.parent
    named = {role: _named_files(folder, role, name, suffixes) for role in roles if (name := choices.get(role))}
    if not path.is_dir():
        return _separate({TRAIN: [path]} | named)
    found = _candidates(path, suffixes, ignored)
    free = group({name: files for name, files in found.items() if files not in named.values()})
    parts = {role: free[name] for role, name in _assign(free, roles, named).items()} | named
    if TRAIN not in parts:
        expected = f"one file that ends with {' or '.join(suffixes)}, or files or folders named train and test"
        raise DataError(
            f"{path}: expected {expected}, found {', '.join(list(free)[:5]) or 'none'}; name the file itself, or the "
            "parts with --use train=NAME --use test=NAME"
        )
    used = {file.relative_to(path).parts[0] for files in parts.values() for file in files if file.is_relative_to(path)}
    notable = {x.name for files in found.values() for x in files if x.parent == path} | _named_like_parts(path)
    log_unused(path, sorted(notable - used))
    return _separate(parts)


def _separate(parts: Mapping[str, list[Path]]) -> Parts[Path]:
    """Returns the files by their roles.

    Raises:
        DataError: a file has two roles, so the result would be too good.
    """
    roles = dict[Path, str]()
    for role, files in parts.items():
        for file in files:
            if (other := roles.setdefault(file.resolve(), role)) != role:
                raise DataError(f"{file} cannot be both {other} and {role}; name another file with --use {role}=NAME")
    return Parts(**parts)


def find_tables(
    path: Path,
    choices: Choices = NONE,
    roles: Collection[str] = (TRAIN, TEST),
    suffixes: Collection[str] = SUFFIXES,
    most: int = MOST_BYTES,
) -> Parts[Table]:
    """Like :func:`find_files`, but reads the tables. One file can have all parts, as sheets or by keys of JSON."""
    alone = [path] if path.is_file() else _only_data(path, suffixes)
    if len(alone) == 1:
        return _tables_of_file(alone[0], read_tables(alone[0], most), choices, roles, most)
    files = find_files(path, suffixes, choices, roles, group=group_parts)
    train = [_one_table(file, TRAIN, most) for file in files.train]
    if has_parts := _are_parts_in(path, files.train):
        train = [join_parts(train)]

    def read(role: str, some: list[Path]) -> list[Table]:
        """Beside one file for training, numbered ones may be different tests. Then the first is taken."""
        tables = (_one_table(file, role, most, spaces=train[0].separator == SPACE) for file in some)
        if not _are_parts_in(path, some):
            return list(tables)
        first = next(tables)
        try:
            joined = join_parts([first, *tables])
        except DataError as e:
            if has_parts:
                raise
            logger.warning("only %s is used, since %s", first.name, e)
            return [first]
        if has_parts:
            check_distinct([*train, joined])
        return [joined]

    return Parts(train, read(TEST, files.test), read(DEV, files.dev))


def may_have_tables(folder: Path) -> bool:
    return bool(_candidates(folder, SUFFIXES, ()))


def certain_tables(folder: Path) -> list[Path]:
    """Returns the files in a folder that must be tables. A ``.txt`` file may be a README, unless it is for training."""
    return [x for x in _files(folder, SUFFIXES) if ".txt" not in x.name.lower() or _named_like(TRAIN, [x.name])]


def has_folders_of_tables(folder: Path) -> bool:
    """Returns whether the subfolders are parts, and not classes of which one happens to be named ``train``."""
    names = [name for name in _candidates(folder, SUFFIXES, ()) if (folder / name).is_dir()]
    has_tests = bool(_named_like(TEST, names) or _named_like(DEV, names))
    return any(has_tests or certain_tables(folder / name) for name in _named_like(TRAIN, names))


def _are_parts_in(folder: Path, files: Sequence[Path]) -> bool:
    return are_parts(files) and files[0].parent == folder


def _only_data(folder: Path, suffixes: Collection[str]) -> list[Path]:
    """Returns the data files in a folder, unless anything else in it is named like a part."""
    files = _files(folder, suffixes) if folder.is_dir() else []
    return files if files and _named_like_parts(folder) <= {file.name for file in files} else []


def table_to_predict(path: Path, choices: Choices = NONE, most: int = MOST_BYTES, *, spaces: bool = True) -> Table:
    """Returns the table in a file; of several, that which the user has named or which is for testing."""
    tables, name = read_tables(path, most, spaces=spaces), choices.named.get(TEST)
    if name is not None and name not in tables:
        raise DataError(f"--use {TEST}={name}: {path} has no such sheet or key; it has {', '.join(tables) or 'none'}")
    return tables[name]() if name is not None else _choose_table(path, tables, TEST)


def _tables_of_file(path: Path, tables: Tables, choices: Choices, roles: Collection[str], most: int) -> Parts[Table]:
    """Returns the parts in one file. The user can name its tables, or other files."""
    named = {role: name for role in roles if (name := choices.get(role))}
    named = {role: name for role, name in named.items() if (role, name) != (TRAIN, path.name)}
    free = [name for name in tables if name not in named.values()]
    others = [name for name in free if not _named_like(TEST, [name]) and not _named_like(DEV, [name])]
    first = next(iter(_named_like(TRAIN, others) or others or free), None)
    names = _assign(free, roles, named) | named
    if TRAIN not in names and first is not None:
        names = _assign([name for name in free if name != first], roles, {TRAIN, *named}) | named | {TRAIN: first}
    if TRAIN not in names or len(set(names.values())) < len(names):
        raise DataError(f"{path}: no table is left for training; name one with --use train=NAME")
    log_unused(path, [name for name in tables if name not in names.values()])
    files = {role: _named_files(path.parent, role, x, SUFFIXES) for role, x in names.items() if x not in tables}
    _separate({TRAIN: [path]} | files)

    def read(role: str, name: str) -> list[Table]:
        return [tables[name]()] if name in tables else [_one_table(file, role, most) for file in files[role]]

    return Parts(**{role: read(role, name) for role, name in names.items()})


def _one_table(path: Path, role: str, most: int, *, spaces: bool = True) -> Table:
    return _choose_table(path, read_tables(path, most, spaces=spaces), role)


def _choose_table(path: Path, tables: Tables, role: str) -> Table:
    name = next(iter(_named_like(role, tables) or tables))
    log_unused(path, [other for other in tables if other != name])
    return tables[name]()


def _assign(names: Collection[str], roles: Collection[str], settled: Collection[str]) -> dict[str, str]:
    """Returns the name for each role that is not ``settled``. Without data for testing, those for development are."""
    found = dict[str, str]()
    if TRAIN not in settled:
        fitting = list(names) if len(names) == 1 else _named_like(TRAIN, names)
        fitting = fitting or [name for name in names if TRAIN in name.lower()]
        if len(fitting) != 1:
            return {}
        found[TRAIN] = fitting[0]
    for role in (TEST, DEV):
        others = [name for name in names if name not in found.values()]
        twin = found.get(TRAIN, "").lower().replace(TRAIN, role)  # as mytest.csv beside mytrain.csv
        fitting = [name for name in others if name.lower() == twin] or _named_like(role, others)
        if fitting and role not in settled:
            found[role] = fitting[0]
    if DEV in found and TEST not in found and TEST not in settled:
        found[TEST] = found.pop(DEV)
    return {role: name for role, name in found.items() if role in roles}


def _named_like(role: str, names: Iterable[str]) -> list[str]:
    """Returns the names that are a word for this part or, if there are none, those that contain such a word."""
    words = {name: re.findall(r"[^\W\d]+", simplify(name)) for name in names}
    exact = [name for word in _WORDS[role] for name in words if name.partition(".")[0].lower() == word]
    return exact or list(dict.fromkeys(name for word in _WORDS[role] for name in words if word in words[name]))


def _candidates(folder: Path, suffixes: Collection[str], ignored: Collection[str]) -> Mapping[str, list[Path]]:
    """Returns the data files in a folder, and those of its subfolders that are named like a part, by name."""
    found = dict[str, list[Path]]()
    for file in _files(folder, suffixes):
        if not any(map(file.match, ignored)):
            found.setdefault(_SHARD.sub("", file.name), []).append(file)
    for name in sorted(_named_like_parts(folder)):
        if (folder / name).is_dir() and (files := _files(folder / name, suffixes)):
            found[name] = files
    return found


def _named_like_parts(folder: Path) -> set[str]:
    names = [entry.name for entry in entries(folder)]
    return {name for role in _WORDS for name in names if _named_like(role, [name])}


def _files(folder: Path, suffixes: Collection[str]) -> list[Path]:
    """Returns the files that end with one of the suffixes, or with the name of a part, as ``eng.testb``."""

    def is_data(name: str) -> bool:
        return name.endswith(tuple(suffixes)) or any(name.rpartition(".")[2] in words for words in _WORDS.values())

    return [x for x in entries(folder) if x.is_file() and is_data(x.name.lower().removesuffix(".gz"))]


def entries(folder: Path) -> list[Path]:
    """Returns what is in a folder, without hidden files and the lock files of Excel."""
    try:
        return [entry for entry in sorted(folder.iterdir()) if not entry.name.startswith((".", "~$"))]
    except OSError as e:
        raise DataError(f"cannot read {folder}: {e.strerror}") from e


def _named_files(folder: Path, role: str, name: str, suffixes: Collection[str]) -> list[Path]:
    """Returns the files that the user has named: beside the other data, or by their path."""
    path = folder / name if (folder / name).exists() else Path(name).expanduser()
    files = _files(path, suffixes) if path.is_dir() else [path] if path.exists() else []
    if not files:
        raise DataError(f"--use {role}={name}: there is no such file, sheet or folder with data, in {folder} or here")
    return files


def log_unused(path: Path, names: Sequence[str]) -> None:
    if names:
        logger.info("%s: not used: %s", path, ", ".join(names[:5]) + f" and {len(names) - 5} more" * (len(names) > 5))
