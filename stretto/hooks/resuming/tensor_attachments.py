"""Writes values with tensors of any size into an attachment, and reads them again."""

from __future__ import annotations

import ctypes
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from ..script.history.attribute_values import read_value, write_value
from ..shared.attachments import Attachments
from ..shared.dtypes import byte_view


def write_attachment(attachments: Attachments, name: str, value: Any) -> None:
    tensors: list[Tensor] = []
    text = write_value(value, (), tensors).text
    attachments.write(name, {"value": text, "sizes": [x.nbytes for x in tensors]}, _list_chunks(tensors))


def _list_chunks(tensors: list[Tensor]) -> Iterator[Any]:
    for x in tensors:
        raw = byte_view(x).cpu()
        yield (ctypes.c_char * len(raw)).from_address(raw.data_ptr()) if len(raw) else b""


def read_attachment(attachments: Attachments, name: str, *, on_cpu: bool = False) -> Any:
    """Return None if there is none."""
    if (header := attachments.read(name)) is None:
        return None
    content = attachments.read_bytes(name) or bytearray(1)
    pieces = torch.frombuffer(content, dtype=torch.uint8)[: sum(header["sizes"])].split(header["sizes"] or [0])
    return read_value(header["value"], (), pieces, on_cpu=on_cpu)
