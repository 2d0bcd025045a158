"""Keeps tensors for later, without holding memory of a device that the script alone would have freed.

While the script uses a tensor's memory, keeping it costs nothing. Afterward it is *parked*: its values wait on the
host. So a constant mask, or a view of a data set on the device, is never copied.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from traceback import clear_frames
from typing import Any, Final
from weakref import WeakSet, WeakValueDictionary, ref

import torch
from torch import Tensor

from ..shared.devices import accelerator_in_use, wait_for
from ..shared.torch_internals import count_users

_SMALL_BYTES: Final = 1 << 16
_MOST_PINNED_BYTES: Final = 1 << 30
"""PyTorch rounds pinned memory up to a power of two, and never returns it."""
_pinned = WeakValueDictionary[int, Tensor]()


def copy_to_host(x: Tensor) -> Tensor:
    """Begin a copy. Wait for the device before reading it."""
    if x.is_cuda:  # A prefetcher's stream must not reuse the memory meanwhile.
        x.record_stream(torch.cuda.current_stream(x.device))
    if x.nbytes + sum(other.nbytes for other in _pinned.values()) > _MOST_PINNED_BYTES:
        return x.cpu()
    on_host = x.to("cpu", non_blocking=True)
    _pinned[id(on_host)] = on_host
    return on_host


def can_park(x: Tensor) -> bool:
    if type(x) is not Tensor or x.is_cpu or x.device.type != accelerator_in_use():
        return False
    return x.layout is torch.strided and not (x.is_nested or x.is_quantized or x.is_complex() or x.is_neg())


@contextmanager
def giving_back() -> Iterator[None]:
    """Surround the return of the script's own tensors. It must not go on without them, whatever it catches."""
    try:
        yield
    except RuntimeError as error:
        raise SystemExit(f"stretto: the script's tensors cannot return to their device: {error}") from error


class Held:
    """A kept ``tensor``. It always counts its writes, but has its shape and values only after ``Parking.fetch()``."""

    def __init__(self, x: Tensor) -> None:
        self.tensor = x
        self.memory: _Memory | None = None
        self.find_original: Callable[[], Tensor | None] = lambda: None

    def share(self) -> Tensor:
        """Return a tensor that keeps the memory on its device, as a graph must."""
        return self.tensor if self.memory is None else _make_alias(self.tensor)


def _make_alias(x: Tensor) -> Tensor:
    with torch.inference_mode(x.is_inference()):
        alias = x.detach()
    vars(alias).update(vars(x))
    return alias


def unwrap(x: Any) -> Any:
    return x.tensor if type(x) is Held else x


class _Memory:
    """One storage, and the kept tensors that view it."""

    def __init__(self, storage: torch.UntypedStorage) -> None:
        self._device = storage.device
        self._bytes = torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
        self._parked: list[tuple[Tensor, int | torch.SymInt, torch.Size, tuple[int, ...]]] = []
        self.nbytes = storage.nbytes()
        self.holders = WeakSet[Held]()

    @property
    def address(self) -> int:
        return id(self._bytes.untyped_storage())

    @property
    def is_abandoned(self) -> bool:
        """Whether its only users are the holders, ``_bytes`` and the storage's Python object."""
        return count_users(self._bytes.untyped_storage()) == len(self.holders) + 2

    def park(self) -> None:
        self._bytes = copy_to_host(self._bytes)
        for x in (one.tensor for one in self.holders):
            self._parked.append((x, x.storage_offset(), x.shape, x.stride()))
            with torch.inference_mode(x.is_inference()):
                x.data = x.new_empty(0)

    def fetch(self) -> None:
        if self._parked:
            wait_for(self._device)
            self._bytes = self._bytes.to(self._device)
        while self._parked:
            x, offset, shape, strides = self._parked.pop()
            with torch.inference_mode(x.is_inference()):
                x.data = x.new_empty(0).set_(self._bytes.untyped_storage(), offset, shape, strides)


class Parking:
    """The kept tensors of one feature. Up to ``budget`` bytes stay on their devices all the same."""

    def __init__(self, budget: int = 0) -> None:
        self._budget = budget
        self._on_device = WeakValueDictionary[int, _Memory]()
        self._subclassed = WeakSet[Held]()  # A promise may yet become a plain tensor.

    def hold(self, x: Tensor) -> Held:
        held = Held(x)
        if type(x) is Tensor:
            self._adopt(held)
        else:
            self._subclassed.add(held)
        return held

    def _adopt(self, held: Held) -> None:
        if not can_park(x := held.tensor) or x.requires_grad:
            return
        if (storage := x.untyped_storage()).nbytes() > _SMALL_BYTES and storage.resizable():  # (else it is borrowed)
            held.tensor = _make_alias(x)
            held.find_original = ref(x)
            held.memory = self._on_device[id(storage)] = self._on_device.get(id(storage)) or _Memory(storage)
            held.memory.holders.add(held)

    def make_room(self) -> None:
        """Park what the script has dropped."""
        if self._on_device or self._subclassed:
            self.fetch(())

    @contextmanager
    def borrowing(self, inputs: set[Held]) -> Iterator[None]:
        """Inside, memory that has no other holders than these may be parked although the script still has it."""
        self.make_room()
        borrowed: dict[int, Held] = {}
        for memory in [one for one in self._on_device.values() if inputs.issuperset(one.holders)]:
            for x in [held.find_original() for held in memory.holders]:
                if x is not None and id(x) not in borrowed and id(x.untyped_storage()) == memory.address:
                    borrowed[id(x)] = held = Held(x)
                    held.memory = memory
                    memory.holders.add(held)
        try:
            yield
        except Exception as error:
            clear_frames(error.__traceback__)  # After a lack of memory, they hold the activations.
            raise
        finally:
            with giving_back():
                self.fetch(borrowed.values())

    def fetch(self, values: Iterable[object]) -> None:
        """Bring back the kept tensors among these values, in exchange for the others."""
        for held in [one for one in self._subclassed if type(one.tensor) is Tensor]:
            self._subclassed.remove(held)
            self._adopt(held)
        needed = {x.memory for x in values if type(x) is Held and x.memory is not None}
        room = self._budget
        for address, memory in list(self._on_device.items()):
            if memory not in needed and memory.is_abandoned and (room := room - memory.nbytes) < 0:
                del self._on_device[address]
                memory.park()
        for memory in needed:
            memory.fetch()
            self._on_device[memory.address] = memory


@contextmanager
def parked(tensors: Iterable[Tensor]) -> Iterator[None]:
    """Inside, these tensors of the script are empty and wait on the host, unless others share their memory."""
    parking = Parking()
    held = set(map(parking.hold, tensors))
    for device in {one.tensor.device for one in held if one.memory is not None}:
        torch.get_device_module(device).synchronize(device)  # A prefetcher's stream may still write one.
    with parking.borrowing(held):
        parking.make_room()
        yield
