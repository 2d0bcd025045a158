"""The data of a job in one file, as the command has read them.

So the files of the user are read, decoded and checked once, and not by each agent. The agents map the file into memory
and share it.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import msgspec

from stretto.checkpoint.tensor_file import read_tensors, write_tensors
from stretto.workloads.base import Data
from stretto.workloads.sequences import Sequences

_WEIGHT: Final = "weight "
"""Begins the names of the initial weights."""

_DEVELOPMENT: Final = "development inputs", "development targets"


def write(path: Path, data: Data) -> None:
    """Writes the data to ``path``, without their baseline."""
    names = ("train inputs", "train targets", "test inputs", "test targets")
    others: dict[str, Any] = {"arguments": data.model_arguments, "floor": data.floor, "metadata": data.metadata}
    tensors = dict(zip(names, (*data.train, *data.test), strict=True))
    if data.development is not None:
        tensors |= dict(zip(_DEVELOPMENT, data.development, strict=True))
    tensors |= {_WEIGHT + name: weight for name, weight in data.weights.items()}
    for name, sequences in (("inputs", data.inputs), ("targets", data.targets)):
        if sequences is not None:
            tensors |= {name: sequences.values, f"bounds of {name}": sequences.bounds}
            others[f"padding of {name}"] = sequences.padding
    write_tensors(path, tensors, {name: msgspec.json.encode(value).decode() for name, value in others.items()})


def read(path: Path) -> Data:
    """Returns the data that :func:`write` has written."""
    tensors, metadata = read_tensors(path)
    others: dict[str, Any] = {name: msgspec.json.decode(text) for name, text in metadata.items()}
    inputs, targets = (
        Sequences(tensors[name], tensors[f"bounds of {name}"], others[f"padding of {name}"])
        if name in tensors
        else None
        for name in ("inputs", "targets")
    )
    return Data(
        (tensors["train inputs"], tensors["train targets"]),
        (tensors["test inputs"], tensors["test targets"]),
        others["arguments"],
        others["floor"],
        others["metadata"],
        {name.removeprefix(_WEIGHT): weight for name, weight in tensors.items() if name.startswith(_WEIGHT)},
        (tensors[_DEVELOPMENT[0]], tensors[_DEVELOPMENT[1]]) if _DEVELOPMENT[0] in tensors else None,
        inputs,
        targets,
    )
