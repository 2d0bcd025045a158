"""Gives one thread a generator of its own in place of PyTorch's global one, from which dropout draws meanwhile."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils.data import get_worker_info

_DRAWS: Final = frozenset({
    torch.rand, torch.randn, torch.randint, torch.randperm, torch.bernoulli, torch.multinomial, torch.normal,
    torch.poisson, Tensor.bernoulli, Tensor.multinomial, Tensor.bernoulli_, Tensor.cauchy_, Tensor.exponential_,
    Tensor.geometric_, Tensor.log_normal_, Tensor.normal_, Tensor.random_, Tensor.uniform_,
})  # fmt: skip
_FILLS: Final[dict[object, Callable[..., Tensor]]] = {
    torch.rand_like: Tensor.uniform_,
    torch.randn_like: Tensor.normal_,
}
"""These take no generator in older versions of PyTorch."""


class ThreadGenerator(TorchFunctionMode):
    """A context that affects only the thread that enters it."""

    def __init__(self, generator: torch.Generator) -> None:
        self._generator = generator

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func in _DRAWS and _uses_global_generator(args, kwargs):
            kwargs = kwargs | {"generator": self._generator}
        elif func in _FILLS and not kwargs and _uses_global_generator(args, kwargs):
            return _FILLS[func](torch.empty_like(*args), generator=self._generator)
        return func(*args, **kwargs)


def _uses_global_generator(args: Any, kwargs: dict[str, Any]) -> bool:
    """A data worker that the thread forks inherits the context, but has its own seed."""
    device = kwargs.get("device")
    if device is None:
        device = next(
            (x.device for x in (*args, *kwargs.values()) if isinstance(x, Tensor)), torch.get_default_device()
        )
    return kwargs.get("generator") is None and torch.device(device).type == "cpu" and get_worker_info() is None
