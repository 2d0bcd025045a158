"""What identifies a batch."""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

from ...script.model.modules import fingerprint


def list_values(item: object) -> list[object]:
    """Return its numbers, its texts, and fingerprints of its tensors. Images and other objects are left out."""
    if isinstance(item, Tensor):
        return [fingerprint(item)]
    if isinstance(item, (Mapping, list, tuple)):
        parts = item.values() if isinstance(item, Mapping) else item
        return [value for part in parts for value in list_values(part)]
    return [item] if isinstance(item, (str, int, float)) else []
