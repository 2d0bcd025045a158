"""Runs the coroutines of synchronizers in a training process.

Synchronizers are coroutines, so that forecasts can run thousands of them in virtual time. A training process has
nothing else to do while it waits for an exchange. So all that a synchronizer awaits there blocks until it is done.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from typing import Any

import torch


class Blocking[T]:
    """An awaitable that calls ``wait()`` instead of suspending the coroutine."""

    def __init__(self, wait: Callable[[], T]) -> None:
        self._wait = wait

    def __await__(self) -> Generator[None, None, T]:
        yield from ()
        return self._wait()


def run_blocking[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to its end, with gradients off. It may await only :class:`Blocking` objects."""
    try:
        with torch.no_grad():
            coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise RuntimeError("run_blocking(): the coroutine awaits something that does not block")
