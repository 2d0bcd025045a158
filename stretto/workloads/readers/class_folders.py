"""Finds the classes of a folder that has a subfolder for each, perhaps inside of folders for training and testing."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

type IsSample = Callable[[Path], bool]
"""Returns whether a file is a sample, by its name."""

_TRAINING: Final = ("train", "training")
_TESTING: Final = ("test", "testing", "valid", "validation", "val")


def subfolders(path: Path) -> list[Path]:
    """Returns the subfolders that contain something, without hidden ones such as ``__MACOSX``."""
    return [x for x in sorted(path.iterdir()) if x.is_dir() and not x.name.startswith((".", "__")) and any(x.iterdir())]


def without_outer_folders(path: Path, is_sample: IsSample) -> Path:
    """Returns the first folder that has samples or several subfolders. Archives often have one more folder."""
    while len(folders := subfolders(path)) == 1 and not any(map(is_sample, folders[0].iterdir())):
        path = folders[0]
    return path


def find_parts(path: Path, is_sample: IsSample) -> tuple[Path, Path | None]:
    """Returns the folder with the classes for training, and that for testing if there is one.

    Saved runs of ``images`` rely on these rules. For texts see :mod:`~stretto.workloads.readers.text_layout`.
    """
    train = _find_part(path, _TRAINING, is_sample)
    return (path, None) if train is None else (train, _find_part(path, _TESTING, is_sample))


def _find_part(path: Path, names: Collection[str], is_sample: IsSample) -> Path | None:
    """Returns the subfolder for training or testing, which has subfolders itself. A class may be named ``train``."""
    for name in names:
        for folder in subfolders(path):
            inner = without_outer_folders(folder, is_sample)
            if name in re.split(r"[\W\d_]+", folder.name.lower()) and subfolders(inner):
                return inner
    return None
