"""The frozen weights of a large model, such as the base model of LoRA. Checkpoints share one file with them.

``prepare()`` does not send them if all agents have the same ones. An agent that joins later always gets them, since its
script may have created other ones. A script may change frozen weights, so each checkpoint reads them to find out.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, TypeGuard

import torch
from torch import Tensor, nn

from stretto.hooks.shared.checksum import checksum

MIN_BYTES: Final = 32 << 20
"""Fewer frozen weights are treated like all others."""
type Key = tuple[int, str]
"""The index of a model, and the name of a parameter in its state dict."""


class BaseWeights:
    """Knows which entries of the models' state dicts were frozen in ``prepare()``."""

    def __init__(self) -> None:
        self._keys: list[Key] = []

    def add(self, found: Mapping[Key, Tensor]) -> None:
        """Add the result of :func:`find_base_weights`."""
        self._keys += found

    def fingerprints(self, state_dicts: Sequence[Mapping[str, Any]]) -> dict[int, int]:
        """Return the fingerprints of the base weights in these state dicts, by the ``id`` of each tensor."""
        return {id(x): checksum(x) for i, name in self._keys if _is_plain(x := state_dicts[i].get(name))}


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
