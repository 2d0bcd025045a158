"""Tells the classes in a folder of texts from its parts for training and testing.

    reviews/train/good    reviews/good/train    reviews/good
    reviews/test/good     reviews/good/test     reviews/test/good

A name alone does not decide, since a class may be called ``staff training``. The folders beside it do.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from stretto.workloads.readers.class_folders import IsSample, subfolders, without_outer_folders

_TRAINING: Final = ("train", "training")
_TEST: Final = ("test", "testing")
_TESTING: Final = (*_TEST, "valid", "validation", "val", "dev")
"""Earlier words are preferred."""
_FILLERS: Final = ("", "set", "data", "dataset", "split", "files", "texts")
_UNLABELED: Final = ("unsup", "unlabeled", "unlabelled")
"""Folders that are no class. The IMDB reviews have one."""


@dataclass(frozen=True, slots=True)
class Part:
    """The texts for training or for testing.

    Attributes:
        folder: contains the folders of the classes.
        classes: by the name of each class, its folder, or some of what is in that.
    """

    folder: Path
    classes: Mapping[str, Sequence[Path]]

    @classmethod
    def of(cls, folder: Path, without: Sequence[Path] = ()) -> Part:
        """Returns the part that has a class for each subfolder."""
        folders = [x for x in subfolders(folder) if x.name.lower() not in _UNLABELED and x not in without]
        return cls(folder, {x.name: [x] for x in folders})

    @property
    def paths(self) -> list[Path]:
        return [path for paths in self.classes.values() for path in paths]


@dataclass(frozen=True, slots=True)
class Layout:
    """The parts of a folder. ``doubts``: warnings about what the user may have meant differently."""

    train: Part
    test: Part | None = None
    doubts: tuple[str, ...] = ()

    def with_doubts(self, doubts: Iterable[str]) -> Layout:
        return replace(self, doubts=(*self.doubts, *doubts))


def find_layout(path: Path, is_text: IsSample, has_texts: Callable[[Path], bool]) -> Layout:
    """Returns the parts in a folder. ``has_texts`` says whether a folder has texts at any depth."""
    top = without_outer_folders(path, is_text)
    folders = subfolders(top)
    inner = {x: without_outer_folders(x, is_text) for x in folders}
    nested = [x for x in folders if subfolders(inner[x])]
    rivals = {x: list(filter(has_texts, _classes_beside(x, folders))) for x in _named(_TRAINING, nested)}
    train = next((x for x, others in rivals.items() if _is_training(x, others, folders)), None)
    if train is None:
        layout = layout_of_classes(top).with_doubts(_descent(path, top))
        return layout.with_doubts(f"{x} is read as a class; if it has the classes, pass {_use(x)}" for x in rivals)
    test = next((Part.of(inner[x]) for x in _named(_TESTING, nested) if x != train and x not in rivals[train]), None)
    layout = Layout(Part.of(inner[train]), test).with_doubts(_descent(train, inner[train]))
    advice = f"if it is a class itself, pass {_use(top)}"
    return layout.with_doubts(
        f"the classes are those in {train}, and not {x.name}; {advice}" for x in rivals[train][:1]
    )


def layout_of_classes(folder: Path) -> Layout:
    """Returns the parts of a folder whose subfolders are classes, with texts for testing beside or inside of them."""
    folders = subfolders(folder)
    if tests := [x for x in _named(_TESTING, folders) if _names(subfolders(x)) & _names(set(folders) - {x})]:
        return Layout(Part.of(folder, without=tests), Part.of(tests[0]))
    unsorted = [x for x in _named(_TEST, folders) if not _topic(x) and len(folders) > 2]
    advice = "to test on it, give it a subfolder for each class; if it is a class, rename it"
    layout = _split_inside(Part.of(folder, without=unsorted))
    return layout.with_doubts(f"{x} is left out; {advice}" for x in unsorted)


def _split_inside(whole: Part) -> Layout:
    """Uses the folders for testing inside of the classes, if most classes have one."""
    tests = {name: found[:1] for name in whole.classes if (found := _tests_in(whole.folder / name))}
    if 2 * len(tests) <= len(whole.classes):
        advice = "since most classes have no such folder; to test on it, give each class one"
        return Layout(whole).with_doubts(f"{x} is not kept for testing, {advice}" for (x,) in list(tests.values())[:1])
    train = {name: _training_in(whole.folder / name) for name in whole.classes}
    layout = Layout(Part(whole.folder, train), Part(whole.folder, tests))
    untested = [whole.folder / name for name in whole.classes if name not in tests]
    return layout.with_doubts(f"{x} has no folder for testing, so this class is not tested" for x in untested)


def _tests_in(folder: Path) -> list[Path]:
    """Returns the subfolders of a class that are for testing. ``dev`` may be a topic, unless there is ``train``."""
    folders = subfolders(folder)
    topics = [_topic(x) for x in _named(_TRAINING, folders)]
    paired = [x for x in _named(_TESTING, folders) if _topic(x) in topics]
    return paired or [x for x in _named(_TEST, folders) if not _topic(x)]


def _training_in(folder: Path) -> list[Path]:
    tests = _tests_in(folder)
    paired = [x for x in _named(_TRAINING, subfolders(folder)) if _topic(x) in map(_topic, tests)]
    return paired or [x for x in sorted(folder.iterdir()) if x not in tests]


def _classes_beside(train: Path, folders: Sequence[Path]) -> list[Path]:
    """Returns the other folders, without those whose names go with that of a folder for training."""
    parts = _named((*_TRAINING, *_TESTING), folders)
    fitting = [x for x in parts if _topic(x) == _topic(train) or not _topic(x) or not _topic(train)]
    return [x for x in folders if x not in fitting and x.name.lower() not in _UNLABELED]


def _is_training(folder: Path, rivals: Sequence[Path], folders: Sequence[Path]) -> bool:
    """Returns whether a folder with ``train`` in its name is no class. ``rivals``: those that would be the others."""
    has_twin = any(x != folder and _topic(x) == _topic(folder) for x in _named(_TESTING, folders))
    return has_twin or len(rivals) <= (0 if _topic(folder) else 1)


def _descent(path: Path, inner: Path) -> list[str]:
    """Returns a warning if the only folder in ``path`` may be a class, and not the wrapping of an archive."""
    if inner == path or inner.name == inner.parent.name or (_named(_TRAINING, [inner]) and not _topic(inner)):
        return []
    return [
        f"{path} has only the folder {inner.relative_to(path)}, so the classes are the subfolders of {inner}; "
        f"if {inner.name} is a class itself, put a folder for each other class beside it"
    ]


def _use(folder: Path) -> str:
    return f"--use train={shlex.quote(str(folder))}"


def _named(words: Iterable[str], folders: Sequence[Path]) -> list[Path]:
    """Returns the folders with one of these words in their names: first those that say nothing else."""
    found = dict.fromkeys(x for word in words for x in folders if word in _words(x))
    return sorted(found, key=lambda x: bool(_topic(x)))


def _topic(folder: Path) -> list[str]:
    """Returns what a name says besides the part.

    >>> _topic(Path("training_set")), _topic(Path("staff training"))
    ([], ['staff'])
    """
    return [word for word in _words(folder) if word not in (*_TRAINING, *_TESTING, *_FILLERS)]


def _words(folder: Path) -> list[str]:
    return re.split(r"[\W\d_]+", folder.name.lower())


def _names(folders: Iterable[Path]) -> set[str]:
    return {x.name.casefold() for x in folders}
