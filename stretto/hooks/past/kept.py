"""The tensors that a loop makes or changes itself, and still holds: a moving average, a best model, its predictions.

A replay makes the same calls as the loop did, but with other weights and with stand-ins. So each result gets a *label*
from the call that has made or written it, and the restarted script's tensor with that label gets the saved values.
The label of the second of five ``lerp_`` calls after update 48 is ``48 lerp_ 2/5``. If the replay makes six such calls
there, no label fits, and its tensors count as lost instead of getting each other's values.

Only weak references are kept. A replay has real memory for most tensors, and all views must see its new values, so
their storage is labeled. What follows from batches and outputs may be a stand-in there, so each such tensor is labeled.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final
from weakref import WeakSet, ref

import torch
from torch import Tensor, UntypedStorage, nn
from torch.utils.weak import WeakIdRef

from ..calls.call import ignores_values
from ..shared.torch_internals import has_storage, is_alive, local_tensor

# The bits of an origin: the kinds of tensors from which one was computed.
WEIGHTS: Final = 1
OUTPUTS: Final = 2
SAMPLES: Final = 4
RECORDED: Final = 8
"""Numbers that a replay gets from the record."""
COMPARED: Final = 16
"""Batches that the loop has used together with outputs, as labels are. It has not merely drawn those ahead."""
OTHER: Final = 32

LARGE: Final = 1 << 20
"""The bytes beyond which a tensor is saved only if a replay needs it."""
_MAX_LABELS: Final = 8
_MAX_OTHERS: Final = 100_000
"""Beyond so many, a loop is building a dataset, which a replay builds again."""


@dataclass(slots=True)
class _Calls:
    """The results of one function in one interval."""

    position: int
    name: str
    count: int = 0


@dataclass(slots=True)
class Entry:
    """A tensor or a storage that the loop has seen.

    Attributes:
        storage: None if the entry stands for the tensor.
        labels: the first and the latest ones. ``x.cpu()`` may be ``x`` in one start, and a copy in the next.
        is_written: whether the loop has changed it in place.
        is_replayed: whether a replay has last written it, and it has got no saved values since.
        is_trained: whether a model or an optimizer changes it, which the loop does not see.
    """

    tensor: Callable[[], Tensor | None]
    storage: Callable[[], UntypedStorage | None] | None
    origin: int
    labels: list[tuple[_Calls, int]] = field(default_factory=list)
    is_written: bool = False
    is_replayed: bool = False
    is_trained: bool = False

    @property
    def position(self) -> int:
        return self.labels[-1][0].position

    @property
    def call(self) -> tuple[str, int]:
        """What has last made or written it, whatever the interval."""
        calls, number = self.labels[-1]
        return calls.name, number

    @property
    def memory(self) -> int | None:
        """The ``id`` of the storage, also for a tensor."""
        if self.storage is not None:
            return id(self.storage())
        x = self.tensor()
        return None if x is None or (storage := find_storage(x)) is None else id(storage)

    def spell_labels(self) -> list[str]:
        return [f"{calls.position} {calls.name} {number}/{calls.count}" for calls, number in self.labels]

    def find_values(self) -> Tensor | None:
        """Return the tensor, or the bytes of the storage; None if that has died."""
        if self.storage is None:
            return self.tensor()
        if (storage := self.storage()) is None or not is_alive(storage):
            return None
        return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


class KeptTensors:
    """The labels and origins of a loop's living tensors. Call its methods without subclasses.

    Args:
        list_model: returns the storages of the modules and of the optimizers.
        is_replaying: tells whether the script is in a step that the run has made without it.

    Attributes:
        reused: the calls whose results the loop goes on to use after the next update.
    """

    def __init__(self, list_model: Callable[[], Iterable[UntypedStorage]], is_replaying: Callable[[], bool]) -> None:
        self.is_replaying = is_replaying
        self._list_model = list_model
        self._model: WeakSet[UntypedStorage] | None = None  # (a new storage may get the id of a freed gradient)
        self._tensors: dict[int, Entry] = {}
        self._storages: dict[int, Entry] = {}
        self._recorded: dict[int, object] = {}
        self._calls: dict[str, _Calls] = {}
        self.position = -1
        self.reused: set[tuple[str, int]] = set()

    def begin_interval(self, position: int) -> None:
        self.position = position
        self._calls = {}
        self.forget_model()

    def list_entries(self) -> Iterator[tuple[Entry, Tensor]]:
        """Yield the labeled entries with their values, the storages first."""
        for entry in (*self._storages.copy().values(), *self._tensors.copy().values()):
            if entry.labels and (values := entry.find_values()) is not None:
                yield entry, values

    # Origins

    def find_origin(self, x: Tensor) -> int:
        if (entry := self._tensors.get(id(x))) is not None:
            if entry.position != self.position:
                self.reused.add(entry.call)
            return entry.origin
        if id(x) in self._recorded:
            return RECORDED
        if (storage := find_storage(x)) is None:
            return OTHER
        if (entry := self._storages.get(id(storage))) is None:
            is_weight = isinstance(x, nn.Parameter) or (storage.nbytes() > LARGE and self.is_of_model(x))
            if not is_weight and storage.nbytes() <= LARGE:
                return OTHER
            entry = self._add_storage(x, storage, WEIGHTS if is_weight else OTHER)
        return entry.origin

    def add_trained(self, tensors: Iterable[Tensor]) -> None:
        """These count as weights. It would take too long to look for each small tensor in the model."""
        for x in tensors:
            if (storage := find_storage(x)) is not None:
                entry = self._storages.get(id(storage)) or self._add_storage(x, storage, WEIGHTS)
                entry.origin |= WEIGHTS
                entry.is_trained = True
                self._recorded.pop(id(x), None)

    def is_trained(self, x: Tensor) -> bool:
        entry = self._storages.get(id(find_storage(x)))
        return entry is not None and entry.is_trained

    def forget_model(self) -> None:
        """The script may have made or replaced some of its tensors."""
        self._model = None

    def is_of_model(self, x: Tensor) -> bool:
        """Return whether a tensor has the memory of a module or of an optimizer."""
        if self._model is None:
            self._model = WeakSet(self._list_model())
        return find_storage(x) in self._model

    def is_written(self, x: Tensor) -> bool:
        """Return whether the loop changes the memory of a tensor in place."""
        entry = self._storages.get(id(find_storage(x)))
        return entry is not None and entry.is_written

    def _combine_origins(self, name: str, args: Sequence[Any], inputs: list[Tensor]) -> int:
        origin = 0
        for x in inputs:
            if not ignores_values(name, args, [x]):
                origin |= self.find_origin(x)
        if origin & OUTPUTS and origin & SAMPLES:
            for entry in filter(None, map(self._tensors.get, map(id, inputs))):
                entry.origin |= COMPARED
        return origin or OTHER

    def trust(self, x: Tensor) -> None:
        """A replay has the true values of this tensor, so the save needs neither it nor what follows only from it."""
        key = id(x)
        self._tensors.pop(key, None)
        self._recorded[key] = ref(x, lambda _: self._recorded.pop(key, None))

    def forget(self, tensors: Iterable[Tensor]) -> None:
        """A replay gets these in another way."""
        for key in identify_storages(tensors):
            self._storages.pop(key, None)

    # The loop's calls

    def on_results(self, name: str, results: list[Tensor], origin: int) -> None:
        """The loop has got these tensors from a model or a loader."""
        for x in results:
            self._label_tensor(x, self._count(name), origin)

    def on_call(self, name: str, args: Sequence[Any], inputs: list[Tensor], results: list[Tensor]) -> None:
        """A function has returned these tensors."""
        origin = self._combine_origins(name, args, inputs) | (WEIGHTS if name == "grad" else 0)
        for x in results:
            label = self._count(name)
            if origin == RECORDED:
                self.trust(x)
            elif origin & (OUTPUTS | SAMPLES):
                self._label_tensor(x, label, origin)
            elif (storage := find_storage(x)) is not None and all(storage is not find_storage(y) for y in inputs):
                self._label_storage(x, storage, label, origin)

    def on_write(self, name: str, args: Sequence[Any], inputs: list[Tensor], targets: list[Tensor]) -> None:
        """A function has changed these tensors in place."""
        origin = self._combine_origins(name, args, inputs)
        for x in targets:
            label = self._count(name)
            self._recorded.pop(id(x), None)
            storage = find_storage(x)
            if storage is not None and (id(x) not in self._tensors or id(storage) in self._storages):
                self._label_storage(x, storage, label, origin, is_written=True)
            if origin & (OUTPUTS | SAMPLES) and not isinstance(x, nn.Parameter):
                self._label_tensor(x, label, origin)

    def _count(self, name: str) -> tuple[_Calls, int]:
        if (calls := self._calls.get(name)) is None:
            calls = self._calls[name] = _Calls(self.position, name)
        calls.count += 1
        return calls, calls.count

    def _label_tensor(self, x: Tensor, label: tuple[_Calls, int], origin: int) -> None:
        key = id(x)
        if (entry := self._tensors.get(key)) is None:
            entry = self._tensors[key] = Entry(WeakIdRef(x, lambda _: self._tensors.pop(key, None)), None, origin)
        self._add_label(entry, label, origin)

    def _label_storage(
        self, x: Tensor, storage: UntypedStorage, label: tuple[_Calls, int], origin: int, *, is_written: bool = False
    ) -> None:
        entry = self._storages.get(id(storage))
        if entry is None and origin == OTHER and len(self._storages) > _MAX_OTHERS:
            return
        entry = entry or self._add_storage(x, storage, origin)
        entry.is_written |= is_written
        self._add_label(entry, label, origin)

    def _add_storage(self, x: Tensor, storage: UntypedStorage, origin: int) -> Entry:
        key = id(storage)
        entry = Entry(WeakIdRef(x), ref(storage, lambda _: self._storages.pop(key, None)), origin)
        self._storages[key] = entry
        return entry

    def _add_label(self, entry: Entry, label: tuple[_Calls, int], origin: int) -> None:
        entry.origin |= origin
        entry.is_replayed = self.is_replaying()
        entry.labels.append(label)
        if len(entry.labels) > _MAX_LABELS:
            del entry.labels[1]


def find_storage(x: Tensor) -> UntypedStorage | None:
    """Return this rank's memory of a tensor, if it has any. PyTorch returns the same object as long as that lives."""
    if type(x) is not Tensor:
        x = local_tensor(x)
        if type(x).__torch_dispatch__ is not Tensor.__torch_dispatch__ or nn.parameter.is_lazy(x):
            return None
    return x.untyped_storage() if has_storage(x) else None


def identify_storages(tensors: Iterable[Tensor]) -> set[int]:
    """Return the ``id`` of their storages."""
    return {id(storage) for x in tensors if (storage := find_storage(x)) is not None}
