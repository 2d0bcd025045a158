"""Reads and writes the generators from which a script draws, each under a name that a restart gives it too."""

from __future__ import annotations

import base64
import ctypes
import json
import random
from array import array
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from ..intercept.entropy import ENTROPY
from ..shared.generator_states import USED_DEVICES
from ..shared.optional_numpy import HAS_NUMPY, np

KINDS: Final = (random.Random, torch.Generator, *((np.random.Generator, np.random.RandomState) if HAS_NUMPY else ()))
_SEED_BYTES: Final = 8
"""The state of PyTorch's CPU generator begins with the seed. See ``random_streams`` for its use."""
_TWISTER_WORDS: Final = 624
_KEPT_LOADERS: Final = 6


class Generators:
    """The generators of this process.

    Attributes:
        of_threads: by its fetcher, the names of those from which a thread draws as it loads. They are not written,
            since the thread is ahead of the loop by chance. A replay loads all its batches, which keeps them right.
    """

    def __init__(self) -> None:
        self._of_loaders: dict[int, dict[str, Any]] = {}
        self.of_threads = WeakKeyDictionary[Any, set[str]]()

    def add(self, loader: int, found: Mapping[str, Any]) -> None:
        """Follow these generators of a loader's dataset, in place of its earlier ones."""
        others = [item for item in self._of_loaders.items() if item[0] != loader]
        own = {f"loader {loader}{path}": generator for path, generator in found.items()}
        self._of_loaders = dict([*others[-_KEPT_LOADERS:], (loader, own)])

    def forget_loaders(self) -> None:
        self._of_loaders = {}
        self.of_threads.clear()

    def peek(self, *, with_devices: bool = False) -> dict[str, Any]:
        """Return the states of the global ones, in a form that is quick to get and to compare."""
        return {name: peek(one) for name, one in list_global(with_devices=with_devices).items()}

    def read(self, *, with_devices: bool = False) -> dict[str, str]:
        return {name: encode(peek(one)) for name, one in self._list(with_devices=with_devices).items()}

    def write(self, states: Mapping[str, str]) -> None:
        found = self._list(with_devices=any(name.startswith("device") for name in states))
        for name in states.keys() & found.keys():
            if not self.is_of_thread(name):
                write(found[name], states[name])

    def is_of_thread(self, name: str) -> bool:
        return any(name in names for names in list(self.of_threads.values()))

    def _list(self, *, with_devices: bool) -> dict[str, Any]:
        found = list_global(with_devices=with_devices)
        return found | {name: one for own in self._of_loaders.values() for name, one in own.items()}


GENERATORS: Final = Generators()


def list_global(*, with_devices: bool = False) -> dict[str, Any]:
    found: dict[str, Any] = {"python": random, "cpu": torch, "seeds": ENTROPY}
    if HAS_NUMPY:
        found["numpy"] = np.random
        found |= {f"default_rng {number}": one for number, one in enumerate(ENTROPY.generators)}
    if with_devices:
        found |= {f"device {number}": one for number, one in enumerate(USED_DEVICES.list_generators())}
    return found


def peek(generator: Any) -> Any:
    if generator is ENTROPY:
        return ENTROPY.count
    if generator is random or isinstance(generator, random.Random):
        return generator.getstate()
    if generator is torch:
        return bytes(_SEED_BYTES) + to_bytes(torch.get_rng_state())[_SEED_BYTES:]
    if isinstance(generator, torch.Generator):
        return to_bytes(generator.get_state())
    if hasattr(generator, "get_rng_state"):
        return to_bytes(generator.get_rng_state())
    is_legacy = not isinstance(generator, np.random.Generator)
    return _without_arrays(generator.get_state(legacy=False) if is_legacy else generator.bit_generator.state)


def encode(state: Any) -> str:
    """Return as text what :func:`peek` has returned."""
    if isinstance(state, tuple):
        version, words, gauss = state
        state = version, array("I", words).tobytes(), gauss
    return json.dumps(state, default=lambda raw: {"bytes": base64.b64encode(raw).decode()})


def write(generator: Any, text: str) -> None:
    """Give a generator an encoded state, unless that is of another algorithm."""
    state = json.loads(text, object_hook=_decode)
    if generator is ENTROPY:
        ENTROPY.count = state
    elif generator is random or isinstance(generator, random.Random):
        generator.setstate((state[0], tuple(array("I", state[1])), state[2]))
    elif isinstance(state, bytes):
        _write_pytorchs(generator, state)
    elif peek(generator)["bit_generator"] != state["bit_generator"]:
        return
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    else:
        generator.set_state(state)


def _write_pytorchs(generator: Any, raw: bytes) -> None:
    if generator is torch:
        raw = to_bytes(torch.get_rng_state())[:_SEED_BYTES] + raw[_SEED_BYTES:]
    state = torch.frombuffer(bytearray(raw), dtype=torch.uint8)
    (generator.set_state if isinstance(generator, torch.Generator) else generator.set_rng_state)(state)


@contextmanager
def keeping(generators: Iterable[Any]) -> Iterator[None]:
    """Afterward, these are as before."""
    states = [(one, peek(one)) for one in generators]
    try:
        yield
    finally:
        for one, state in states:
            if peek(one) != state:
                write(one, encode(state))


def count_draws(before: Any, after: Any) -> int:
    """Return a number that is the same for equal amounts of draws, and rarely for others."""
    return (_find_position(after) - _find_position(before)) % _TWISTER_WORDS


def _find_position(state: Any) -> int:
    """Return that in the words of a Mersenne Twister, or the offset of a device's Philox."""
    if isinstance(state, bytes):
        return int.from_bytes(state[_SEED_BYTES : _SEED_BYTES + 4], "little")
    if isinstance(state, dict):
        return int(state["state"].get("pos", 0))
    return int(state[1][-1] if isinstance(state, tuple) else state)


def to_bytes(state: Tensor) -> bytes:
    return ctypes.string_at(state.data_ptr(), state.nbytes)


def _without_arrays(state: Any) -> Any:
    if isinstance(state, np.ndarray):
        return {"dtype": state.dtype.str, "words": state.tobytes()}
    return {key: _without_arrays(x) for key, x in state.items()} if isinstance(state, dict) else state


def _decode(value: dict[str, Any]) -> Any:
    if "bytes" in value:
        return base64.b64decode(value["bytes"])
    return np.frombuffer(value["words"], value["dtype"]) if "words" in value else value
