"""Notices code that seeds a generator, or asks the system for random bytes."""

from __future__ import annotations

import os
import random
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from .patch import Function, replaced


@contextmanager
def watching_seeds(on_seed: Callable[[], None]) -> Iterator[None]:
    """Inside, each such call is reported."""

    def report(original: Function, /, *args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            on_seed()
        return original(*args, **kwargs)

    with ExitStack() as undo:
        undo.enter_context(replaced(os, urandom=report))
        undo.enter_context(replaced(random, seed=report, _urandom=report))
        undo.enter_context(replaced(random.Random, seed=report))
        undo.enter_context(replaced(torch, seed=report, manual_seed=report))
        if (numpy := sys.modules.get("numpy.random")) is not None:
            undo.enter_context(replaced(numpy, seed=report))
        yield
