"""Records about a run, stored beside its checkpoints.

    LOCATION / RUN / run.json     what the run continues from; written when it begins
                     whole        written when one of its checkpoints was complete
                     folder       identifies this folder; only if the hosts have no folder in common

A location may contain checkpoints of several trainings. These records say which of them a run may delete. They also
distinguish checkpoints that were never finished, since all agents failed while they wrote the first one, from those
that were complete and have lost a file since. Runs of older versions have no records.
"""

from __future__ import annotations

from typing import Final

import msgspec

from stretto.checkpoint.filesystem import FileSystem
from stretto.checkpoint.naming import CheckpointName, is_first_run
from stretto.checkpoint.retries import StoreFailure, retried
from stretto.core.decoding import decode_json
from stretto.errors import DataError

_ORIGIN_FILE: Final = "run.json"
_COMPLETE_FILE: Final = "whole"
FOLDER_FILE: Final = "folder"
_MAX_BYTES: Final = 16 << 20
RECORD_FILES: Final = frozenset({_ORIGIN_FILE, _COMPLETE_FILE, FOLDER_FILE})

type Lineage = dict[str, int]
"""The runs that have led to a run, each with the step from whose checkpoint the next one continued."""


def leads_to(name: CheckpointName, lineage: Lineage) -> bool:
    """Whether the run with this lineage continues from this checkpoint, or from a later one that descends from it.

    Runs of older versions have recorded no lineage. Then only the steps can be compared.
    """
    if name.run in lineage or not lineage:
        return name.step <= lineage.get(name.run, -1)
    oldest = min(lineage)
    return name.run < oldest and not is_first_run(oldest) and name.step <= lineage[oldest]


class Origin(msgspec.Struct, frozen=True, rename={"skipped_runs": "passed"}):
    """What a run continues from.

    Attributes:
        earlier: earlier checkpoints of the same training, as ``RUN/step-…``.
        skipped_runs: runs with newer checkpoints, none of which could be read; or with checkpoints of another branch.
        lineage: empty for the first run of a training, and for runs of older versions.
    """

    earlier: tuple[str, ...] = ()
    skipped_runs: tuple[str, ...] = ()
    lineage: Lineage = {}

    @property
    def runs(self) -> frozenset[str]:
        """Earlier runs of the same training."""
        return frozenset({*self.skipped_runs, *(name.partition("/")[0] for name in self.earlier)})


def write_origin(file_system: FileSystem, run: str, origin: Origin) -> None:
    file_system.write(f"{run}/{_ORIGIN_FILE}", [msgspec.json.encode(origin)])


def has_origin(file_system: FileSystem, run: str) -> bool:
    return _ORIGIN_FILE in file_system.list_folder(run)


def read_origin(file_system: FileSystem, run: str) -> Origin | None:
    """Return the origin of a run; None if it has no record, or the record is damaged."""
    if not has_origin(file_system, run):
        return None
    try:
        with file_system.open(f"{run}/{_ORIGIN_FILE}") as file:
            return decode_json(file.read(_MAX_BYTES), Origin)
    except StoreFailure:
        raise
    except DataError, msgspec.DecodeError, UnicodeDecodeError:
        return None


@retried
def lineage_of(file_system: FileSystem, name: CheckpointName | None) -> Lineage:
    """Return the lineage of a run that continues from this checkpoint."""
    if name is None:
        return {}
    return {**(read_origin(file_system, name.run) or Origin()).lineage, name.run: name.step}


def record_complete(file_system: FileSystem, run: str) -> None:
    """Record that a checkpoint of this run is complete."""
    if _COMPLETE_FILE not in file_system.list_folder(run):
        file_system.write(f"{run}/{_COMPLETE_FILE}", [b"a checkpoint of this run was whole\n"])


def was_complete(file_system: FileSystem, run: str) -> bool:
    """Whether a checkpoint of this run was ever complete. True if unknown, as for runs of older versions."""
    files = file_system.list_folder(run)
    return _COMPLETE_FILE in files or _ORIGIN_FILE not in files
