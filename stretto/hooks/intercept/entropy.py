"""Gives the generators that NumPy creates without a seed the same seeds at each start of a script."""

from __future__ import annotations

import os
import random
from types import ModuleType
from typing import Any, Final

from ..shared.import_watch import when_imported
from ..shared.seeds import derive_seed
from .patch import Function, replace

_MAX_GENERATORS: Final = 16


class Entropy:
    """The source of those seeds.

    Attributes:
        count: how many it has given out.
        generators: the first ones that ``default_rng()`` has returned, while it ``is_collecting``.
        has_python_seed: whether the script has called ``random.seed()`` with one before it imported torch.
    """

    def __init__(self) -> None:
        self.count = 0
        self.generators: list[Any] = []
        self.is_collecting = True
        self.has_python_seed = False

    def install(self, seed: int) -> None:
        self._seed = seed
        self._pid = os.getpid()
        when_imported("numpy.random", self._patch)
        seed_python = random.seed
        replace(random, "seed", self._seed_python)
        when_imported("torch", lambda _: setattr(random, "seed", seed_python))

    def _seed_python(self, original: Function, /, a: Any = None, version: int = 2) -> None:
        self.has_python_seed = a is not None
        original(a, version)

    def _patch(self, module: ModuleType) -> None:
        replace(module.bit_generator, "randbits", self._draw)
        replace(module, "default_rng", self._create)

    def _draw(self, original: Function, bits: int) -> Any:
        """Forked workers would all draw the same ones."""
        if os.getpid() != self._pid:
            return original(bits)
        self.count += 1
        return random.Random(derive_seed(self._seed, self.count)).getrandbits(bits)

    def _create(self, original: Function, /, *args: Any, **kwargs: Any) -> Any:
        generator = original(*args, **kwargs)
        if self.is_collecting and len(self.generators) < _MAX_GENERATORS:
            self.generators.append(generator)
        return generator


ENTROPY: Final = Entropy()
