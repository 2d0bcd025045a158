"""Notices when the script next reads or replaces a gradient."""

from __future__ import annotations

import os
from collections.abc import Callable
from threading import get_ident
from typing import Any, Final

from torch import Tensor

from ..shared.torch_internals import is_tracing

_GRADIENT: Final[Any] = Tensor.grad


class GradientReads:
    """A property that stands in front of ``Tensor.grad`` while it is watched.

    Scalers, clipping, optimizers, ``zero_grad()`` and a script's own arithmetic all come through it.
    """

    def __init__(self, on_read: Callable[[], None]) -> None:
        self._on_read = on_read
        self._home: tuple[int, int] | None = None

    def watch(self) -> None:
        self._home = (os.getpid(), get_ident())
        Tensor.grad = property(self._get, self._set, self._set)  # type: ignore[assignment]

    def stop(self) -> None:
        if self._home is not None:
            self._home = None
            del Tensor.grad

    def _get(self, x: Tensor) -> Any:
        self._notice()
        return _GRADIENT.__get__(x)

    def _set(self, x: Tensor, gradient: Tensor | None = None) -> None:
        self._notice()
        _GRADIENT.__set__(x, gradient)

    def _notice(self) -> None:
        if (os.getpid(), get_ident()) == self._home and not is_tracing():
            self._on_read()
