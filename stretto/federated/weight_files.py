"""The initial weights that a server reads, and the final weights that it writes."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor

from stretto.checkpoint.tensor_file import read_tensors, save_small
from stretto.core.logging import logger
from stretto.errors import DataError, Disagreement, UsageError
from stretto.federated.hints import some
from stretto.federated.layout import Layout

Weights = Mapping[str, Tensor] | str | os.PathLike[str]
"""A ``state_dict()``, or a file with one."""


def read_weights(weights: Weights) -> dict[str, Tensor]:
    """Return a copy of a ``state_dict()``, or read one from a file of ``torch.save()`` or a safetensors file.

    Raises:
        DataError: the file cannot be read, holds something else, or has NaN.
    """
    source = "init=" if isinstance(weights, Mapping) else os.fspath(weights)
    found = weights if isinstance(weights, Mapping) else _load(Path(weights))
    named = found.items() if isinstance(found, Mapping) else ()
    tensors = {str(name): x.detach().to("cpu", copy=True) for name, x in named if isinstance(x, Tensor)}
    if not tensors:
        raise DataError(f"{source} holds no tensors by name: save them with torch.save(model.state_dict(), path)")
    if damaged := [name for name, x in tensors.items() if x.isnan().any()]:
        raise DataError(f"{source} has NaN in {some(damaged)}: give other initial weights")
    return tensors


def _load(path: Path) -> object:
    if not path.is_file():
        raise DataError(f"the initial weights {path} are missing: give a file")
    if path.suffix == ".safetensors":
        return read_tensors(path)[0]
    try:
        return torch.load(path, map_location="cpu", weights_only=True)
    except Exception as e:  # (torch.load raises many kinds of errors)
        raise DataError(
            f"cannot read the initial weights {path} ({type(e).__name__}): save them with "
            "torch.save(model.state_dict(), path)"
        ) from e


def to_vector(weights: Mapping[str, Tensor], layout: Layout) -> Tensor:
    """Return the initial weights for a client's model.

    Raises:
        Disagreement: the model does not fit them.
    """
    parts = []
    for entry in (*layout.parameters, *layout.buffers):
        x = next((weights[name] for name in entry.names if name in weights), None)
        if x is None or tuple(x.shape) != entry.shape:
            theirs = f"have only names such as {some(weights)}" if x is None else f"have the shape {list(x.shape)}"
            raise Disagreement(f"this client's model has {entry}, and the server's initial weights {theirs}")
        if not x.isfinite().all():
            raise DataError(f"{entry} contains NaN or infinity in the initial weights: give another file")
        parts.append(x.to(layout.dtype).reshape(-1))
    used = {name for entry in (*layout.parameters, *layout.buffers) for name in entry.names}
    if unused := [name for name, x in weights.items() if name not in used and x.is_floating_point()]:
        logger.warning(
            "clients do not get %s of the initial weights: their model lacks these, or they are frozen or local, and "
            "then each client has to load them itself",
            some(unused),
        )
    return torch.cat(parts)


def check_writable(path: str) -> None:
    """Raise UsageError before the training if the final weights could not be written after it."""
    if path.endswith(os.sep) or Path(path).is_dir():
        raise UsageError(f"--out {path} is a folder: give a file, such as {Path(path, 'model.pt')}")
    try:
        with open(path, "ab") if Path(path).exists() else tempfile.TemporaryFile(dir=Path(path).parent):
            pass
    except OSError as e:
        raise UsageError(f"--out {path} cannot be written: {e.strerror}") from e


def write_weights(weights: Mapping[str, Tensor], path: str) -> None:
    """Write the final weights: a safetensors file if the path ends in that, and otherwise one for ``torch.load()``.

    Raises:
        DataError: the file cannot be written. The message names the temporary file that has the weights instead.
    """
    try:
        if Path(path).suffix == ".safetensors":
            save_small(Path(path), weights, {"format": "pt"})
        else:
            with open(path, "wb") as file:
                torch.save(weights, file)
    except (OSError, RuntimeError) as e:
        with tempfile.NamedTemporaryFile(prefix="stretto-weights-", suffix=".pt", delete=False) as rescue:
            torch.save(weights, rescue.file)
        raise DataError(f"cannot write {path} ({e}); the final weights are in {rescue.name} instead") from e
