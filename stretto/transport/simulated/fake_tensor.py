"""Tensors with a shape and a dtype but no data, which count the bytes that operations write.

They are for finding out what a strategy costs without computing anything. PyTorch passes every function that is called
with one to :meth:`FakeTensor.__torch_function__`; methods and operators are defined here. Each returns another fake
tensor, in about a microsecond whatever its size. (Tensors on the ``meta`` device do the same, but an addition takes up
to a quarter of a millisecond.) Converted to a number they give 1, and they count as finite.

A :class:`ByteCounter` counts all bytes that functions would have written, and the memory in use.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, cast

import torch
from torch import Tensor


class ByteCounter:
    """Counts bytes.

    Attributes:
        written: bytes written so far.
        allocated: bytes in use now.
        peak: the most bytes that were in use at once.
    """

    __slots__ = ("allocated", "peak", "written")

    def __init__(self) -> None:
        self.written = self.allocated = self.peak = 0


class _Memory:
    """Memory that a tensor and its views share."""

    __slots__ = ("counter", "nbytes")

    def __init__(self, counter: ByteCounter, nbytes: int) -> None:
        self.counter, self.nbytes = counter, nbytes
        counter.allocated += nbytes
        counter.peak = max(counter.peak, counter.allocated)

    def __del__(self) -> None:
        self.counter.allocated -= self.nbytes


class FakeTensor:
    """A tensor without data; see :func:`fake_tensor`. Only slices of the first dimension are supported."""

    __slots__ = ("dtype", "grad", "memory", "requires_grad", "shape")

    is_meta: Final = True
    is_cpu: Final = True
    is_sparse: Final = False
    device: Final = torch.device("cpu")

    def __init__(self, shape: tuple[int, ...], dtype: torch.dtype, memory: _Memory) -> None:
        self.shape, self.dtype, self.memory = shape, dtype, memory
        self.grad: Any = None
        self.requires_grad = True

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Pass ``isinstance(x, Tensor)``."""
        return Tensor

    @property
    def data(self) -> FakeTensor:
        return self

    @data.setter
    def data(self, other: FakeTensor) -> None:
        self.memory = other.memory

    def numel(self) -> int:
        return math.prod(self.shape)

    def dim(self) -> int:
        return len(self.shape)

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize

    def element_size(self) -> int:
        return self.dtype.itemsize

    def data_ptr(self) -> int:
        """Return the same number for all views of one memory."""
        return id(self.memory)

    def is_floating_point(self) -> bool:
        return self.dtype.is_floating_point

    def is_contiguous(self) -> bool:
        return True

    def __len__(self) -> int:
        return self.shape[0]

    # Conversions to numbers

    def __bool__(self) -> bool:
        return True

    def __float__(self) -> float:
        return 1.0

    def __int__(self) -> int:
        return 1

    def tolist(self) -> list[float]:
        return [1.0] * self.numel()

    # Views

    def _view(self, *shape: int, dtype: torch.dtype | None = None) -> FakeTensor:
        return FakeTensor(shape, dtype or self.dtype, self.memory)

    def view(self, *shape: Any) -> FakeTensor:
        if isinstance(shape[0], torch.dtype):
            (dtype,) = shape
            return self._view(self.nbytes // dtype.itemsize, dtype=dtype)
        wanted = tuple(shape[0]) if isinstance(shape[0], tuple | torch.Size) else shape
        known = math.prod(n for n in wanted if n >= 0)
        return self._view(*(n if n >= 0 else self.numel() // max(1, known) for n in wanted))

    reshape = view

    def view_as(self, other: Any) -> FakeTensor:
        return self._view(*other.shape)

    def detach(self) -> FakeTensor:
        return self

    contiguous = detach

    def flatten(self) -> FakeTensor:
        return self._view(self.numel())

    def __getitem__(self, at: Any) -> FakeTensor:
        if not isinstance(at, slice):
            return self._view(*self.shape[1:])
        return self._view(len(range(*at.indices(self.shape[0]))), *self.shape[1:])

    def __iter__(self) -> Iterator[FakeTensor]:
        return (self[i] for i in range(self.shape[0]))

    def split(self, sizes: int | Sequence[int], dim: int = 0) -> list[FakeTensor]:
        n = self.shape[0]
        if isinstance(sizes, int):
            sizes = [min(sizes, n - at) for at in range(0, n, max(1, sizes))] or [0]
        return [self._view(size, *self.shape[1:]) for size in sizes]

    def tensor_split(self, parts: int) -> list[FakeTensor]:
        n = self.shape[0]
        return self.split([n // parts + (i < n % parts) for i in range(parts)])

    # Operations

    def _new(self, *shape: int, dtype: torch.dtype | None = None) -> FakeTensor:
        """Allocate new memory and count it as written."""
        dtype = dtype or self.dtype
        nbytes = math.prod(shape) * dtype.itemsize
        self.memory.counter.written += nbytes
        return FakeTensor(shape, dtype, _Memory(self.memory.counter, nbytes))

    def _computed(self, *_: Any, **__: Any) -> FakeTensor:
        return self._new(*self.shape)

    def _overwritten(self, *_: Any, **__: Any) -> FakeTensor:
        self.memory.counter.written += self.nbytes
        return self

    def __setitem__(self, at: Any, value: Any) -> None:
        self[at]._overwritten()

    def to(self, dtype: torch.dtype) -> FakeTensor:
        return self if dtype == self.dtype else self._new(*self.shape, dtype=dtype)

    def new_zeros(self, *shape: int, dtype: torch.dtype | None = None) -> FakeTensor:
        return self._new(*shape, dtype=dtype)

    new_empty = new_zeros

    def isfinite(self) -> FakeTensor:
        return self

    def all(self) -> FakeTensor:
        return self._view(dtype=torch.bool)

    def any(self) -> bool:
        return False

    def mean(self, dim: int) -> FakeTensor:
        return self._new(*self.shape[:dim], *self.shape[dim + 1 :])

    sum = mean

    clone = lerp = __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __truediv__ = __neg__ = _computed
    add_ = sub_ = mul_ = div_ = copy_ = zero_ = fill_ = __iadd__ = __isub__ = __imul__ = __itruediv__ = _overwritten

    def register_hook(self, hook: Callable[[Tensor], Tensor | None]) -> None:
        """Do nothing, because there is no backward pass."""

    register_post_accumulate_grad_hook = register_hook

    @classmethod
    def __torch_function__(
        cls, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Handle a PyTorch function, or a method of a real tensor, that was called with a fake tensor."""
        name, kwargs = func.__name__, kwargs or {}
        if name in ("cat", "stack"):
            fakes = [x for x in args[0] if type(x) is FakeTensor]
            first = fakes[0]
            many = (len(args[0]), *first.shape) if name == "stack" else (sum(x.shape[0] for x in args[0]),)
            return first._new(*many)
        if name in ("split", "tensor_split"):
            return getattr(args[0], name)(*args[1:], **kwargs)
        if kwargs.get("out") is not None:
            out = kwargs["out"]
            return out._overwritten() if type(out) is FakeTensor else out
        return max((x for x in args if type(x) is FakeTensor), key=FakeTensor.numel)._computed()


def fake_tensor(
    shape: tuple[int, ...], dtype: torch.dtype = torch.float32, counter: ByteCounter | None = None
) -> Tensor:
    """Return a tensor of that shape without data, whose bytes are counted by ``counter``.

    >>> x = fake_tensor((1_000_000,))
    >>> x.add_(x).nbytes, len(torch.cat([x, x])), bool(x.isfinite().all())
    (4000000, 2000000, True)
    """
    counter = counter or ByteCounter()
    return cast(Tensor, FakeTensor(shape, dtype, _Memory(counter, math.prod(shape) * dtype.itemsize)))
