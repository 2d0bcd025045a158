"""The binary format of messages on a byte stream: a header of limited size, then the bytes of the tensors.

    kind u8 · tensors u8 · descriptor length u16 · tag u32 · channel u64 · body length u64 · descriptor · body

The descriptor gives for each tensor the dtype (u8), the number of dimensions (u8) and each size (u64).

:class:`FrameReader` does no I/O: ``space()`` returns where the next bytes should be read to, and ``advance()`` is told
how many arrived. Small frames go through a staging buffer, so that one read takes many of them. The body of a large
frame is read directly into the memory that its receiver provides. Every length is checked before memory is allocated
for it.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Protocol

import torch
from torch import Tensor

from stretto.core import Payload
from stretto.errors import ProtocolError

DATA, CREDIT, GOODBYE = 1, 2, 3
OPEN_LANES, USE_LANES = 4, 5
"""Asks the side that has dialed for further lanes; says that the bytes after this frame are striped over such lanes.

The tag is the size of a stripe. In ``USE_LANES``, its lowest byte is the mask of the lanes.
"""

MAX_BODY_BYTES = 1 << 31
MAX_TENSORS = 255
MAX_DIMENSIONS = 8
STAGING_BYTES = 16 << 10

_HEADER = struct.Struct("<BBHIQQ")
_VECTOR_HEADER = struct.Struct("<BBHIQQBBQ")
_VECTOR_SHAPE = struct.Struct("<BBQ")
_DTYPES = (
    torch.float32,
    torch.float64,
    torch.float16,
    torch.bfloat16,
    torch.uint8,
    torch.int8,
    torch.int16,
    torch.int32,
    torch.int64,
    torch.bool,
)
_DTYPE_CODES = {dtype: i for i, dtype in enumerate(_DTYPES)}


@dataclass(frozen=True, slots=True)
class Frame:
    """The header of one frame. ``shapes`` holds dtype and sizes of each tensor in the body."""

    kind: int
    tag: int
    channel: int
    length: int
    shapes: tuple[tuple[torch.dtype, tuple[int, ...]], ...]


def bytes_view(x: Tensor) -> memoryview:
    """Return the bytes of a contiguous CPU tensor; they share its memory."""
    if x.numel() == 0:
        return memoryview(b"")
    flat = x.detach() if x.requires_grad else x
    return (flat if flat.dim() == 1 else flat.reshape(-1)).view(torch.uint8).numpy().data


def encode_control(kind: int, channel: int = 0, amount: int = 0) -> bytes:
    """Return a frame without tensors; ``amount`` travels in the tag field (credit in KiB)."""
    return _HEADER.pack(kind, 0, 0, amount, channel, 0)


def encode(channel: int, tag: int, payload: Payload) -> tuple[bytes, list[memoryview], int]:
    """Return a data frame as (header, body views, number of body bytes). The views share the payload's memory."""
    if len(payload) == 1 and payload[0].dim() == 1 and payload[0].is_contiguous():
        x = payload[0]
        n = x.numel()
        length = _check_length(n * x.element_size())
        head = _VECTOR_HEADER.pack(DATA, 1, 10, tag, channel, length, _DTYPE_CODES[x.dtype], 1, n)
        return head, [bytes_view(x)] if n else [], length
    if len(payload) > MAX_TENSORS:
        raise ProtocolError(
            f"a message of {len(payload)} tensors is more than {MAX_TENSORS}; send them in several messages"
        )
    descriptor, views, length = b"", [], 0
    for x in payload:
        code, dims = _DTYPE_CODES[x.dtype], x.dim()
        descriptor += (
            _VECTOR_SHAPE.pack(code, 1, len(x)) if dims == 1 else struct.pack(f"<BB{dims}Q", code, dims, *x.shape)
        )
        length += x.nbytes
        if x.numel():
            _check_length(length)
            views.append(bytes_view(x.contiguous()))
    head = _HEADER.pack(DATA, len(payload), len(descriptor), tag, channel, _check_length(length))
    return head + descriptor, views, length


def _check_length(length: int) -> int:
    if length > MAX_BODY_BYTES:
        raise ProtocolError(f"a message of {length} bytes is more than {MAX_BODY_BYTES}; send it in parts")
    return length


def decode_tensors(frame: Frame, body: bytearray | memoryview) -> Payload:
    """Return the tensors of a frame; they share the memory of its body."""
    out, at = [], 0
    for dtype, sizes in frame.shapes:
        count = 1
        for s in sizes:
            count *= s
        if count:
            flat = torch.frombuffer(body, dtype=dtype, count=count, offset=at)
            out.append(flat if len(sizes) == 1 else flat.reshape(sizes))
        else:
            out.append(torch.empty(sizes, dtype=dtype))
        at += count * dtype.itemsize
    return tuple(out)


@lru_cache(256)  # the frames of an exchange repeat
def _read_descriptor(raw: bytes, count: int, length: int) -> tuple[tuple[torch.dtype, tuple[int, ...]], ...]:
    shapes, at, total = [], 0, 0
    for _ in range(count):
        if at + 2 > len(raw):
            raise ProtocolError("a frame's descriptor ends early")
        code, dims = raw[at], raw[at + 1]
        if code >= len(_DTYPES) or dims > MAX_DIMENSIONS or at + 2 + 8 * dims > len(raw):
            raise ProtocolError(f"a frame describes a tensor of dtype {code} and {dims} dimensions")
        sizes = struct.unpack_from(f"<{dims}Q", raw, at + 2)
        numel = 1
        for s in sizes:
            numel *= s
        total += numel * _DTYPES[code].itemsize
        if total > length or any(s > MAX_BODY_BYTES for s in sizes):
            raise ProtocolError(f"a frame describes more than its {length} bytes")
        shapes.append((_DTYPES[code], sizes))
        at += 2 + 8 * dims
    if at != len(raw) or total != length:
        raise ProtocolError(f"a frame describes {total} bytes but announces {length}")
    return tuple(shapes)


def _allocate(length: int) -> bytearray | memoryview:
    """Return memory for a body; a large one is not cleared first."""
    return bytearray(length) if length < STAGING_BYTES else bytes_view(torch.empty(length, dtype=torch.uint8))


class BodyParts(Protocol):
    """Takes the body of a frame in parts, which are read into the same memory one after the other.

    Attributes:
        memory: at least :data:`STAGING_BYTES`. All parts fill it, except the last one.
    """

    @property
    def memory(self) -> memoryview: ...
    def take(self, count: int) -> None:
        """The next ``count`` bytes of the body are at the beginning of the memory."""
        ...


@dataclass(frozen=True, slots=True)
class _IgnoredParts:
    memory: memoryview

    def take(self, count: int) -> None: ...


class FrameReader:
    """Turns bytes into frames, without I/O.

    Args:
        find_memory: returns the memory for the body of a frame: a writable view of exactly its length, or an object
            that takes it in parts; or None to have it allocated. A body that was taken in parts is passed on empty.
    """

    def __init__(self, find_memory: Callable[[Frame], memoryview | BodyParts | None]) -> None:
        self._find_memory = find_memory
        self._staging = bytearray(STAGING_BYTES)
        self._staging_view = memoryview(self._staging)
        self._start = self._end = 0
        self._frame: Frame | None = None
        self._body: bytearray | memoryview = b""  # type: ignore[assignment]
        self._target = memoryview(b"")
        self._filled = self._unread = 0
        self._parts: BodyParts | None = None

    @property
    def missing(self) -> int:
        """How many bytes the body, or the part of it, that is being read still lacks; 0 between two frames."""
        return len(self._target) - self._filled if self._frame is not None else 0

    @property
    def read_ahead(self) -> int:
        """How many bytes were read beyond the frame that was yielded last."""
        return self._end - self._start

    def ignore_body(self, channels: range) -> None:
        """Write the rest of the present body to other memory if it belongs to one of these channels."""
        if self._frame is None or self._frame.channel not in channels:
            return
        if self._parts is not None:
            self._parts = _IgnoredParts(self._parts.memory)
        else:
            self._body = _allocate(self._frame.length)
            self._target = memoryview(self._body)

    def space(self) -> memoryview:
        """Return the memory to read the next bytes into; it is never empty."""
        if self._frame is not None:
            return self._target[self._filled :]
        if self._start:
            rest = self._end - self._start
            self._staging_view[:rest] = self._staging[self._start : self._end]
            self._start, self._end = 0, rest
        return self._staging_view[self._end :]

    def advance(self, count: int) -> Iterator[tuple[Frame, bytearray | memoryview]]:
        """Take ``count`` bytes that were read into ``space()``, and yield the frames that are now complete with their
        bodies.

        Raises:
            ProtocolError: the bytes are not a valid frame.
        """
        if self._frame is not None:
            self._filled += count
            complete = self._complete_body(self._frame)
            if complete is not None:
                yield complete
            return
        self._end += count
        while True:
            ready = self._parse()
            if ready is None:
                return
            yield ready

    def _parse(self) -> tuple[Frame, bytearray | memoryview] | None:
        """Return the next frame of the staging buffer if it is complete; begin to read its body if only that is
        missing.
        """
        available = self._end - self._start
        if available < _HEADER.size:
            return None
        kind, count, descriptor_bytes, tag, channel, length = _HEADER.unpack_from(self._staging, self._start)
        if (
            not DATA <= kind <= USE_LANES
            or length > MAX_BODY_BYTES
            or (kind != DATA and (length or descriptor_bytes or count))
        ):
            raise ProtocolError(f"a frame of kind {kind} and {length} bytes is invalid")
        if descriptor_bytes > count * (2 + 8 * MAX_DIMENSIONS) or descriptor_bytes > STAGING_BYTES - _HEADER.size:
            raise ProtocolError(f"a frame announces a descriptor of {descriptor_bytes} bytes for {count} tensors")
        if available < _HEADER.size + descriptor_bytes:
            return None
        at = self._start + _HEADER.size
        shapes = _read_descriptor(bytes(self._staging[at : at + descriptor_bytes]), count, length)
        frame = Frame(kind, tag, channel, length, shapes)
        self._start = at + descriptor_bytes
        if not length:
            return frame, memoryview(b"")
        self._begin_body(length, self._find_memory(frame))
        present = min(length, self._end - self._start)
        self._target[:present] = self._staging_view[self._start : self._start + present]
        self._start += present
        self._filled = present
        self._frame = frame
        return self._complete_body(frame)

    def _begin_body(self, length: int, memory: memoryview | BodyParts | None) -> None:
        self._parts, self._unread = None, length
        if memory is None or isinstance(memory, bytearray | memoryview):
            self._body = _allocate(length) if memory is None else memory
            self._target = memoryview(self._body)
        else:
            self._parts, self._body = memory, memoryview(b"")
            self._target = memory.memory[:length]

    def _complete_body(self, frame: Frame) -> tuple[Frame, bytearray | memoryview] | None:
        """Return the frame if its body is complete. Otherwise pass on a part of it that is, and begin the next one."""
        if self._filled < len(self._target):
            return None
        if self._parts is not None:
            self._parts.take(self._filled)
            self._unread -= self._filled
            if self._unread:
                self._target, self._filled = self._parts.memory[: self._unread], 0
                return None
        self._frame = None
        return frame, self._body
