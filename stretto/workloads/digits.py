"""``digits``: 1,797 handwritten digits of 8 x 8 pixels. They are part of the package; training takes a few seconds.

The data are the test set of E. Alpaydin, C. Kaynak, "Optical recognition of handwritten digits", UCI machine learning
repository, 1998, under the licence CC BY 4.0 (https://archive.ics.uci.edu/dataset/80). Each pixel is from 0 to 16.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Final

import numpy as np
import torch
from torch.nn import functional

from stretto.workloads import mnist
from stretto.workloads.base import Data, Examples, Workload
from stretto.workloads.models import RowLSTM, cnn, mlp

SIDE = 8
TRAINING = 1437
SPLIT_SEED = 1797
_FILE: Final = Path(__file__).with_name("digits.npz")


def find(directory: Path | None) -> None:
    """Does nothing: the package contains the data. ``directory`` is ignored."""


def load(directory: Path | None = None) -> Data:
    """Returns 1,437 training images and 360 test images, always the same."""
    with np.load(_FILE) as file:
        images = torch.from_numpy(file["images"]).float().unsqueeze(1) / 16
        labels = torch.from_numpy(file["labels"]).long()
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(SPLIT_SEED))
    train, test = order[:TRAINING], order[TRAINING:]
    metadata = mnist.image_metadata(SIDE, classes=10)
    return Data((images[train], labels[train]), (images[test], labels[test]), metadata=metadata)


WORKLOAD: Final = Workload(
    name="digits",
    about="1,437 handwritten digits of 8 x 8 pixels, which are part of the package",
    find=find,
    load=load,
    models={"mlp": partial(mlp, SIDE), "cnn": partial(cnn, SIDE), "lstm": partial(RowLSTM, SIDE)},
    default_model="cnn",
    loss=functional.cross_entropy,
    lr=3e-3,
    batch_size=128,
    epochs=20,
    examples=Examples("digit.png"),
    predict=mnist.predict,
    can_generate=True,
)
