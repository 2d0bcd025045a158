"""Reads a folder with a subfolder for each class, and a ``.txt`` file for each text."""

from __future__ import annotations

import os
import shlex
import unicodedata
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Final

from stretto.core.logging import logger
from stretto.errors import DataError
from stretto.workloads.phases import tracked
from stretto.workloads.readers.choices import Choices, log_use
from stretto.workloads.readers.class_folders import find_parts, subfolders, without_outer_folders
from stretto.workloads.readers.files import counted, read_texts, shorten
from stretto.workloads.readers.parts import (
    TEST,
    TRAIN,
    certain_tables,
    entries,
    has_folders_of_tables,
    log_unused,
    may_have_tables,
)

_LAYOUT: Final = "a folder with a subfolder of .txt files for each class, such as reviews/good and reviews/bad"

_UNLABELED: Final = ("unsup", "unlabeled", "unlabelled")
"""Folders that are no class. The IMDB reviews have one."""
_OF_WINDOWS: Final = ("thumbs.db", "desktop.ini")


def find(path: Path, choices: Choices) -> tuple[Path, Path | None] | None:
    """Returns the folder with the classes for training, and that for testing; None if the data are tables.

    Raises:
        DataError: a folder cannot be read, or the one that the user has named for testing does not fit.
    """
    try:
        return _find(path, choices) if path.is_dir() else None
    except OSError as e:
        raise DataError(f"cannot read {e.filename}: {e.strerror}") from e


def _find(path: Path, choices: Choices) -> tuple[Path, Path | None] | None:
    top = without_outer_folders(path, _is_text)
    train, test = find_parts(top, _is_text)
    train = _named(path, TRAIN, choices) or train
    if not _has_classes(train):
        if subfolders(path) and not may_have_tables(path) and not choices.get(TRAIN):
            raise DataError(f"{train} has no table, and fewer than two folders of texts; give a table, or {_LAYOUT}")
        return None
    if not choices.get(TRAIN) and _prefers_tables(path, train):
        return None
    if train != top and not choices.get(TRAIN):
        used = {folder for part in (train, test or train) for folder in (part, *part.parents)}
        log_unused(top, [x.name for x in subfolders(top) if x not in used and x.name != choices.get(TEST)])
    test = _named(path, TEST, choices) or (test if train != top else None)
    if test is not None:
        _check_test(test, train)
    return train, test


def _prefers_tables(path: Path, train: Path) -> bool:
    """Returns whether ``path`` also has tables. If that is not what the user means, a message says what to pass."""
    if tables := certain_tables(path):
        advice = f"to train on those instead, pass --use {TRAIN}={shlex.quote(str(train.relative_to(path)))}"
        logger.warning("%s is read as a table, and not the folders of texts in %s; %s", tables[0], train, advice)
    return bool(tables) or (train == path and has_folders_of_tables(path))


def _named(path: Path, role: str, choices: Choices) -> Path | None:
    """Returns what the user has named: beside the other data, or by its path."""
    name = choices.get(role)
    if name is None:
        return None
    return path / name if (path / name).exists() else Path(name).expanduser()


def _has_classes(folder: Path) -> bool:
    """Returns whether two subfolders have several texts. Folders of other data often have a single README.txt."""
    found = subfolders(folder) if folder.is_dir() else []
    return sum(len(list(islice(filter(_is_text, _files(x)), 2))) == 2 for x in found) > 1


def _check_test(test: Path, train: Path) -> None:
    if not test.is_dir() or not subfolders(test):
        raise DataError(f"--use {TEST}={test}: the texts for training are in folders, so name {_LAYOUT}")
    if test.resolve().is_relative_to(train.resolve()):
        raise DataError(
            f"{test} cannot be both {TRAIN} and {TEST}; name a folder outside of {train} with --use test=NAME"
        )


def read_classes(folder: Path, purpose: str) -> tuple[list[str], list[str]]:
    """Returns the texts in the subfolders of a folder, and for each the name of its subfolder.

    Raises:
        DataError: a file cannot be read, or there are no texts.
    """
    classes = [x for x in subfolders(folder) if x.name.lower() not in _UNLABELED]
    paths = _only_texts([file for x in classes for file in _files(x)])
    texts = {path: text for path, text in zip(paths, _read(paths, folder), strict=True) if text}
    if not texts:
        raise DataError(f"{folder} has no texts for {purpose}; give {_LAYOUT}")
    labels = [_as_text(path.relative_to(folder).parts[0]) for path in texts]
    names = shorten(", ".join(dict.fromkeys(labels)), 80)
    log_use(folder, f"{counted(len(texts), 'text')} for {purpose}, of the classes {names}")
    log_unused(folder, [x.name for x in _entries(folder) if x not in classes and (x.is_dir() or _is_text(x))])
    if empty := [path for path in paths if path not in texts]:
        logger.warning("left out %s without text, such as %s", counted(len(empty), "file"), empty[0])
    return list(texts.values()), labels


def read_all(folder: Path) -> dict[str, str]:
    """Returns the texts in a folder and its subfolders, by their paths.

    Raises:
        DataError: a file cannot be read, or there is none.
    """
    paths = _only_texts(list(_files(folder)))
    if not paths:
        raise DataError(f"{folder} has no .txt files; name a table, or a folder with a file for each text")
    return {_as_text(str(path)): text for path, text in zip(paths, _read(paths, folder), strict=True)}


def _read(paths: Sequence[Path], folder: Path) -> list[str]:
    texts = read_texts(tracked(paths, "reading texts", len(paths)), str(folder))
    return [text.replace("\r\n", "\n").replace("\r", "\n").strip() for text in texts]


def _as_text(name: str) -> str:
    """Returns a file name as it is typed. macOS decomposes accents, and old archives have names that are not UTF-8."""
    return unicodedata.normalize("NFC", os.fsencode(name).decode("utf-8", "backslashreplace"))


def _only_texts(files: Sequence[Path]) -> list[Path]:
    if others := [file for file in files if not _is_text(file)]:
        logger.warning("left out %s without the ending .txt, such as %s", counted(len(others), "file"), others[0])
    return list(filter(_is_text, files))


def _is_text(path: Path) -> bool:
    return path.name.lower().removesuffix(".gz").endswith(".txt") and not path.name.startswith(".")


def _files(folder: Path) -> Iterator[Path]:
    """Yields the files in a folder and its subfolders, in the order of their names."""
    for entry in _entries(folder):
        if entry.is_dir() and not entry.is_symlink():
            yield from _files(entry)
        else:
            yield entry


def _entries(folder: Path) -> list[Path]:
    """Returns what is in a folder, without what systems and editors have put there."""
    return [x for x in entries(folder) if x.name != "__MACOSX" and x.name.lower() not in _OF_WINDOWS]
