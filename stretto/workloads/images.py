"""``images``: classification of one's own images, in a folder with one subfolder for each class.

    photos/cat/1.jpg  photos/cat/2.png  photos/dog/1.jpg ...

A tenth of the images is for testing, unless there are folders ``train`` and ``test`` (or ``valid``) with these
subfolders. Their names can have more words, as ``training_set``. Without ``--data`` the workload trains on the digits
of the package.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional

from stretto.core.logging import logger
from stretto.errors import DataError
from stretto.workloads import digits
from stretto.workloads.base import Data, Examples, Row, Split, Workload
from stretto.workloads.held_out import hold_out, warn_of_repeated
from stretto.workloads.models import ColourCNN
from stretto.workloads.predictions import most_likely, outputs
from stretto.workloads.readers.choices import log_use
from stretto.workloads.readers.class_folders import find_parts, subfolders, without_outer_folders
from stretto.workloads.readers.files import shorten
from stretto.workloads.readers.image_files import find_images, is_image, read_images

SIDE: Final = 64
"""Height and width to which the images are resized."""
_UNREADABLE: Final = (".heic", ".heif", ".cr2", ".nef", ".arw", ".dng", ".svg", ".psd")
"""Images that Pillow does not read."""
_CHUNK: Final = 1000
"""Images that are in memory at once for predictions."""
_LAYOUT: Final = "give a folder with one subfolder of images for each class, such as photos/cat and photos/dog"


def find(path: Path | None) -> Path | None:
    """Returns the folder that has the subfolders of the classes, or those for training and testing.

    Raises:
        DataError: there is no such folder.
    """
    if path is None:
        return None
    if not path.is_dir():
        raise DataError(f"{path} is not a folder; {_LAYOUT}")
    path = without_outer_folders(path, is_image)
    if len(subfolders(path)) < 2:
        raise DataError(f"{path} has {len(subfolders(path))} subfolders; {_LAYOUT}")
    return path


def load(path: Path | None) -> Data:
    """Returns the images as uint8 ``[n, 3, 64, 64]``; the targets are the classes in the order of their names.

    Raises:
        DataError: a file is damaged, or there are fewer than two classes.
    """
    if path is None:
        return _from_digits()
    train, test = find_parts(path, is_image)
    classes = [folder.name for folder in subfolders(train)]
    if len(classes) < 2:
        raise DataError(f"{train} has images of {len(classes)} classes; {_LAYOUT}")
    images, labels = _read_classes(train, classes)
    if test is not None:
        tested = _read_classes(test, classes)
    else:
        training, testing = hold_out(len(labels))
        tested, (images, labels) = (images[testing], labels[testing]), (images[training], labels[training])
    log_use(train, f"{len(labels):,} images of {len(classes)} classes for training")
    log_use(test or train, f"{len(tested[1]):,} images{'' if test else ', a random tenth,'} for testing")
    warn_of_repeated(map(_hash, images), list(map(_hash, tested[0])), test or train, "images")
    return _data((images, labels), tested, classes)


def _hash(image: Tensor) -> int:
    return hash(image.numpy().tobytes())


def _data(train: Split, test: Split, classes: list[str]) -> Data:
    return Data(train, test, {"classes": len(classes)}, metadata={"classes": classes})


def _read_classes(folder: Path, classes: list[str]) -> Split:
    """Returns the images of all classes in a folder, and their classes."""
    unknown = {x.name for x in subfolders(folder)} - set(classes)
    if unknown:
        raise DataError(f"{folder} has images of classes that are not trained: {shorten(', '.join(sorted(unknown)))}")
    paths, labels = list[Path](), list[int]()
    for label, name in enumerate(classes):
        if (folder / name).is_dir():
            found = find_images(folder / name)
            paths, labels = paths + found, labels + [label] * len(found)
    others = [x for x in folder.rglob("*") if x.is_file() and not is_image(x) and x.suffix.lower() in _UNREADABLE]
    if others:
        logger.warning("%d images such as %s are left out: convert them to JPEG or PNG", len(others), others[0])
    return read_images(paths, SIDE), torch.tensor(labels)


def _from_digits() -> Data:
    data = digits.load()
    return _data(_enlarge(data.train), _enlarge(data.test), list("0123456789"))


def _enlarge(split: Split) -> Split:
    """Returns grey images of 8 x 8 pixels as colored ones of 64 x 64."""
    images, labels = split
    grey = functional.interpolate(images * 255, size=SIDE).to(torch.uint8)
    return grey.expand(-1, 3, -1, -1).contiguous(), labels


def predict(model: nn.Module, path: Path, metadata: Mapping[str, Any]) -> Iterator[Row]:
    """Yields the predicted class of an image, or of all images in a folder."""
    files = find_images(path)
    for begin in range(0, len(files), _CHUNK):
        some = files[begin : begin + _CHUNK]
        rows = most_likely(outputs(model, read_images(some, SIDE)), metadata["classes"])
        yield from ({"file": str(file), **row} for file, row in zip(some, rows, strict=True))


WORKLOAD: Final = Workload(
    name="images",
    about="your own images, in a folder with a subfolder for each class",
    find=find,
    load=load,
    models={"cnn": ColourCNN},
    default_model="cnn",
    loss=functional.cross_entropy,
    lr=1e-3,
    batch_size=64,
    epochs=8,
    fewest_steps=300,
    examples=Examples("new/", "photos/", "a subfolder of images for each class, such as photos/cat and photos/dog"),
    predict=predict,
    can_generate=True,
)
