"""Reads a folder with a subfolder for each class, and a ``.txt`` file for each text."""

from __future__ import annotations

import os
import shlex
import unicodedata
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Final

from stretto.core.logging import logger
from stretto.errors import DataError
from stretto.workloads.phases import tracked
from stretto.workloads.readers.choices import Choices, log_use
from stretto.workloads.readers.class_folders import subfolders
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
from stretto.workloads.readers.text_layout import Layout, Part, find_layout, layout_of_classes

_LAYOUT: Final = "a folder with a subfolder of .txt files for each class, such as reviews/good and reviews/bad"

_OF_WINDOWS: Final = ("thumbs.db", "desktop.ini")


def find(path: Path, choices: Choices) -> Layout | None:
    """Returns the classes for training and for testing; None if the data are tables.

    Raises:
        DataError: a folder cannot be read, or the one that the user has named for testing does not fit.
    """
    try:
        return _find(path, choices) if path.is_dir() else None
    except OSError as e:
        raise DataError(f"cannot read {e.filename}: {e.strerror}") from e


def _find(path: Path, choices: Choices) -> Layout | None:
    named = _named(path, TRAIN, choices)
    if named is not None and not named.is_dir():
        return None
    layout = find_layout(path, _is_text, _has_texts)
    if named is not None:
        layout = _with_training(named, layout)
    if not _has_classes(layout.train):
        if subfolders(path) and not may_have_tables(path) and named is None:
            folder = layout.train.folder
            problem = f"{folder} has no table, and fewer than two folders of texts{_other_endings(folder)}"
            raise DataError(f"{problem}; give a table, or {_LAYOUT}")
        return None
    if named is None and _prefers_tables(path, layout.train.folder):
        return None
    if (test := _named(path, TEST, choices)) is not None:
        _check_test(test, layout.train)
        layout = replace(layout, test=Part.of(test))
    _log_layout(path, layout)
    return layout


def _other_endings(folder: Path) -> str:
    """Returns the part of an error that names the files which are no texts because of their endings."""
    others = [file for x in subfolders(folder) for file in _files(x) if not _is_text(file)]
    endings = shorten(", ".join(sorted({file.suffix.lower() or "no ending" for file in others})))
    ignored = f", since only .txt files count, and not {counted(len(others), 'file')} with {endings}"
    return f"{ignored}; rename those if they are plain text" if others else ""


def check_is_no_single_class(path: Path, as_table: DataError) -> None:
    """Raises DataError if ``path``, which could not be read as a table, has only loose text files."""
    if path.is_dir() and not subfolders(path) and not certain_tables(path) and _has_texts(path):
        raise DataError(
            f"{path} has .txt files, but no subfolders for their classes; give {_LAYOUT}. "
            f"If the files are parts of a table instead: {as_table}"
        ) from as_table


def check_classes(part: Part, labels: Collection[str]) -> None:
    """Raises DataError if the files of all classes but one have no text."""
    if len(set(labels)) == 1:
        empty = shorten(", ".join(name for name in part.classes if _as_text(name) not in labels))
        raise DataError(
            f"{part.folder}: only the class {next(iter(labels))} has texts for training, so there is nothing to learn; "
            f"put .txt files that are not empty into {empty}"
        )


def _with_training(folder: Path, found: Layout) -> Layout:
    """Returns the classes in the folder that the user has named, with the test that was found outside of them."""
    layout = layout_of_classes(folder)
    is_beside = found.test is not None and found.test.folder != found.train.folder
    if layout.test is None and found.test and is_beside and not _overlaps(found.test.folder, layout.train):
        return replace(layout, test=found.test)
    return layout


def _log_layout(path: Path, layout: Layout) -> None:
    for doubt in layout.doubts:
        logger.warning("%s", doubt)
    used = {x.resolve() for part in (layout.train, layout.test) if part for x in part.paths}
    unused = _unused(path, used, {parent for x in used for parent in x.parents})
    log_unused(path, [str(x.relative_to(path)) for x in unused])


def _unused(folder: Path, used: Collection[Path], around: Collection[Path]) -> Iterator[Path]:
    """Yields the folders and texts that are not ``used``. ``around``: the folders that contain those which are."""
    for entry in _entries(folder):
        if entry.resolve() in around and not entry.is_symlink():
            yield from _unused(entry, used, around)
        elif entry.resolve() not in used and entry.resolve() not in around and (entry.is_dir() or _is_text(entry)):
            yield entry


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


def _has_classes(part: Part) -> bool:
    """Returns whether two subfolders have several texts. Folders of other data often have a single README.txt."""
    return sum(_has_texts(part.folder / name) for name in part.classes) > 1


def _has_texts(folder: Path) -> bool:
    return len(list(islice(filter(_is_text, _files(folder)), 2))) == 2


def _check_test(test: Path, train: Part) -> None:
    if not test.is_dir() or not subfolders(test):
        raise DataError(f"--use {TEST}={test}: the texts for training are in folders, so name {_LAYOUT}")
    if _overlaps(test, train):
        raise DataError(
            f"{test} cannot be both {TRAIN} and {TEST}; name a folder outside of {train.folder} with --use test=NAME"
        )


def _overlaps(folder: Path, part: Part) -> bool:
    own = folder.resolve()
    return any(own.is_relative_to(x) or x.is_relative_to(own) for x in map(Path.resolve, part.paths))


def read_classes(part: Part, purpose: str) -> tuple[list[str], list[str]]:
    """Returns the texts of a part, and for each the name of its class.

    Raises:
        DataError: a file cannot be read, or there are no texts.
    """
    folder = part.folder
    paths = _only_texts([file for x in part.paths if _is_content(x) for file in (_files(x) if x.is_dir() else [x])])
    texts = {path: text for path, text in zip(paths, _read(paths, folder), strict=True) if text}
    if not texts:
        raise DataError(f"{folder} has no texts for {purpose}; give {_LAYOUT}")
    labels = [_as_text(path.relative_to(folder).parts[0]) for path in texts]
    names = shorten(", ".join(dict.fromkeys(labels)), 80)
    log_use(folder, f"{counted(len(texts), 'text')} for {purpose}, of the classes {names}")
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
    return list(filter(_is_content, entries(folder)))


def _is_content(path: Path) -> bool:
    """Returns False for what systems and editors put into folders."""
    return not path.name.startswith((".", "~$", "__MACOSX")) and path.name.lower() not in _OF_WINDOWS
