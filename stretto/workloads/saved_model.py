"""Trained models with everything that predictions need, in one file or in a checkpoint.

The file has the state dict of the model in the safetensors format, so ``safetensors.torch.load_file`` returns it. Its
metadata say which model it is and what its inputs and outputs mean.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec
from torch import Tensor, nn

from stretto.checkpoint import Checkpoint, CheckpointStorage, unflatten
from stretto.checkpoint.state_tree import tensor_entries
from stretto.checkpoint.tensor_file import read_tensors, save_small
from stretto.core.decoding import decode_json
from stretto.core.logging import logger
from stretto.core.redaction import redact
from stretto.errors import DataError
from stretto.workloads.base import Data, Workload
from stretto.workloads.readers.choices import CHOSEN

STATE_KEY: Final = "_workload"
"""The key of the description in the state of a run. Checkpoints without it can be resumed, as it is private."""

_METADATA: Final = "stretto.workload"
_LATER_SETTINGS: Final = {"fewest_steps": 0}
"""Settings that earlier versions lacked, with the values that give their behavior."""
_UNDESCRIBED: Final = {"is_undescribed": True}
"""The metadata of a run that has saved none. Empty ones would make it look like a new run to its workload."""


class Description(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Says what a trained model is.

    Attributes:
        workload, model: their names.
        arguments: arguments of the model.
        metadata: that of the training data.
        settings: those of the workload; see :attr:`Workload.settings`. Earlier versions did not save them.
    """

    workload: str
    model: str
    arguments: dict[str, Any]
    metadata: dict[str, Any]
    settings: dict[str, Any] = {}

    def to_text(self) -> str:
        return msgspec.json.encode(self).decode()

    def check_same_data(self, earlier: str | None) -> None:
        """Raises DataError if ``earlier``, a description as text, is of data with another meaning.

        What the metadata of an earlier version lack does not count, nor how the files and columns are named.
        """
        before = _parse(earlier, "the checkpoint").metadata if earlier is not None else {}
        if any(value != self.metadata.get(name, value) for name, value in before.items() if name != CHOSEN):
            raise DataError(
                "it was trained on other data, whose classes or characters differ: give the same --data, or another "
                "--checkpoint; --use names the files and columns that an earlier version has taken"
            )


def describe(workload: Workload, model: str, data: Data) -> Description:
    return Description(
        workload=workload.name,
        model=model,
        arguments=dict(data.model_arguments),
        metadata=dict(data.metadata),
        settings=workload.settings,
    )


@dataclass(frozen=True, slots=True)
class SavedModel:
    """A trained model, as it was saved."""

    description: Description
    weights: Mapping[str, Tensor]


def write(path: Path, description: Description, model: nn.Module) -> None:
    """Writes a model. If that is not possible, a message says so."""
    try:
        save_small(path, model.state_dict(), {"format": "pt", _METADATA: description.to_text()})
    except OSError as e:
        logger.warning("the trained model is not saved: cannot write %s: %s", path, e)


def write_page(path: Path, page: str) -> None:
    """Writes the page about a model. If it cannot be written, a message says so."""
    try:
        path.write_text(page, encoding="utf-8")
    except OSError as e:
        logger.warning("the page about the model is not saved: cannot write %s: %s", path, e)


def read(path: Path) -> SavedModel:
    """Reads a model that :func:`write` has written.

    Raises:
        DataError: it cannot be read, or is something else.
    """
    weights, metadata = read_tensors(path)
    if _METADATA not in metadata:
        raise DataError(f"{path} is no model of stretto train: it does not name a workload")
    return SavedModel(_parse(metadata[_METADATA], str(path)), weights)


def read_checkpoint(location: str) -> SavedModel:
    """Reads the model in the newest checkpoint of ``stretto train --checkpoint LOCATION``.

    Raises:
        DataError: there is none, or it was written by another program.
    """
    storage = CheckpointStorage(location)
    found = storage.latest()
    if found is None:
        raise DataError(f"there is no complete checkpoint at {redact(location)}")
    description = _find_description(found)
    if description is None:
        raise DataError(
            f"the checkpoint at {redact(location)} does not name a workload: it is of a script of your own, or of an "
            "older version; load its weights in a script"
        )
    return SavedModel(_parse(description, redact(location)), unflatten(*storage.shared(found))["models"][0])


def to_resume(workload: Workload, location: str) -> Description | None:
    """Returns the description of the run that continues from ``location``; None if a new one begins there.

    The model is empty if the checkpoint does not name it.

    Raises:
        DataError: the run is of another workload.
    """
    found, _ = CheckpointStorage(location).search(verify=False)
    if found is None:
        return None
    text = _find_description(found)
    unnamed = Description(workload=workload.name, model="", arguments={}, metadata=dict(_UNDESCRIBED))
    described = _parse(text, redact(location)) if text is not None else unnamed
    if described.workload != workload.name:
        raise DataError(
            f"the checkpoint is of a run of {described.workload}, not of {workload.name}; give another --checkpoint"
        )
    return msgspec.structs.replace(described, settings={**_LATER_SETTINGS, **(described.settings or workload.former)})


def _find_description(checkpoint: Checkpoint) -> str | None:
    """Returns the description in a checkpoint, if it has one."""
    return next((state[STATE_KEY] for state in saved_states(checkpoint) if STATE_KEY in state), None)


def saved_states(checkpoint: Checkpoint) -> list[dict[str, Any]]:
    """Returns the states of the objects that a run has saved beside models. Reads no tensors: those in them are empty.

    Checkpoints of other kinds, such as those of federated trainings, have none.
    """
    shared, own = (
        unflatten(metadata, [entry.empty() for entry in tensor_entries(metadata)])
        for metadata in (checkpoint.metadata, bytes(checkpoint.parts[0].own))
    )
    local = own.get("local", {}) if isinstance(own, dict) else {}  # (with strategies that train locally)
    return [state for state in (*shared.get("stateful", ()), *local.get("parts", ())) if isinstance(state, dict)]


def _parse(text: str, name: str) -> Description:
    try:
        return decode_json(text, Description)
    except msgspec.DecodeError as e:
        raise DataError(f"{name} was written by another version of Stretto: {e}") from e
