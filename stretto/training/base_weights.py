"""The frozen weights of a large model, such as the base model of LoRA. They are stored and sent as seldom as possible.

Checkpoints share one file with them. If all agents had the same ones before ``prepare()``, the script loads them by
itself, so joining agents do not get them. A script may change frozen weights, so they are read each time to find out.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, TypeAlias, TypeGuard
from zlib import crc32

import torch
from torch import Tensor, nn

from stretto.core.devices import to_cpu
from stretto.core.storages import byte_view
from stretto.errors import TurnedAway

MIN_BYTES: Final = 32 << 20
"""Fewer frozen weights are treated like all others."""
_INTEGER_DTYPES: Final = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
_SAME_BASE: Final = "load the same base model on every host, and use a fixed seed for frozen weights that are random"
Key: TypeAlias = tuple[int, str]
"""The index of a model, and the name of a parameter in its state dict."""


class BaseWeights:
    """Knows which entries of the models' state dicts were frozen in ``prepare()``."""

    def __init__(self) -> None:
        self._keys: list[Key] = []
        self._loaded_by_script: dict[Key, int] = {}
        """The fingerprints of those that every agent has without being sent them."""

    def add(self, found: Mapping[Key, Tensor], common: Mapping[Key, int]) -> None:
        """Add the result of :func:`find_base_weights`. ``common``: their fingerprints, if all agents had the same."""
        self._keys += found
        self._loaded_by_script |= common

    def fingerprints(self, state_dicts: Sequence[Mapping[str, Any]]) -> dict[int, int]:
        """Return the fingerprints of the base weights in these state dicts, by the ``id`` of each tensor."""
        return {id(x): fingerprint(x) for i, name in self._keys if _is_plain(x := state_dicts[i].get(name))}

    def leave_out(self, state_dicts: Sequence[dict[str, Any]]) -> list[list[Any]]:
        """Remove the weights that a joining agent has already, and return what :meth:`fill_in` needs."""
        removed = []
        for (i, name), expected in self._loaded_by_script.items():
            if name in state_dicts[i] and fingerprint(state_dicts[i][name]) == expected:
                del state_dicts[i][name]
                removed.append([i, name, expected])
        return removed

    def fill_in(
        self, state_dicts: Sequence[dict[str, Any]], removed: Sequence[Sequence[Any]], models: Sequence[nn.Module]
    ) -> None:
        """Complete the state dicts of another agent with the weights of these models.

        Raises:
            TurnedAway: the other agent has other weights.
        """
        own = [model.state_dict() for model in models] if removed else []
        for i, name, expected in removed:
            if name not in own[i] or fingerprint(own[i][name]) != expected:
                has_changed = self._loaded_by_script.get((i, name)) == expected
                advice = "its script has changed it, so start it again" if has_changed else _SAME_BASE
                raise TurnedAway(
                    f"this agent cannot join, because its frozen parameter {name} differs from that of the others, "
                    f"which have all loaded the same: {advice}"
                )
            state_dicts[i][name] = own[i][name]
        self._loaded_by_script = {(i, name): expected for i, name, expected in removed}


def find_base_weights(models: Sequence[nn.Module], first_index: int) -> dict[Key, Tensor]:
    """Return the frozen parameters of these models, if they are large together."""
    found: dict[Key, Tensor] = {}
    for i, model in enumerate(models, first_index):
        frozen = {name for name, p in model.named_parameters(remove_duplicate=False) if not p.requires_grad}
        entries = model.state_dict().items() if frozen else ()
        found |= {(i, name): x for name, x in entries if name in frozen and _is_plain(x)}
    return found if sum(x.nbytes for x in found.values()) >= MIN_BYTES else {}


def _is_plain(x: Any) -> TypeGuard[Tensor]:
    return type(x) is Tensor and x.layout == torch.strided and x.numel() > 0 and not (x.is_meta or x.is_complex())


def fingerprint(x: Tensor) -> int:
    """Return a checksum of the sums of bits of all rows and columns, and of the first row and column."""
    if not _is_plain(x):  # (the script has replaced it)
        return 0
    bits = torch.atleast_2d(x.detach().view(_INTEGER_DTYPES[x.itemsize]))
    rows = bits.reshape(-1, bits.shape[-1])
    summary = torch.cat([rows.sum(1, dtype=rows.dtype), rows.sum(0, dtype=rows.dtype), rows[0], rows[:, 0]])
    return crc32(byte_view(to_cpu(summary)).numpy().data)
