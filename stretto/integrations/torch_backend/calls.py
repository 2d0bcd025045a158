"""How the methods of a process group are called.

PyTorch passes lists of tensors and an options object. Users may also pass single tensors, and fields of the options:
``group.allreduce(x, op=MAX)``, ``group.broadcast(x, root=1)``. Tensors on a device that has a backend of its own go to
that backend (:mod:`~stretto.integrations.torch_backend.devices`).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, Final

import torch
from torch import Tensor

_FIELDS: Final = {"root": "rootRank", "op": "reduceOp", "timeout": "timeout"}
"""The fields of the options for the arguments of these names."""


def operation[Method: Callable[..., Any]](
    options_type: Any = None, *, fields: tuple[str, ...] = (), num_tensors: int = 1
) -> Callable[[Method], Method]:
    """Decorate a method of a process group.

    Args:
        options_type: the type of its options; None if it has no other forms.
        fields: the arguments that users may pass instead of options. All may be followed by a timeout.
        num_tensors: how many arguments are tensors.
    """

    def decorate(method: Method) -> Method:
        name = method.__name__

        @wraps(method)
        def call(self: Any, *args: Any, **named: Any) -> Any:
            if options_type is not None and (named or not args or not isinstance(args[-1], options_type)):
                args, named = _with_options(args, named), {}
            device = _find_device(args)
            if device is not None and device.type != "cpu":
                group = self.group_for(device)
                if group is not self:
                    return getattr(group, name)(*args, **named)
            return method(self, *args, **named)

        return call  # type: ignore[return-value]

    def _with_options(args: tuple[Any, ...], named: dict[str, Any]) -> tuple[Any, ...]:
        """Return the arguments as PyTorch passes them."""
        tensors, rest = list(args[:num_tensors]), list(args[num_tensors:])
        tensors += [named.pop(name) for name in list(named)[: num_tensors - len(tensors)]]
        if any(isinstance(x, Tensor) for x in tensors):
            tensors = [[x] for x in tensors]
        options = named.pop("opts", None) or (rest.pop(0) if rest and isinstance(rest[0], options_type) else None)
        if options is None:
            options = options_type()
            for field, value in (dict(zip((*fields, "timeout"), rest, strict=False)) | named).items():
                if value is not None:
                    setattr(options, _FIELDS[field], value)
        return (*tensors, options)

    return decorate


def _find_device(x: Any) -> torch.device | None:
    """Return the device of the first tensor in nested lists."""
    if isinstance(x, Tensor):
        return x.device
    if isinstance(x, list | tuple):
        return next((device for device in map(_find_device, x) if device is not None), None)
    return None
