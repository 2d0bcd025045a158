"""One call of a module or of a function of PyTorch: what its arguments tell about it, and how to make it again."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import ExitStack
from itertools import count
from typing import Any, Final, cast
from weakref import WeakKeyDictionary, ref

import torch
from torch import Tensor, nn

from ..shared.devices import accelerator_in_use
from ..shared.errors import UsageError
from ..shared.torch_internals import count_hooked, has_parameters
from .outputs import is_plain, list_sizes
from .tracked import Tracked, slot_of
from .trees import leaves, list_tensors, map_leaves, outline

_OPERATORS: Final = ("add", "sub", "mul", "div", "truediv", "floordiv", "mod", "pow", "and", "or", "xor")
_IN_PLACE: Final = {"__setitem__", *(f"__i{name}__" for name in _OPERATORS)}
_OPTIONS: Final = (bool, type(None), type(...), torch.dtype, torch.device, torch.memory_format)
_SELECTING: Final = ("__getitem__", "masked_select", "nonzero", "where")
_ABOUT_SHAPE: Final = {
    *("shape", "size", "numel", "nelement", "__len__"),
    *(f"{kind}_like" for kind in ("empty", "zeros", "ones", "full", "rand", "randn")),
}
_ABOUT_KIND: Final = {
    *("dim", "ndim", "ndimension", "dtype", "is_floating_point", "is_complex", "requires_grad", "__hash__"),
    *("device", "get_device", "is_cpu", "is_cuda", "is_meta", "layout", "is_sparse", "is_nested"),
    *(f"new_{kind}" for kind in ("empty", "zeros", "ones", "full", "tensor")),
}
_SHAPED_LIKE_OTHER: Final = {"view_as", "reshape_as", "expand_as"}
LIKE_OTHER: Final = {"type_as", "to", *_SHAPED_LIKE_OTHER}
_EQUALLY_DRAWN: Final = 1 << 13
"""Even a small GPU has so many threads."""
_WEIGHT_OF_NOISE: Final = 1e-4 / 16
_PIECE: Final = 1 << 20

_numbers = WeakKeyDictionary[nn.Module, int]()
_next_number = count()


def name_of(function: Any) -> str:
    """Return the name of a function, or of the attribute that it gets."""
    name = getattr(function, "__name__", "")
    return getattr(function.__self__, "__name__", "grad") if name == "__get__" else name


def ignores_values(name: str, args: Any, tracked: list[Tensor]) -> bool:
    """Return whether a call takes only the shape, the type or the device of its tracked tensor."""
    is_first = bool(args) and args[0] is tracked[0]
    return len(tracked) == 1 and name in (_ABOUT_SHAPE | _ABOUT_KIND if is_first else LIKE_OTHER)


def asks_for_shape(name: str) -> bool:
    return name in _ABOUT_SHAPE or name in _SHAPED_LIKE_OTHER


def selects_by_mask(name: str, args: Any) -> bool:
    """Return whether the shape of a function's result may depend on the values of a mask."""
    return name in _SELECTING and any(map(_is_mask, leaves(args)))


def find_target(name: str, args: Any, kwargs: Any) -> Any:
    """Return the argument that a function writes, if any."""
    is_in_place = name in _IN_PLACE or (name.endswith("_") and not name.endswith("__"))
    return args[0] if is_in_place and args else kwargs.get("out")


def is_ordinary(
    loss: Any, /, grad_tensors: Any = None, retain_graph: Any = None, create_graph: Any = False, *rest: Any, **more: Any
) -> bool:
    """Return whether these arguments of ``torch.autograd.backward()`` only add the gradients of one loss."""
    is_loss = isinstance(loss, Tensor) and loss.requires_grad and grad_tensors is None
    has_defaults = all(x is None or x is False for x in (*rest, *more.values()))  # (new releases add flags)
    return is_loss and has_defaults and not (retain_graph or create_graph)


class Call:
    """A call that has yet to be made. If it is that of a ``module``, ``function`` gets that first."""

    def __init__(self, function: Callable[..., Any], args: Any, kwargs: Any, module: nn.Module | None = None) -> None:
        self.function = function
        self.module = module
        self.name = name_of(function) if module is None else type(module).__name__
        self.arguments = (args, kwargs)
        self.leaves = list(leaves(self.arguments))
        self.has_gradients = torch.is_grad_enabled()
        kinds = ("cpu", accelerator_in_use() or "cpu")
        self.autocast = {
            kind: torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else None for kind in kinds
        }

    @property
    def tracked(self) -> list[Tensor]:
        return [x for x in self.leaves if type(x) is Tracked]

    @property
    def other_tensors(self) -> list[Tensor]:
        return [x for x in self.leaves if isinstance(x, Tensor) and type(x) is not Tracked]

    @property
    def wants_input_gradient(self) -> bool:
        return any(x.requires_grad and x.is_leaf and not isinstance(x, nn.Parameter) for x in self.other_tensors)

    @property
    def target(self) -> Any:
        """The argument that it writes, if any."""
        return find_target(self.name, *self.arguments) if self.module is None else None

    def make(self) -> Any:
        args, kwargs = self.arguments
        return self.function(*args, **kwargs) if self.module is None else self.function(self.module, *args, **kwargs)

    def find_signature(self) -> int:
        """Return what it has in common with the same line of the script in other micro-batches."""
        callee: object = self.function
        if self.module is not None:  # A script may create its criterion anew for each batch.
            number = _numbers.setdefault(self.module, next(_next_number)) if has_parameters(self.module) else None
            callee = (type(self.module), number, self.module.training, count_hooked(self.module))
        return hash((callee, self.has_gradients, *self.autocast.items(), outline(self._describe, self.arguments)))

    def _describe(self, x: Any) -> object:
        if type(x) is Tracked:
            return slot_of(x).key
        if isinstance(x, Tensor):
            return type(x), x.ndim, x.dtype, x.device, x.requires_grad, is_plain(x)
        return x if isinstance(x, _OPTIONS) or (isinstance(x, str) and self.module is None) else type(x)

    def find_sizes(self) -> list[int] | None:
        """Return the numbers that may determine the shapes of its results; None if they are not all known."""
        if selects_by_mask(self.name, self.arguments):
            return None
        parts = [self._list_sizes(x) for x in self.leaves]
        return None if None in parts else [size for part in parts for size in part or ()]

    def _list_sizes(self, x: Any) -> list[int] | None:
        if type(x) is Tracked:
            shape = slot_of(x).shape
            return None if shape is None else list_sizes(shape)
        if isinstance(x, Tensor):
            return None if x.is_nested else list_sizes(x.shape)
        if isinstance(x, slice):
            return [int(bound or 0) for bound in (x.start, x.stop, x.step)]
        if isinstance(x, (*_OPTIONS, float)) or (isinstance(x, str) and self.module is None):
            return []
        return [x] if isinstance(x, int) else None

    def sum_up_inputs(self) -> list[Any]:
        """Return numbers for each argument that the script has made. Tensors stay on their device."""
        tensors = [x for x in self.other_tensors if is_plain(x) and not x.is_complex()]
        numbers = [abs(x) for x in self.leaves if type(x) in (int, float) and math.isfinite(x)]
        return [*numbers, *(number for x in tensors for number in _measure(x.detach()))]


class RecordedCall:
    """A call whose ``arguments`` have gone through ``to_variable``, so that it can be made again with other tensors.

    For ``F.mse_loss(output, y)``, it keeps ``F.mse_loss``, ``y``, and a variable for ``output``. It does not keep a
    deleted model alive.
    """

    def __init__(self, call: Call, to_variable: Callable[[Any], Any]) -> None:
        self._function = call.function
        self._has_gradients = call.has_gradients
        self._autocast = call.autocast
        self.name = call.name
        self.arguments = map_leaves(to_variable, call.arguments)
        module = call.module
        self.is_module = module is not None
        self.find_module: Callable[[], Any] = lambda: module  # A criterion may exist only for its call.
        if module is not None and has_parameters(module):
            self.find_module = ref(module)

    def make(self, to_value: Callable[[Any], Any], finish: Callable[[Tensor], Tensor] = lambda x: x) -> list[Tensor]:
        """Return ``finish(x)`` for each tensor of its result. Gradients and autocast are as they were."""
        args, kwargs = map_leaves(to_value, self.arguments)
        if self.is_module and self.find_module() is None:
            raise UsageError(
                f"the script has deleted its {self.name}, and then reads an output that another machine has computed; "
                "read it first"
            )
        args = (self.find_module(), *args) if self.is_module else args
        with torch.inference_mode(False), torch.set_grad_enabled(self._has_gradients), ExitStack() as modes:
            for kind, dtype in self._autocast.items():
                if dtype is not None or torch.is_autocast_enabled(kind):
                    modes.enter_context(torch.autocast(kind, dtype, enabled=dtype is not None))
            return [*map(finish, list_tensors(self._function(*args, **kwargs)))]


def _measure(x: Tensor) -> list[Tensor]:
    """Return numbers whose logarithms the machines compare, to within 1e-4.

    From one seed, unlike GPUs draw the same noise only in the first elements. So those count fully, and the norm of all
    counts so little that other noise does not show. That would change it by about ``1 / sqrt(numel)``.
    """
    if x.numel() <= _EQUALLY_DRAWN or not x.is_floating_point():
        return [_find_norm(x)]
    first = x
    while first[0].numel() >= _EQUALLY_DRAWN:
        first = first[0]
    first = first[: _EQUALLY_DRAWN // first[0].numel()]
    norm = _find_norm(x)
    may_be_noisy = first.ne(first.reshape(-1)[0]).any()  # Not the constant border of an image.
    return [_find_norm(first), torch.where(may_be_noisy, norm ** (_WEIGHT_OF_NOISE * math.sqrt(x.numel())), norm)]


def _find_norm(x: Tensor) -> Tensor:
    """It goes in pieces, since it needs copies."""
    if x.numel() <= _PIECE:
        return cast("Tensor", x.float().nan_to_num(0, 0, 0).norm())
    return torch.hypot(*map(_find_norm, x.chunk(2, x.shape.index(max(x.shape)))))


def _is_mask(x: object) -> bool:
    return slot_of(x).is_mask if type(x) is Tracked else isinstance(x, Tensor) and x.dtype == torch.bool
