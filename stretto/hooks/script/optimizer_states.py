"""Keeps the states of a rank's optimizers in line with the weights that an exchange changes."""

from __future__ import annotations

from collections.abc import Sequence
from types import EllipsisType
from typing import Any

import torch
from torch import Tensor
from torch.optim import ASGD, Optimizer

from ..shared.master_weights import MasterWeights, copy_to_master, key_of_weights
from ..shared.torch_internals import tree_leaves
from .parts import local_part


class OptimizerStates:
    """Changes trained tensors during one meeting.

    Master weights move along, and so does the second sequence of a schedule-free optimizer. Otherwise the next steps
    would pull the weights back.
    """

    def __init__(self, optimizers: Sequence[Optimizer], masters: MasterWeights) -> None:
        self._optimizers = optimizers
        self._masters = _by_parameter(masters.pairs())
        self._sequences = _by_parameter(kept_weights([one for one in optimizers if not isinstance(one, ASGD)]))

    def add(self, p: Tensor, rows: slice | EllipsisType, change: Tensor) -> None:
        x = local_part(p)[rows]
        change = change.to(x.device)
        x.add_(change)
        for master in self._masters.get(id(p), ()):
            x.copy_(master[rows].add_(change.to(master.device)))
        for z in self._sequences.get(id(p), ()):
            z[rows].add_(change)

    def overwrite(self, p: Tensor, values: Tensor) -> None:
        x = local_part(p)
        for z in self._sequences.get(id(p), ()):
            z.add_(values.to(x) - x)
        x.copy_(values.to(x.dtype))
        for master in self._masters.get(id(p), ()):
            copy_to_master(x, master)

    def restart(self) -> None:
        """Forget all gradients so far. The entries stay, since some optimizers create them only once."""
        for optimizer in self._optimizers:
            for group in optimizer.param_groups:
                _restart_count(group)
                for p in group["params"]:
                    self._restart(p, optimizer.state.get(p, {}))
        for p, x in kept_weights(self._optimizers):
            local_part(x).copy_(local_part(p))

    def _restart(self, p: Tensor, state: dict[str, Any]) -> None:
        _restart_count(state)
        for x in (x for x in tree_leaves(state) if isinstance(x, Tensor) and x is not p):
            if not (part := local_part(x)).is_floating_point():
                continue
            if x.shape == p.shape:
                part.copy_(torch.zeros(part.shape, dtype=part.dtype, device=part.device))  # (torchao has no zero_())
            else:
                part.nan_to_num_(0.0, 0.0, 0.0)
        for master in self._masters.get(id(p), ()):
            master.copy_(local_part(p))


def kept_weights(optimizers: Sequence[Optimizer]) -> list[tuple[Tensor, Tensor]]:
    """Return each parameter with the further weights that a schedule-free optimizer or ASGD keeps of it."""
    keys = [(one, key) for one in optimizers if (key := key_of_weights(one))]
    return [(p, state[key]) for one, key in keys for p, state in one.state.items() if key in state]


def _by_parameter(pairs: Sequence[tuple[Tensor, Tensor]]) -> dict[int, list[Tensor]]:
    found: dict[int, list[Tensor]] = {}
    for p, x in {id(x): (p, x) for p, x in pairs}.values():  # (a wrapper shares the state of its optimizer)
        found.setdefault(id(p), []).append(local_part(x))
    return found


def _restart_count(state: dict[str, Any]) -> None:
    """Without its bias correction, Adam would make far too long steps from empty moments."""
    if isinstance(state.get("step"), (int, float, Tensor)):
        state["step"] *= 0
