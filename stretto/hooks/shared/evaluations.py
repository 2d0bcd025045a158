"""The latest evaluation loss of a script, as one number in the shared memory. The last one follows all sync points."""

from __future__ import annotations

import re
import struct
from collections.abc import Mapping
from ctypes import c_float
from typing import Final

_EVALUATION: Final = re.compile(r"(?<![a-z])(e?val(id|idation)?|dev)(?![a-z])")
_FIELDS: Final = struct.Struct("<If")


def find_loss(metrics: Mapping[str, object]) -> float | None:
    """The parts of a loss have longer names than the whole.

    >>> find_loss({"value_loss": 1.0, "val/kl_loss": 2.0, "val/total_loss": 4.0, "val/loss": 3.0})
    3.0
    """
    numbers = {str(name).lower(): x for name, x in metrics.items() if isinstance(x, float)}
    names = [name for name in numbers if "loss" in name and _EVALUATION.search(name)]
    return numbers[min(names, key=lambda name: len(name.replace("total", "")))] if names else None


def pack(step: int, loss: float) -> int:
    return int.from_bytes(_FIELDS.pack(step % 2**32, c_float(loss).value), "little", signed=True)


def unpack(number: int) -> tuple[int, float] | None:
    """Return the step and the loss.

    >>> unpack(pack(20, -0.5)), unpack(0)
    ((20, -0.5), None)
    """
    return _FIELDS.unpack(number.to_bytes(8, "little", signed=True)) if number else None
