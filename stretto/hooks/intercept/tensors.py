"""Patches the methods and the ``grad`` of tensors, and prepares PyTorch for a mode that sees their operations."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import lru_cache, partial
from threading import get_ident
from typing import Any, Final

import torch
from torch import Tensor

from ..shared.torch_internals import has_compiled_functions, is_tracing
from .patch import assigned, wrap

_GRADIENT: Final[Any] = Tensor.grad

_wrap_once: Final = lru_cache(maxsize=8)(wrap)


def intercept_method(name: str, is_wanted: Callable[[Tensor], bool], replacement: Callable[..., Any]) -> None:
    """Call ``replacement(original, x, ...)`` in place of this method of the wanted tensors.

    ``Tensor.name`` itself stays the original, by which subclasses and the compiler recognize the method.
    """
    original = getattr(Tensor, name)
    replacement = torch.compiler.disable(replacement)

    class Method:
        @torch.compiler.disable  # type: ignore[untyped-decorator]
        def __get__(self, x: Tensor | None, kind: type | None = None) -> Any:
            if x is None:
                return original
            return partial(replacement, original, x) if is_wanted(x) else original.__get__(x, kind)

    setattr(Tensor, name, Method())


def peek_gradient(x: Tensor) -> Tensor | None:
    """Return ``x.grad``, unnoticed by :class:`GradientReads`."""
    gradient: Tensor | None = _GRADIENT.__get__(x)
    return gradient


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


def force_eager(until: ExitStack) -> bool:
    """Return whether compiled functions now run eagerly. They cannot before PyTorch 2.6, or inside such a function."""
    try:
        if has_compiled_functions():
            until.enter_context(torch.compiler.set_stance("force_eager"))
    except (AttributeError, RuntimeError):
        return False
    return True


def enter_dispatch_mode(mode: Any, until: ExitStack) -> None:
    until.enter_context(assigned(torch, "ctc_loss", _wrap_once(torch.ctc_loss, _move_ctc_lengths)))
    until.enter_context(mode)


def _move_ctc_lengths(original: Callable[..., Tensor], /, log_probs: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    """Under a dispatch mode, PyTorch computes with the lengths as tensors, so they must be on the device."""
    return original(log_probs, *(x.to(log_probs.device) if isinstance(x, Tensor) else x for x in args), **kwargs)
