"""All checkpoints at one location: agents write their parts independently, and only complete checkpoints are read.

    LOCATION / RUN / step-000000001200-of-4 / part-0.safetensors    tensors
                                              part-0.json           manifest, written last
                                              part-1.safetensors
                                              …

Large frozen weights are in ``part-0.frozen.safetensors``. While they do not change, that file is a hard link to the one
in the checkpoint before, or a copy that the store makes.

A checkpoint is complete when all its manifests exist, agree with each other, and the files with tensors have the sizes
that they state. No process coordinates this. A checkpoint that a failure or a full disk left unfinished is never
chosen, and is removed once a newer one is complete.

RUN is the name of one start of the training, so what a restarted training writes again never mixes with earlier files.
A run deletes its own checkpoints and those of the runs that it continues; others belong to another training
(:mod:`~stretto.checkpoint.run_records`).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

import torch
from torch import Tensor

from stretto.checkpoint import run_records, safetensors_file
from stretto.checkpoint.filesystem import open_file_system
from stretto.checkpoint.manifest import (
    MAX_MANIFEST_BYTES,
    Manifest,
    OwnStates,
    Part,
    belong_together,
    encode_manifest,
    read_manifest,
    scripts_disagree,
)
from stretto.checkpoint.naming import DEFAULT_KEEP, CheckpointName, Keep, is_run_name, training_of
from stretto.checkpoint.retries import StoreFailure, retried
from stretto.checkpoint.run_records import Lineage
from stretto.checkpoint.state_tree import FlatState, tensor_entries
from stretto.core.logging import logger
from stretto.errors import DataError, UsageError


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A complete checkpoint: its name, and the manifests of its parts."""

    name: CheckpointName
    parts: tuple[Manifest, ...] = field(repr=False)

    @property
    def step(self) -> int:
        return self.name.step

    @property
    def metadata(self) -> bytes:
        """The metadata of the state that all agents shared."""
        return bytes(self.parts[0].shared)

    @property
    def nbytes(self) -> int:
        return sum(p.nbytes + sum(s.nbytes for s in p.frozen) for p in self.parts)


class _FrozenFile(NamedTuple):
    """A file with frozen tensors that this agent has written."""

    id: str
    name: CheckpointName
    checksums: list[str]


class CheckpointStorage:
    """Reads and writes the checkpoints in one checkpoint directory.

    A request that fails is repeated a few times. Then methods raise :class:`~stretto.checkpoint.retries.StoreFailure`,
    a :class:`DataError` that is never taken for a damaged checkpoint.

    Args:
        location: a directory, or a URL that fsspec supports (``"s3://bucket/training"``).
        run: the name of this run (see :func:`create_run_name`), the same on all agents; empty to read only.
        keep: which checkpoints :meth:`prune` keeps.
        warn: called with messages about what was skipped or not written, and why.
        other_locations: where other processes of the same agents write theirs. A checkpoint counts as complete only if
            it is complete there, too.

    Raises:
        UsageError: the kind of location is unknown, or the name is not allowed.
        DataError: the location cannot be reached.
    """

    def __init__(
        self,
        location: str | os.PathLike[str],
        *,
        run: str = "",
        keep: Keep = DEFAULT_KEEP,
        warn: Callable[[str], None] = logger.warning,
        other_locations: Sequence[str] = (),
    ) -> None:
        if run and not is_run_name(run):
            raise UsageError(f"a run cannot be named {run!r}: use only letters, digits and . _ -, at most 80")
        self.file_system = retried(open_file_system)(location)
        self.run, self.keep, self.warn = run, keep, warn
        self._storages = [self, *(CheckpointStorage(other, warn=warn) for other in other_locations)]
        self._has_recorded = False
        self._has_warned = False
        self._frozen_files: dict[int, _FrozenFile] = {}
        self._has_reused = True
        """False if the last attempt to reuse such a file has failed."""

    @retried
    def check_writable(self, part: int) -> None:
        """Raise :class:`DataError` now, and not at the first checkpoint, if agent ``part`` cannot write here."""
        path = f"{self._run_name()}/writable-{part}"
        self.file_system.write(path, [b"stretto\n"])
        with suppress(StoreFailure):  # (a store that refuses deletions can keep checkpoints, and prune() reports it)
            self.file_system.remove(path)

    @retried
    def record_origin(self, before: CheckpointName | None, lineage: Lineage | None = None) -> None:
        """Record that this run continues from ``before``, so that it may delete the checkpoints that led there.

        One agent calls it for each folder.

        Args:
            lineage: the earlier runs, each with the step at which it was continued, if ``before`` is not known.
        """
        lineage = run_records.lineage_of(self.file_system, before) if lineage is None else lineage
        run, names = self._run_name(), self.names()
        last_run = before.run if before is not None else run
        earlier = [name for name in names if name.run < last_run and training_of(name.run) == training_of(run)]
        apart = [name for name in earlier if not (run_records.leads_to(name, lineage) or self._is_incomplete(name))]
        earlier, skipped = [name for name in earlier if name not in apart], {name.run for name in apart}
        if before is not None:
            known = run_records.read_origin(self.file_system, before.run) or run_records.Origin()
            earlier += [name for name in names if name.run == before.run or str(name) in known.earlier]
            newer = {name.run for name in names if before.run < name.run != run}
            skipped |= {other for other in newer if run_records.was_complete(self.file_system, other)}
        origin = run_records.Origin(tuple(sorted(map(str, set(earlier)))), tuple(sorted(skipped)), lineage)
        run_records.write_origin(self.file_system, run, origin)

    @retried
    def has_origin(self) -> bool:
        """Whether :meth:`record_origin` was called for this run at this location."""
        return run_records.has_origin(self.file_system, self._run_name())

    @retried
    def write(self, part: Part) -> int:
        """Write one agent's part and return its bytes. The checkpoint is complete when the others have written theirs.

        Raises:
            DataError: it could not be written. Other checkpoints are not affected.
        """
        return self._write(part)

    def _write(self, part: Part, own_states: OwnStates | None = None) -> int:
        name, checksums = CheckpointName(self._run_name(), part.step, part.parts), list[str]()
        encode_manifest(part, name.run, 0, [""] * (len(part.tensors) + len(part.frozen)))  # (fails early)
        chunks = safetensors_file.encode_file(part.tensors, checksums, own_states.read if own_states else None)
        nbytes = self.file_system.write(_tensors_path(name, part.part), chunks)
        manifest = encode_manifest(part, name.run, nbytes, checksums + self._write_frozen(name, part))
        nbytes += self.file_system.write(_manifest_path(name, part.part), [manifest])
        self._record_if_complete(name)
        return nbytes

    def has_frozen(self, part: Part) -> bool:
        """Whether the frozen tensors of this part were written before, and their file can probably be used again."""
        return self._has_reused and self._earlier_frozen(part) is not None

    def _earlier_frozen(self, part: Part) -> _FrozenFile | None:
        earlier = self._frozen_files.get(part.part)
        return earlier if earlier is not None and earlier.id == part.frozen_id else None

    def _write_frozen(self, name: CheckpointName, part: Part) -> list[str]:
        """Give the part its file with frozen tensors, if it has any, and return their checksums."""
        if not part.frozen:
            return []
        earlier, checksums = self._earlier_frozen(part), list[str]()
        if earlier is not None:
            self._has_reused = self._reuse_frozen(earlier.name, name, part)
        if earlier is not None and self._has_reused:
            checksums = earlier.checksums
        else:
            self.file_system.write(_frozen_path(name, part.part), safetensors_file.encode_file(part.frozen, checksums))
        if earlier is not None and checksums != earlier.checksums and not part.frozen_is_copy:
            raise DataError("the script has changed frozen weights while they were written")
        self._frozen_files[part.part] = _FrozenFile(part.frozen_id, name, checksums)
        return checksums

    def _reuse_frozen(self, earlier: CheckpointName, name: CheckpointName, part: Part) -> bool:
        """Return False if the file of the earlier checkpoint is gone or truncated, or the store cannot duplicate it."""
        with suppress(DataError):
            size = self.file_system.list_folder(str(earlier)).get(f"part-{part.part}.frozen.safetensors")
            if size == safetensors_file.file_size([s for s, _ in part.frozen]):
                self.file_system.duplicate(_frozen_path(earlier, part.part), _frozen_path(name, part.part))
                return True
        return False

    @retried
    def names(self) -> list[CheckpointName]:
        """Return the names of all checkpoints, also of incomplete ones, newest first."""
        runs = [run for run, size in self.file_system.list_folder("").items() if size < 0 and is_run_name(run)]
        found = [CheckpointName.parse(run, folder) for run in runs for folder in self.file_system.list_folder(run)]
        return sorted((name for name in found if name is not None), reverse=True)

    @retried
    def open(self, name: CheckpointName) -> Checkpoint:
        """Open a complete checkpoint. Its tensors are not read yet.

        Raises:
            DataError: it is incomplete or damaged; the message says which part, and why.
        """
        sizes = self.file_system.list_folder(str(name))
        missing = _missing_parts(name, sizes)
        if missing:
            raise DataError(
                f"it is incomplete: of its {name.parts} parts, these are unfinished: {_join_numbers(missing)}"
            )
        parts = tuple(self._read_manifest(name, part, sizes) for part in range(name.parts))
        shared = bytes(parts[0].shared)
        for part, manifest in enumerate(parts):
            if not belong_together(parts[0], manifest):
                raise DataError(f"its parts 0 and {part} contain different shared state")
        numbers = sorted(s.number for one in parts for s in (*one.tensors, *one.frozen) if s.state == "shared")
        if numbers != list(range(len(tensor_entries(shared)))):
            raise DataError("its parts do not contain every shared tensor once")
        return Checkpoint(name, parts)

    def latest(self, *, verify: bool = True) -> Checkpoint | None:
        """Return the newest complete checkpoint; None if there is none.

        Newer ones that are incomplete or damaged are skipped, and ``warn`` is called with the reason.

        Args:
            verify: read every byte and compare checksums.

        Raises:
            DataError: the location cannot be read.
        """
        found, skipped = self.search(verify=verify)
        for name, reason in skipped.items():
            self.warn(f"the checkpoint of step {name.step} ({self.file_system}/{name}) is skipped: {reason}")
        return found

    def search(self, *, verify: bool = True) -> tuple[Checkpoint | None, dict[CheckpointName, str]]:
        """Return the newest complete checkpoint, and why each newer one was skipped, without a warning.

        Raises:
            DataError: the location cannot be read. Then no older checkpoint is returned instead.
        """
        skipped: dict[CheckpointName, str] = {}
        for name in self.names():
            try:
                found = [storage.open(name) for storage in self._storages]
                for storage, checkpoint in zip(self._storages, found, strict=True) if verify else ():
                    storage.verify(checkpoint)
                return found[0], skipped
            except StoreFailure:
                raise
            except DataError as e:
                skipped[name] = str(e)
        return None, skipped

    @retried
    def was_complete(self, name: CheckpointName) -> bool:
        """Whether this unreadable checkpoint, or another of its run, was ever complete. True if unknown."""
        return not any(storage._is_incomplete(name) for storage in self._storages) or all(
            run_records.was_complete(storage.file_system, name.run) for storage in self._storages
        )

    @retried
    def other_trainings(self, run: str) -> list[str]:
        """Return the runs with checkpoints here that belong to another training than ``run``, as far as is known.

        These runs started without a checkpoint, or continued although ``run`` had continued from them.
        """
        origin = run_records.read_origin(self.file_system, run)
        if origin is None:
            return []
        found = set[str]()
        for name in self.names():
            if name.run in origin.runs:
                is_other = name.run not in origin.skipped_runs and str(name) not in origin.earlier
            else:
                others_origin = (
                    run_records.read_origin(self.file_system, name.run) if name.run not in {run, *found} else None
                )
                is_other = (
                    others_origin is not None
                    and run not in others_origin.runs
                    and run_records.was_complete(self.file_system, name.run)
                )
            found |= {name.run} if is_other else set()
        return sorted(found)

    def at_step(self, step: int) -> Checkpoint:
        """Return the newest complete checkpoint of ``step``.

        Raises:
            DataError: there is none, or it is incomplete or damaged; the message lists other steps.
        """
        names = self.names()
        reason = ""
        for name in (n for n in names if n.step == step):
            try:
                return self.open(name)
            except StoreFailure:
                raise
            except DataError as e:
                reason = reason or f" that is complete: {e}"
        steps = sorted({n.step for n in names if n.step != step})
        others = f"others are of steps {_join_numbers(steps[-8:])}" if steps else "there is no other"
        raise DataError(f"{self.file_system} has no checkpoint of step {step}{reason}; {others}")

    @retried
    def verify(self, checkpoint: Checkpoint) -> None:
        """Read every byte; raise :class:`DataError` if a tensor is damaged."""
        for part in range(checkpoint.name.parts):
            for _ in self._read_tensors(checkpoint, part):
                pass

    @retried
    def shared(self, checkpoint: Checkpoint) -> FlatState:
        """Read and verify the state that all agents shared; raise :class:`DataError` if it is damaged."""
        tensors: list[Tensor] = [torch.empty(0, device="cpu")] * len(tensor_entries(checkpoint.metadata))
        for part in range(checkpoint.name.parts):
            for stored, x in self._read_tensors(checkpoint, part, "shared"):
                tensors[stored.number] = x
        return FlatState(checkpoint.metadata, tensors)

    @retried
    def own(self, checkpoint: Checkpoint, part: int) -> FlatState:
        """Read and verify the own state of agent ``part``; raise :class:`DataError` if it is damaged."""
        if not 0 <= part < checkpoint.name.parts:
            raise DataError(
                f"the checkpoint of step {checkpoint.step} has {checkpoint.name.parts} parts, but no part {part}"
            )
        tensors = sorted(
            ((s.number, x) for s, x in self._read_tensors(checkpoint, part, "own")), key=lambda pair: pair[0]
        )
        metadata = bytes(checkpoint.parts[part].own)
        if [number for number, _ in tensors] != list(range(len(tensor_entries(metadata)))):
            raise DataError(
                f"part {part} of {self.file_system}/{checkpoint.name} does not contain all of its agent's own state"
            )
        return FlatState(metadata, [x for _, x in tensors])

    @retried
    def prune(self) -> list[CheckpointName]:
        """Remove the checkpoints that ``keep`` does not keep, and return them. The last complete one always stays.

        One agent calls it. Only checkpoints of this run and of those that it continues are removed, with the uploads
        that killed agents have left unfinished.
        """
        origin = run_records.read_origin(self.file_system, self._run_name()) or run_records.Origin()
        others = self.other_trainings(self.run)
        if others and not self._has_warned:
            self.warn(
                f"another training also saves at {self.file_system} ({', '.join(others)}): use a location of its own "
                "for each training, or none can resume from there"
            )
        self._has_warned = bool(others)
        names = [
            name
            for name in self.names()
            if name.run == self.run or (str(name) in origin.earlier and name.run not in others)
        ]
        removed = list(self.keep.to_delete(names, self._is_incomplete, self._is_complete))
        for name in removed:
            for file in self.file_system.list_folder(str(name)):
                if file.endswith(".json"):
                    # Manifests go first: if this is interrupted, the rest is incomplete, not damaged.
                    self.file_system.remove(f"{name}/{file}")
            self.file_system.remove(str(name))
            if name.run != self.run and self.file_system.list_folder(name.run).keys() <= run_records.RECORD_FILES:
                self.file_system.remove(name.run)
        self.file_system.abort_uploads(lambda path: self._is_abandoned(path, {self.run, *origin.runs}, names))
        return removed

    @retried
    def has_all_parts(self, name: CheckpointName) -> bool:
        """Whether all agents have finished writing this checkpoint."""
        return not any(storage._is_incomplete(name) for storage in self._storages)

    def _is_abandoned(self, path: str, runs: Container[str], names: Sequence[CheckpointName]) -> bool:
        """Whether a file belongs to a checkpoint of this training that is older than a finished one of ``names``."""
        run, _, rest = path.partition("/")
        name = CheckpointName.parse(run, rest.partition("/")[0])
        if name is None or not (run in runs or training_of(run) == training_of(self.run)):
            return False
        return any(newer > name and not self._is_incomplete(newer) for newer in names)

    def _run_name(self) -> str:
        if not self.run:
            raise UsageError("these checkpoints were opened only to read; to write, pass the name of the run")
        return self.run

    def _record_if_complete(self, name: CheckpointName) -> None:
        """Record once that this run has a complete checkpoint, if this agent was the last to write its part."""
        with suppress(DataError):  # the checkpoint is complete all the same
            if not self._has_recorded and not self._is_incomplete(name):
                run_records.record_complete(self.file_system, name.run)
                self._has_recorded = True

    def _is_incomplete(self, name: CheckpointName) -> bool:
        return bool(_missing_parts(name, self.file_system.list_folder(str(name))))

    def _is_complete(self, name: CheckpointName) -> bool:
        try:
            for storage in self._storages:
                storage.open(name)
        except StoreFailure:
            raise
        except DataError:
            return False
        return True

    def _read_manifest(self, name: CheckpointName, part: int, sizes: dict[str, int]) -> Manifest:
        with self.file_system.open(_manifest_path(name, part)) as file:
            length = min(sizes[f"part-{part}.json"], MAX_MANIFEST_BYTES + 1)
            manifest = read_manifest(safetensors_file.read_exactly(file, length))
        if (manifest.run, manifest.step, manifest.parts, manifest.part) != (name.run, name.step, name.parts, part):
            raise DataError(
                f"the manifest of its part {part} is that of part {manifest.part} of {manifest.parts} of step "
                f"{manifest.step}"
            )
        if safetensors_file.file_size(manifest.tensors) != manifest.nbytes:
            raise DataError(f"the manifest of its part {part} is inconsistent: the size of its tensors is wrong")
        for path, stored in _tensor_files(name, manifest):
            file_name, expected = path.rpartition("/")[2], safetensors_file.file_size(stored)
            if (size := sizes.get(file_name)) != expected:
                problem = "is missing" if size is None else f"has {size} bytes instead of {expected}"
                raise DataError(f"{file_name} {problem}")
        return manifest

    def _read_tensors(
        self, checkpoint: Checkpoint, part: int, state: Literal["shared", "own", ""] = ""
    ) -> Iterator[tuple[safetensors_file.StoredTensor, Tensor]]:
        for path, stored in _tensor_files(checkpoint.name, checkpoint.parts[part]):
            try:
                with self.file_system.open(path) as file:
                    yield from safetensors_file.read_tensors(file, stored, state=state)
            except StoreFailure:
                raise
            except DataError as e:
                raise DataError(f"{path}: {e}") from e


def write_arriving(storage: CheckpointStorage, part: Part, own_states: OwnStates) -> None:
    """Write a part with the next of these states as its own. They arrive only once, so no request is repeated."""
    storage._write(part.with_own_state(own_states), own_states)  # noqa: SLF001  (it is not for users)


def check_agreement(storage: CheckpointStorage, name: CheckpointName) -> None:
    """Raise DataError if the agents have saved different objects in this complete checkpoint, so it cannot be read."""
    try:
        sizes = storage.file_system.list_folder(str(name))
        first, *others = (storage._read_manifest(name, part, sizes) for part in range(name.parts))  # noqa: SLF001
    except DataError, KeyError:  # (another agent may have removed it)
        return
    for other in others:
        if scripts_disagree(first, other):
            raise DataError(
                f"it could not be read again, because an object that was given to prepare() has different states on "
                f"ranks 0 and {other.part}. Keep values that differ by agent out of its state_dict()"
            )


def _tensor_files(
    name: CheckpointName, manifest: Manifest
) -> Iterator[tuple[str, Sequence[safetensors_file.StoredTensor]]]:
    """Yield the path of each file with tensors that a part has, and what is in it."""
    yield _tensors_path(name, manifest.part), manifest.tensors
    if manifest.frozen:
        yield _frozen_path(name, manifest.part), manifest.frozen


def _frozen_path(name: CheckpointName, part: int) -> str:
    return f"{name}/part-{part}.frozen.safetensors"


def _tensors_path(name: CheckpointName, part: int) -> str:
    return f"{name}/part-{part}.safetensors"


def _manifest_path(name: CheckpointName, part: int) -> str:
    return f"{name}/part-{part}.json"


def _missing_parts(name: CheckpointName, files: Container[str]) -> list[int]:
    return [part for part in range(name.parts) if f"part-{part}.json" not in files]


def _join_numbers(numbers: Sequence[int]) -> str:
    return ", ".join(map(str, numbers[:8])) + (", …" if len(numbers) > 8 else "")
