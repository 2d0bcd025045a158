"""All that a script has beside its weights, its optimizers, its modules' tensors and what it has read.

That is its variables, the tensors that it keeps, and the reads since its last update. A script describes it whenever
its optimizer state is copied. A restarted script adopts it at the same place of its loop, whether it has come from a
save or from another machine. ``docs/compatibility.md`` has the format.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from ..resuming.variables import Variables
from ..script.history.attribute_values import read_value, write_value
from ..script.history.loop_tensors import OF_RANK
from ..script.history.verdict import LOST_STATE, LOST_TENSOR
from ..script.rank import Rank
from ..shared.dtypes import byte_view, to_bytes
from ..shared.torch_internals import without_subclasses
from .gradient_state import GradientState
from .kept import LARGE
from .kept_values import KeptValues
from .nested_states import adopt_nested, describe_nested
from .stand_ins import mark


@dataclass(frozen=True)
class Received:
    """A state that waits for its place. ``pieces`` have the bytes of the tensors to which its description refers."""

    description: dict[str, Any]
    pieces: list[Tensor]
    common: Mapping[str, Tensor]


class LoopState:
    """Packs the state of one rank into tensors of bytes, and gives it to the script again.

    Args:
        find_whole: returns the values of the whole batch in place of those of a filled slice.
    """

    def __init__(
        self,
        rank: Rank,
        variables: Variables,
        kept: KeptValues,
        gradients: GradientState,
        find_whole: Callable[[Tensor], Tensor],
    ) -> None:
        self._find_whole = find_whole
        self._rank = rank
        self._variables = variables
        self._kept = kept
        self._gradients = gradients

    def pack(self, reads: Any, *, has_gradients: bool) -> dict[str, Tensor]:
        """Return the state by name. ``has_gradients`` says whether the loop still needs those that it has."""
        rank = self._rank
        pieces: list[Tensor] = []
        with without_subclasses():
            values = self._variables.describe() | {"optimizers": describe_nested(rank)}
            variables = write_value(values, rank.own_state.roots, pieces).text
            tensors, common = self._kept.describe(pieces)
            gradients = self._gradients.list_gradients(pieces) if has_gradients else {}
            description = {
                "variables": variables,
                "copies": self._variables.describe_copies(),
                "tensors": tensors,
                "gradients": gradients,
                "scalers": self._gradients.describe_scalers(),
                "reads": reads,
                "is_unannounced": rank.saves is not None and rank.saves.is_syncing,
                "sizes": [x.nbytes for x in pieces],
            }
            parts = _join_pieces(description, [*map(self._find_whole, pieces)])
        return common | {f"{OF_RANK}{rank.number} {name}": x for name, x in parts.items()}

    def unpack(self, received: Mapping[str, Tensor]) -> Received | None:
        """Return this rank's state, or else that of the first rank; None if a save has none."""
        for number in (self._rank.number, 0):
            prefix = f"{OF_RANK}{number} "
            if parts := {name.removeprefix(prefix): x for name, x in received.items() if name.startswith(prefix)}:
                description = json.loads(to_bytes(parts["description"]))
                return Received(description, _split_pieces(description["sizes"], parts), received)
        return None

    def adopt(self, state: Received) -> None:
        """Give the script this state. What it cannot get goes to its verdict."""
        description = state.description
        verdict = self._rank.verdict
        if copies := description["copies"]:
            self._variables.rebuild_copies(copies)
            self._rank.own_state.tensors.fill(self._rank.own_state.list_module_tensors())
        with without_subclasses(), torch.no_grad():
            variables = read_value(description["variables"], self._rank.own_state.roots, state.pieces)
            if lacking := self._variables.adopt(variables) + adopt_nested(self._rank, variables.get("optimizers", {})):
                verdict.fail(LOST_STATE.format(", ".join(lacking[:3])), spoils_gradients=True)
            self._kept.trust(self._variables.list_tensors())
            mark(self._variables.list_lost(variables))
            self._gradients.adopt_gradients(description["gradients"], state.pieces)
            if not self._kept.adopt(description["tensors"], state.pieces, state.common):
                verdict.fail(LOST_TENSOR, spoils_gradients=True)


def _join_pieces(description: dict[str, Any], pieces: Sequence[Tensor]) -> dict[str, Tensor]:
    """A loop may keep thousands of small tensors, so those travel as one. Large ones are not copied here."""
    text = bytearray(json.dumps(description, separators=(",", ":")).encode())
    parts = {"description": torch.frombuffer(text, dtype=torch.uint8)}
    if small := [byte_view(x).cpu() for x in pieces if 0 < x.nbytes <= LARGE]:
        parts["small"] = torch.cat(small)
    return parts | {str(index): x for index, x in enumerate(pieces) if x.nbytes > LARGE}


def _split_pieces(sizes: Sequence[int], parts: Mapping[str, Tensor]) -> list[Tensor]:
    joined = parts.get("small", torch.empty(0, dtype=torch.uint8, device="cpu"))
    small = iter(joined.split([0, *(size for size in sizes if size <= LARGE)])[1:])
    return [parts[str(index)] if size > LARGE else next(small) for index, size in enumerate(sizes)]
