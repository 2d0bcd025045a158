"""``mnist`` and ``fashion-mnist``: 60,000 training images and 10,000 test images of 28 x 28 pixels, in four IDX files.

One's own IDX files may have other images, of any size, and more classes. They may be compressed or not, and are also
found in the folders that torchvision makes.

An IDX file has this format; the reader checks it strictly and limits the size::

    file = 0 0 type dimensions {size} {value}      sizes are big-endian uint32; the only type here is 8, unsigned bytes

Sources: Y. LeCun, C. Cortes, C. Burges, "The MNIST database of handwritten digits", also for the file format; H. Xiao,
K. Rasul, R. Vollgraf, "Fashion-MNIST: a novel image dataset for benchmarking machine learning algorithms",
arXiv:1708.07747 (MIT licence).
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn
from torch.nn import functional

from stretto.errors import DataError
from stretto.workloads.base import Data, Examples, Row, Split, Workload
from stretto.workloads.download import Remote, Source, locate
from stretto.workloads.held_out import hold_out
from stretto.workloads.models import RowLSTM, cnn, mlp
from stretto.workloads.predictions import most_likely, outputs
from stretto.workloads.readers.choices import log_use
from stretto.workloads.readers.files import read_bytes
from stretto.workloads.readers.image_files import find_images, read_images

SIDE = 28
TRAINING = 60_000
CLASSES: Final = 10

MNIST = Source(
    "mnist",
    (
        Remote(
            "train-images-idx3-ubyte.gz",
            9912422,
            "440fcabf73cc546fa21475e81ea370265605f56be210a4024d2ca8f203523609",
        ),
        Remote(
            "train-labels-idx1-ubyte.gz",
            28881,
            "3552534a0a558bbed6aed32b30c495cca23d567ec52cac8be1a0730e8010255c",
        ),
        Remote(
            "t10k-images-idx3-ubyte.gz",
            1648877,
            "8d422c7b0a1c1c79245a5bcf07fe86e33eeafee792b84584aec276f5a2dbc4e6",
        ),
        Remote(
            "t10k-labels-idx1-ubyte.gz",
            4542,
            "f7ae60f92e00ec6debd23a6088c31dbd2371eca3ffa0defaefb259924204aec6",
        ),
    ),
    (
        "https://ossci-datasets.s3.amazonaws.com/mnist/",
        "https://storage.googleapis.com/cvdf-datasets/mnist/",
    ),
)

FASHION = Source(
    "fashion-mnist",
    (
        Remote(
            "train-images-idx3-ubyte.gz",
            26421880,
            "3aede38d61863908ad78613f6a32ed271626dd12800ba2636569512369268a84",
        ),
        Remote(
            "train-labels-idx1-ubyte.gz",
            29515,
            "a04f17134ac03560a47e3764e11b92fc97de4d1bfaf8ba1a3aa29af54cc90845",
        ),
        Remote(
            "t10k-images-idx3-ubyte.gz",
            4422102,
            "346e55b948d973a97e58d2351dde16a484bd415d4595297633bb08f03db6a073",
        ),
        Remote(
            "t10k-labels-idx1-ubyte.gz",
            5148,
            "67da17c76eaffca5446c3361aaab5c3cd6d1c2608764d35dfb1850b086bf8dd5",
        ),
    ),
    (
        "http://fashion-mnist.s3-website.eu-central-1.amazonaws.com/",
        "https://raw.githubusercontent.com/zalandoresearch/fashion-mnist/master/data/fashion/",
    ),
)


_TORCHVISION: Final = {"mnist": "MNIST", "fashion-mnist": "FashionMNIST"}
"""The folders of ``torchvision.datasets``."""
_TRAINING: Final = ("train",)
_TESTING: Final = ("t10k", "test")


def find(path: str | Path | None, source: Source) -> Path:
    """Returns the folder with the IDX files; downloads them if ``path`` is None.

    Args:
        path: the folder, one of the files, or a folder above, also one that torchvision has made.

    Raises:
        DataError: the images or labels for training are missing.
    """
    if path is None:
        return locate(source)
    path = Path(path)
    if not path.exists():
        raise DataError(f"{path} does not exist; --data takes a folder with IDX files")
    path = path if path.is_dir() else path.parent
    torchvision = path / _TORCHVISION[source.name] / "raw"
    for folder in (path / source.name, torchvision, path / "raw", path):
        missing = [
            kind for kind in ("images", "labels") if folder.is_dir() and _find_file(folder, _TRAINING, kind) is None
        ]
        if folder.is_dir() and len(missing) < 2:
            break
    if missing:
        names = ", ".join(f"train-{kind}-idx{3 if kind == 'images' else 1}-ubyte" for kind in missing)
        raise DataError(
            f"{source.name}: {folder} lacks {names} (or the same with .gz); give a folder that has them, or none to "
            "download them; for JPEG or PNG files take the workload images"
        )
    return folder


def _find_file(folder: Path, parts: Sequence[str], kind: str) -> Path | None:
    """Returns the IDX file of a part of the data, preferably one that is not compressed."""
    found = [
        file
        for file in sorted(folder.iterdir())
        if "ubyte" in file.name and kind in file.name and any(part in file.name for part in parts) and file.is_file()
    ]
    names = sorted({file.name.removesuffix(".gz") for file in found})
    if len(names) > 1:
        raise DataError(f"{folder} has several data sets: {', '.join(names)}; give a folder with one of them")
    return found[0] if found else None


def load(folder: str | Path | None, source: Source) -> Data:
    """Returns the images, float32 from 0 to 1, and their labels. For the folder see :func:`find`.

    If there are no files for testing, a tenth of the images is for testing.

    Raises:
        DataError: a file is missing or damaged.
    """
    folder = find(folder, source)
    train, test = _read_split(folder, _TRAINING), _read_split(folder, _TESTING)
    if train is None:
        raise DataError(f"{folder} lacks images or labels for training")
    if test is None:
        training, testing = hold_out(len(train[1]))
        train, test = (train[0][training], train[1][training]), (train[0][testing], train[1][testing])
    side = train[0].shape[-1]
    if test[0].shape[-1] != side:
        raise DataError(
            f"{folder}: the images for training have {side} pixels a side, those for testing another number"
        )
    classes = max(CLASSES, 1 + max(int(labels.max()) for _, labels in (train, test)))
    return Data(train, test, {"side": side, "classes": classes}, metadata=image_metadata(side, classes))


def image_metadata(side: int, classes: int) -> dict[str, Any]:
    """Returns what :func:`predict` needs. The classes are named by their numbers."""
    return {"side": side, "classes": [str(i) for i in range(classes)]}


def _read_split(folder: Path, parts: Sequence[str]) -> Split | None:
    """Returns the images and labels of a part of the data; None if it has no files."""
    paths = _find_file(folder, parts, "images"), _find_file(folder, parts, "labels")
    if paths[0] is None or paths[1] is None:
        return None
    images, labels = read_idx(paths[0]), read_idx(paths[1])
    if images.ndim != 3 or images.shape[1] != images.shape[2] or not images.size or labels.shape != images.shape[:1]:
        raise DataError(
            f"{paths[0]} and {paths[1].name}: expected images [n, side, side] and labels [n], found "
            f"{list(images.shape)} and {list(labels.shape)}"
        )
    log_use(paths[0], f"{len(images):,} images, with the labels in {paths[1].name}")
    return torch.from_numpy(images / np.float32(255)).unsqueeze(1), torch.from_numpy(labels.astype(np.int64))


def predict(model: nn.Module, path: Path, metadata: Mapping[str, Any]) -> Iterator[Row]:
    """Yields the predicted class of each image in an IDX file, in an image file, or in a folder of image files.

    Image files are made grey and resized. As in the training data, what they show should be bright on a dark ground.
    """
    side = metadata["side"]
    if path.is_file() and "ubyte" in path.name:
        pixels = read_idx(path)
        if pixels.shape[1:] != (side, side):
            raise DataError(f"{path}: expected images [n, {side}, {side}], found {list(pixels.shape)}")
        images, column = torch.from_numpy(np.array(pixels)).unsqueeze(1), "image"
        names = [str(i) for i in range(len(pixels))]
    else:
        files = find_images(path)
        images, column = read_images(files, side, colours=False), "file"
        names = [str(file) for file in files]
    rows = most_likely(outputs(model, images.float() / 255), metadata["classes"])
    yield from ({column: name, **row} for name, row in zip(names, rows, strict=True))


UNSIGNED_BYTE = 8
MOST_DIMENSIONS = 4
MOST_BYTES = 1 << 28


def parse_idx(content: bytes, name: str) -> NDArray[np.uint8]:
    """Returns the array in ``content`` as uint8, read-only and without a copy. ``name`` is used in errors.

    Raises:
        DataError: ``content`` is not a complete IDX array of unsigned bytes.
    """
    if len(content) < 4 or content[:2] != b"\0\0":
        raise DataError(
            f"{name} is not an IDX file: it begins with {content[:4].hex(' ') or 'nothing'}, not with 00 00"
        )
    kind, dimensions = content[2], content[3]
    if kind != UNSIGNED_BYTE or not 1 <= dimensions <= MOST_DIMENSIONS:
        raise DataError(
            f"{name}: expected an IDX array of unsigned bytes (08) with 1 to {MOST_DIMENSIONS} dimensions, "
            f"found type {kind:02x} with {dimensions}"
        )
    start = 4 + 4 * dimensions
    if len(content) < start:
        raise DataError(f"{name} is truncated: its header needs {start} bytes, it has {len(content)}")
    shape = struct.unpack(f">{dimensions}I", content[4:start])
    if len(content) - start != math.prod(shape):
        raise DataError(
            f"{name} is truncated or damaged: {' x '.join(map(str, shape))} needs {math.prod(shape)} bytes of values, "
            f"it has {len(content) - start}"
        )
    return np.frombuffer(content, np.uint8, offset=start).reshape(shape)


def read_idx(path: Path, most: int = MOST_BYTES) -> NDArray[np.uint8]:
    """Returns the array in an IDX file, also a compressed one, of at most ``most`` uncompressed bytes.

    Raises:
        DataError: the file is missing, truncated, damaged, too large or not of this format.
    """
    return parse_idx(read_bytes(path, most), str(path))


def _workload(source: Source, about: str) -> Workload:
    return Workload(
        name=source.name,
        about=about,
        find=partial(find, source=source),
        load=partial(load, source=source),
        models={
            "mlp": partial(mlp, side=SIDE, width=256),
            "cnn": partial(cnn, side=SIDE),
            "lstm": partial(RowLSTM, side=SIDE),
            "mlp-10m": partial(mlp, side=SIDE, width=2048, depth=3),
        },
        default_model="cnn",
        loss=functional.cross_entropy,
        lr=1e-3,
        batch_size=128,
        epochs=2,
        fewest_steps=300,
        examples=Examples("new/", "own/", "IDX files, such as train-images-idx3-ubyte and train-labels-idx1-ubyte"),
        predict=predict,
    )


WORKLOAD: Final = _workload(MNIST, "60,000 handwritten digits of 28 x 28 pixels, or your own IDX files")
FASHION_WORKLOAD: Final = _workload(FASHION, "60,000 articles of clothing of 28 x 28 pixels, or your own IDX files")
