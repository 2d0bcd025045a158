"""Replaces methods of ``Tensor`` for the script's loop alone."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor


def intercept(name: str, is_wanted: Callable[[Tensor], bool], replacement: Callable[..., Any]) -> None:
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
