"""Base classes of codecs.

A codec is a frozen dataclass, registered with ``@register(name, kind="codec")``, that implements
:class:`stretto.core.Codec`. Most derive from :class:`ByteCodec`, and only define how many bytes n elements take, and
how to write and read them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from stretto.core import CodecState, Groups, Payload, TensorInfo
from stretto.core.tensor_info import derive_seed
from stretto.errors import DamagedPayload, NonFinite, UsageError

NonFiniteRule = Literal["raise", "pass"]


@dataclass(frozen=True)
class BaseCodec(ABC):
    """Default behaviour: lossy, biased, not summable, one pass, no residual.

    Attributes:
        paper: where the method was published.
        when: completes the sentence "use it when"; both appear in ``docs/reference/codecs.md``.
    """

    kind: ClassVar[str] = "codec"
    paper: ClassVar[str] = ""
    when: ClassVar[str] = ""

    @property
    def summable(self) -> bool:
        return False

    @property
    def unbiased(self) -> bool:
        return False

    @property
    def contracts(self) -> bool:
        return True

    @property
    def passes(self) -> int:
        return 1

    @property
    def exact(self) -> bool:
        return True

    def groups(self, like: TensorInfo) -> Groups:
        return ((self, ((0, like.numel),)),)

    def init(self, like: TensorInfo) -> CodecState:
        return None

    def next_pass(self, mean: Payload, like: TensorInfo, state: CodecState) -> tuple[Payload, CodecState]:
        raise UsageError(f"{self} has only one pass, but another was requested; this is a bug, please report it")

    def residual(self, like: TensorInfo, state: CodecState) -> Tensor | None:
        return None

    def subtract_sent(self, y: Tensor, payload: Payload, like: TensorInfo, state: CodecState) -> None:
        y.sub_(self.decode(payload, like, state)[0].view(-1))

    @abstractmethod
    def encode(self, x: Tensor, like: TensorInfo, state: CodecState) -> tuple[Payload, CodecState]: ...
    @abstractmethod
    def decode(self, payload: Payload, like: TensorInfo, state: CodecState) -> tuple[Tensor, CodecState]: ...
    @abstractmethod
    def size(self, like: TensorInfo) -> int: ...
    @abstractmethod
    def bound(self, x: Tensor) -> float: ...


@dataclass(frozen=True)
class ByteCodec(BaseCodec):
    """Encodes a flat vector as bytes; their number depends only on the length of the vector.

    Args:
        nonfinite: "raise" raises an error for NaN and infinity. "pass" decodes both as NaN, possibly together with
            their whole block, so that the gradient scaler of mixed precision finds them.
    """

    nonfinite: NonFiniteRule = field(default="raise", kw_only=True)

    def __post_init__(self) -> None:
        if self.nonfinite not in ("raise", "pass"):
            raise UsageError(f"nonfinite={self.nonfinite!r} must be 'raise' or 'pass'")

    @property
    def uses_random(self) -> bool:
        """True if encoding uses random numbers."""
        return self.unbiased

    @property
    def allows_nonfinite(self) -> bool:
        """True if tensors may hold NaN and infinity."""
        return self.nonfinite == "pass"

    def init(self, like: TensorInfo) -> CodecState:
        return {"draws": 0} if self.uses_random else None

    def encode(self, x: Tensor, like: TensorInfo, state: CodecState) -> tuple[Payload, CodecState]:
        out = torch.empty(self.size(like), dtype=torch.uint8)
        if like.numel:
            flat = x.detach().reshape(-1).contiguous()
            seed = derive_seed(like.local_seed, state["draws"]) if self.uses_random else 0
            if not self.pack(flat, out, seed) and not self.allows_nonfinite:
                raise non_finite_error(flat_float32(flat), like, self)
        return (out,), {"draws": state["draws"] + 1} if self.uses_random else state

    def decode(self, payload: Payload, like: TensorInfo, state: CodecState) -> tuple[Tensor, CodecState]:
        raw = expect_one_tensor(payload, self.size(like), self)
        out = torch.empty(like.numel, dtype=like.dtype)
        if like.numel:
            self.unpack(raw, out)
        return out.view(like.shape), state

    def size(self, like: TensorInfo) -> int:
        return self.nbytes(like.numel) if like.numel else 0

    @abstractmethod
    def nbytes(self, n: int) -> int:
        """Return the number of bytes for n elements; n is at least 1."""

    @abstractmethod
    def pack(self, x: Tensor, out: Tensor, seed: int) -> bool:
        """Encode ``x`` (floating, flat, not empty) into ``out`` (uint8).

        Return True if all elements were finite in float32.
        """

    @abstractmethod
    def unpack(self, raw: Tensor, out: Tensor) -> None:
        """Decode ``raw`` (uint8 of the right length) into ``out`` (floating).

        Raises:
            DamagedPayload: :meth:`pack` never writes such bytes.
        """


def flat_float32(x: Tensor) -> Tensor:
    """Return ``x`` as a flat contiguous float32 vector. It may share the memory of ``x``."""
    return x.detach().reshape(-1).to(torch.float32).contiguous()


def view_bytes_as(raw: Tensor, dtype: torch.dtype) -> Tensor:
    """View bytes as ``dtype``, or copy them if their address is not a multiple of its size."""
    fits = raw.storage_offset() % dtype.itemsize == 0 and raw.data_ptr() % dtype.itemsize == 0
    return (raw if fits else raw.clone()).view(dtype)


def expect_one_tensor(payload: Payload, nbytes: int, codec: Any) -> Tensor:
    """Return the only tensor of a payload, which must be uint8 and ``nbytes`` long.

    Raises:
        DamagedPayload: the payload is something else.
    """
    if len(payload) != 1 or payload[0].dtype != torch.uint8 or payload[0].shape != (nbytes,):
        received = ", ".join(f"{x.dtype} {tuple(x.shape)}" for x in payload) or "nothing"
        raise DamagedPayload(
            f"{codec} received {received} to decode instead of {nbytes} bytes: check that all agents run the same "
            "version with the same strategy"
        )
    return payload[0]


def non_finite_error(x: Tensor, like: TensorInfo, codec: Any) -> NonFinite:
    """Return an error that names the first parameter in ``x`` (flat) with NaN or infinity."""
    at = int((~x.isfinite()).nonzero()[0])
    first, value = at, float(x[at])
    for parameter in like.parameters:
        if at < parameter.numel:
            what = f"the gradient of {parameter.name}" if parameter.name else "the tensor"
            return NonFinite(
                f"{what} holds {value} (element {at}), which {codec} cannot send: find out what produced it, or "
                "allow it with nonfinite='pass'"
            )
        at -= parameter.numel
    raise AssertionError(f"element {first} of {like}")
