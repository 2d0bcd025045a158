"""Calls a function at the end of a backward pass, and tells whether the pass has ended with an exception instead."""

from __future__ import annotations

import weakref
from collections.abc import Callable

from stretto.core.torch_internals import call_after_backward


class BackwardEnd:
    """``on_end()`` is called at the end of each backward pass in which :meth:`expect` was called."""

    def __init__(self, on_end: Callable[[], object]) -> None:
        self._on_end = on_end
        self._callback: weakref.ref[Callable[[], None]] | None = None

    def expect(self) -> None:
        """Call the function when the present backward pass ends."""

        def callback() -> None:
            self._callback = None
            self._on_end()

        self._callback = weakref.ref(callback)
        call_after_backward(callback)

    @property
    def was_interrupted(self) -> bool:
        """Whether an exception has ended the last pass, so that the function was not called.

        A script may catch it, as when memory was short. PyTorch then has freed the callback without calling it.
        """
        return self._callback is not None and self._callback() is None
