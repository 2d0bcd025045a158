"""One agent's part of a checkpoint, and the manifest that describes it.

All agents have the same weights, so each writes some of the tensors. Each also writes its own state (random generators,
error-feedback residuals). The manifest is written last: if it exists, the part is complete.
"""

from __future__ import annotations

import hashlib
import heapq
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from importlib.metadata import PackageNotFoundError, version
from typing import Any, Final, Literal, Protocol, Self

import msgspec
import torch
from torch import Tensor

from stretto.checkpoint.safetensors_file import StoredTensor, sort_for_file
from stretto.checkpoint.state_tree import FlatState, dtype_named, encoded_items, refers_to_tensors, tensor_entries
from stretto.core.decoding import decode_json
from stretto.core.devices import CPU
from stretto.core.storages import byte_view
from stretto.errors import DataError, UsageError

FORMAT: Final = 1
MAX_MANIFEST_BYTES: Final = 64 << 20
"""The largest manifest: about 250,000 tensors, with the optimizer's state of each parameter."""
_LENGTH_BYTES: Final = 8
_LOCAL_STEPS: Final = ["beside", "Loose"]
"""The item of the shared state that marks a strategy with local steps."""
_ADVANCED_BY_SCRIPT: Final = ("counted", "stateful", "loop_end")
"""The keys of the shared state with step counts, schedulers and learning rates."""


class OwnStates(Protocol):
    """The own states of several agents while they arrive, one after the other, each as :func:`to_stream` gives it."""

    def read(self, nbytes: int) -> Iterator[memoryview]:
        """Yield the next bytes in pieces, each valid until the next one. Raise DataError if they never come."""
        ...

    def close(self) -> None:
        """No further bytes will be read."""
        ...


@dataclass(frozen=True, slots=True)
class Part:
    """What one agent writes of a checkpoint. Created by :func:`create_part`.

    Attributes:
        step: the training step.
        part, parts: the number of this part, out of how many.
        shared: metadata of the state that all agents have in common.
        own: metadata of this agent's own state.
        tensors: the tensors to write, of both.
        frozen: further shared tensors, which seldom change. They have a file of their own.
        frozen_id: equal for two parts only if these tensors are.
        frozen_is_copy: False if they are those of the model, which the script may change.
        is_asynchronous: the agents' scripts may be at different places. Then the plain values in ``shared`` may differ
            between parts, and those of part 0 count.
    """

    step: int
    part: int
    parts: int
    shared: bytes
    own: bytes
    tensors: tuple[tuple[StoredTensor, Tensor], ...]
    frozen: tuple[tuple[StoredTensor, Tensor], ...] = ()
    frozen_id: str = ""
    frozen_is_copy: bool = False
    is_asynchronous: bool = False

    @property
    def nbytes(self) -> int:
        return sum(s.nbytes for s, _ in (*self.tensors, *self.frozen))

    def copy(self, *, frozen: bool = True) -> Self:
        """Return a copy with copied tensors in CPU memory, so that training can continue with the originals.

        Args:
            frozen: whether the frozen tensors are copied too.
        """
        tensors = tuple((s, x.to(CPU, copy=True)) for s, x in self.tensors)
        copied = tuple((s, x.to(CPU, copy=True) if frozen else x) for s, x in self.frozen)
        return replace(self, tensors=tensors, frozen=copied, frozen_is_copy=frozen)

    def with_own_state(self, states: OwnStates) -> Self:
        """Return this part with the next of these states as its own. Its tensors have no data: that follows there."""
        length = int.from_bytes(b"".join(map(bytes, states.read(_LENGTH_BYTES))), "little")
        _check_size(self, length)
        metadata = b"".join(map(bytes, states.read(length)))
        empty = [torch.empty(0, dtype=dtype_named(entry.dtype), device="cpu") for entry in tensor_entries(metadata)]
        own = _stored_tensors("own", FlatState(metadata, empty), range(len(empty)))
        return replace(self, own=metadata, tensors=tuple(sort_for_file([*self.tensors, *own])))


def to_stream(own: FlatState) -> list[Tensor]:
    """Return an agent's own state as pieces of uint8: the metadata after its length, and the tensors in file order."""
    head = bytearray(len(own.metadata).to_bytes(_LENGTH_BYTES, "little") + own.metadata)
    stored = sort_for_file(_stored_tensors("own", own, range(len(own.tensors))))
    return [torch.frombuffer(head, dtype=torch.uint8), *(byte_view(x.detach()) for _, x in stored)]


class Manifest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The content of a part, as stored beside its tensors.

    Attributes:
        run: the name of the run.
        step, part, parts, shared, own, is_asynchronous: as in :class:`Part`.
        stretto, torch: versions of the packages that wrote it.
        nbytes: the size of the file with the tensors.
        tensors: the tensors in this file.
        frozen: those in the file with frozen tensors, if there is one.
    """

    run: str
    step: int
    part: int
    parts: int
    stretto: str
    torch: str
    nbytes: int
    shared: msgspec.Raw
    own: msgspec.Raw
    tensors: tuple[StoredTensor, ...]
    frozen: tuple[StoredTensor, ...] = ()
    is_asynchronous: bool = False


class _Envelope(msgspec.Struct):
    format: int
    digest: str = ""
    manifest: msgspec.Raw = msgspec.Raw()


def belong_together(first: Manifest, other: Manifest) -> bool:
    """Return whether two parts describe the same shared state.

    With local steps, each script advances its own step count and schedulers, so these may differ. The members, the
    ledger and all else must be equal: the part of an agent that was cut off has other weights.
    """
    one, two = bytes(first.shared), bytes(other.shared)
    if one == two:
        return True
    if tensor_entries(one) != tensor_entries(two):
        return False
    items = _common_items(one)
    return other.is_asynchronous or (_LOCAL_STEPS in items and items == _common_items(two))


def scripts_disagree(first: Manifest, other: Manifest) -> bool:
    """Return whether two parts of the same training do not belong together only because of the scripts' objects."""
    if belong_together(first, other):
        return False
    one, two = (encoded_items(bytes(part.shared)) for part in (first, other))
    different = {key for key, x in one if [key, x] not in two}
    return "stateful" in different and different <= set(_ADVANCED_BY_SCRIPT)


def _common_items(metadata: bytes) -> list[Any]:
    """Return the items that must be equal. Those include each object with tensors, since any agent may write these."""
    return [
        [key, list(filter(refers_to_tensors, x)) if key in _ADVANCED_BY_SCRIPT and isinstance(x, list) else x]
        for key, x in encoded_items(metadata)
    ]


def assign_tensors(sizes: Sequence[int], parts: int) -> tuple[tuple[int, ...], ...]:
    """Distribute tensors of ``sizes`` bytes over the parts; return their indices by part.

    The largest go first, each to the part with the fewest bytes, so no part exceeds the mean by more than one tensor.
    The result depends only on the arguments, so all agents compute the same.
    """
    loads = [(0, p) for p in range(parts)]
    assigned: list[list[int]] = [[] for _ in range(parts)]
    for i in sorted(range(len(sizes)), key=lambda i: (-sizes[i], i)):
        load, p = loads[0]
        assigned[p].append(i)
        heapq.heapreplace(loads, (load + sizes[i], p))
    return tuple(tuple(sorted(indices)) for indices in assigned)


def create_part(
    step: int, part: int, parts: int, *, shared: FlatState, own: FlatState, frozen: Mapping[int, int] | None = None
) -> Part:
    """Return what one agent writes: its share of the tensors in ``shared``, and everything in ``own``.

    ``shared`` must be equal on all agents. Tensors are not copied.

    Args:
        frozen: a fingerprint of each shared tensor that seldom changes, by its number.

    Raises:
        UsageError: there cannot be such a part or step.
    """
    if step < 0 or not 0 <= part < parts:
        raise UsageError(f"no checkpoint of step {step} has a part {part} of {parts}")
    frozen = frozen or {}
    indices = _share_of(shared, [i for i in range(len(shared.tensors)) if i not in frozen], part, parts)
    stored = _stored_tensors("shared", shared, indices) + _stored_tensors("own", own, range(len(own.tensors)))
    kept = sort_for_file(_stored_tensors("shared", shared, _share_of(shared, sorted(frozen), part, parts)))
    frozen_id = _checksum(msgspec.json.encode([(s.name, s.dtype, s.shape, frozen[s.number]) for s, _ in kept]))
    return Part(step, part, parts, shared.metadata, own.metadata, tuple(sort_for_file(stored)), tuple(kept), frozen_id)


def _share_of(shared: FlatState, numbers: Sequence[int], part: int, parts: int) -> list[int]:
    """Return which of the tensors with these numbers are in this part."""
    return [numbers[i] for i in assign_tensors([shared.tensors[number].nbytes for number in numbers], parts)[part]]


def encode_manifest(part: Part, run: str, nbytes: int, checksums: Sequence[str]) -> bytes:
    """Return the manifest of ``part`` as text.

    Args:
        run: the name of the run.
        nbytes: the size of the file with the tensors.
        checksums: of the tensors, in the order of ``part.tensors`` and then of ``part.frozen``.

    Raises:
        DataError: the manifest is longer than :data:`MOST`.
    """
    _check_size(part, len(part.shared) + len(part.own))
    pairs = zip((*part.tensors, *part.frozen), checksums, strict=True)
    stored = tuple(msgspec.structs.replace(s, checksum=checksum) for (s, _), checksum in pairs)
    content = msgspec.json.encode(
        Manifest(
            run=run,
            step=part.step,
            part=part.part,
            parts=part.parts,
            stretto=_package_version(),
            torch=str(torch.__version__),
            nbytes=nbytes,
            shared=msgspec.Raw(part.shared),
            own=msgspec.Raw(part.own),
            tensors=stored[: len(part.tensors)],
            frozen=stored[len(part.tensors) :],
            is_asynchronous=part.is_asynchronous,
        )
    )
    text = msgspec.json.encode(_Envelope(FORMAT, _checksum(content), msgspec.Raw(content)))
    _check_size(part, len(text))
    return text


def _check_size(part: Part, nbytes: int) -> None:
    if nbytes > MAX_MANIFEST_BYTES:
        raise DataError(
            f"the state has {len(part.tensors):,} tensors and {nbytes >> 20} MB of other values, and at most "
            f"{MAX_MANIFEST_BYTES >> 20} MB of these can be saved: store numbers in tensors, and use fewer tensors"
        )


def read_manifest(text: bytes) -> Manifest:
    """Decode the text of :func:`encode_manifest`.

    Raises:
        DataError: it is damaged or incomplete, or has another format.
    """
    if len(text) > MAX_MANIFEST_BYTES:
        raise DataError(f"its manifest is damaged: it has more than {MAX_MANIFEST_BYTES >> 20} MB, the maximum size")
    try:
        envelope = decode_json(text, _Envelope)
        if envelope.format != FORMAT:
            raise DataError(
                f"it has format {envelope.format}, but this version of Stretto reads format {FORMAT}; "
                "use the version that wrote it"
            )
        content = bytes(envelope.manifest)
        if _checksum(content) != envelope.digest:
            raise DataError("its manifest is damaged: its checksum is wrong")
        return decode_json(content, Manifest)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as e:
        raise DataError(f"its manifest is damaged or incomplete: {e}") from e


def _stored_tensors(
    state: Literal["shared", "own"], flat: FlatState, numbers: Iterable[int]
) -> list[tuple[StoredTensor, Tensor]]:
    entries = tensor_entries(flat.metadata)
    return [
        (StoredTensor(state, i, entries[i].name, entries[i].dtype, entries[i].memory_shape), flat.tensors[i])
        for i in numbers
    ]


def _checksum(content: bytes) -> str:
    return hashlib.blake2b(content, digest_size=16).hexdigest()


def _package_version() -> str:
    try:
        return version("stretto")
    except PackageNotFoundError:
        return "not installed"
