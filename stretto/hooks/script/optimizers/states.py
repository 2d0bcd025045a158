"""Keeps the states of a rank's optimizers in line with the weights that an exchange changes."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import ASGD, Optimizer

from ...shared.master_weights import MasterWeights, copy_to_master, key_of_weights, sample
from ...shared.parts import local_part, plain_parts
from ...shared.torch_internals import tree_leaves
from ..copies import Piece, select

_FORGOTTEN: Final = "stretto_forgotten_steps"
"""In a parameter group, and so in the script's checkpoints: the steps that restarts have taken from the count."""


def count_steps(optimizer: Optimizer) -> int:
    """Return the steps that an optimizer has made, as far as its state tells."""
    states = [*optimizer.state.values(), *optimizer.param_groups]
    counted = max((int(state.get("step", 0)) for state in states if isinstance(state, dict)), default=0)
    return counted + max((int(group.get(_FORGOTTEN, 0)) for group in optimizer.param_groups), default=0)


class WeightKeys:
    """The keys under which optimizers keep former weights, as Lookahead and MADGRAD do. A restart must not zero these.

    A key is judged once, while its values are finite: they are weights if they lie close to the parameters.
    """

    def __init__(self) -> None:
        self._verdicts = WeakKeyDictionary[Optimizer, dict[Any, bool]]()

    def of(self, optimizer: Optimizer) -> list[Any]:
        return [key for key, has_weights in self._verdicts.get(optimizer, {}).items() if has_weights]

    def find(self, optimizers: Sequence[Optimizer]) -> None:
        for optimizer in optimizers:
            verdicts = self._verdicts.setdefault(optimizer, {})
            squares = dict[Any, Tensor]()
            for p, state in getattr(optimizer, "state", {}).items():
                for key in state.keys() - verdicts.keys() if isinstance(state, dict) else ():
                    if _is_like(state[key], p):
                        weights, x = (sample(local_part(one)).double() for one in (p, state[key]))
                        squares[key] = squares.get(key, 0) + torch.stack([x - weights, weights]).square().sum(1)
            verdicts |= {key: bool(4 * x[0] < x[1]) for key, x in squares.items() if x.isfinite().all()}


def _is_like(x: object, p: object) -> bool:
    """Return whether both are plain tensors with the same shape."""
    if not (isinstance(x, Tensor) and isinstance(p, Tensor) and x.shape == p.shape):
        return False
    parts = local_part(x), local_part(p)
    return parts[0].shape == parts[1].shape and all([name for name, _ in plain_parts("", y)] == [""] for y in parts)


class OptimizerStates:
    """Changes trained tensors during one sync point.

    Master weights move along, and so does the second sequence of a schedule-free optimizer. Otherwise the next steps
    would pull the weights back.
    """

    def __init__(self, optimizers: Sequence[Optimizer], masters: MasterWeights) -> None:
        self._optimizers = optimizers
        self._masters = _by_parameter(masters.pairs())
        self._sequences = _by_parameter(kept_weights([one for one in optimizers if not isinstance(one, ASGD)]))

    def add(self, piece: Piece, change: Tensor) -> None:
        x = piece.own
        x.add_(change)
        for master in _find(self._masters, piece):
            master.add_(change if master.device == x.device else piece.shared.to(master.device))
            if master.dtype != x.dtype:  # (else it adds no precision, and may be an older copy, as in Lookahead)
                x.copy_(master)
        for z in _find(self._sequences, piece):
            z.add_(change)

    def overwrite(self, piece: Piece, values: Tensor) -> None:
        x = piece.own
        for z in _find(self._sequences, piece):
            z.add_(values.to(x) - x)
        x.copy_(values if type(x) is Tensor else values.to(x.dtype))
        for master in _find(self._masters, piece):
            copy_to_master(x, master)

    def restart(self, keys: WeightKeys) -> None:
        """Forget all gradients so far. The entries stay, since some optimizers create them only once."""
        for optimizer, steps in [(one, count_steps(one)) for one in self._optimizers]:
            for group in optimizer.param_groups:
                group[_FORGOTTEN] = steps
                _restart_count(group)
                for p in group["params"]:
                    self._restart(p, optimizer.state.get(p, {}), keys.of(optimizer))
        for p, x in kept_weights(self._optimizers):
            local_part(x).copy_(local_part(p))

    def _restart(self, p: Tensor, state: dict[str, Any], keys_of_weights: Container[Any]) -> None:
        _restart_count(state)
        for x in (x for x in tree_leaves(state) if isinstance(x, Tensor) and x is not p):
            if not (part := local_part(x)).is_floating_point():
                continue
            if x.shape == p.shape:
                part.copy_(torch.zeros(part.shape, dtype=part.dtype, device=part.device))  # (torchao has no zero_())
            else:
                part.nan_to_num_(0.0, 0.0, 0.0)
        for key, x in state.items():
            if key in keys_of_weights and _is_like(x, p):
                local_part(x).copy_(local_part(p))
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


def _find(by_parameter: dict[int, list[Tensor]], piece: Piece) -> list[Tensor]:
    return [select(x, piece.region) for x in by_parameter.get(id(piece.parameter), ())]


def _restart_count(state: dict[str, Any]) -> None:
    """Without its bias correction, Adam would make far too long steps from empty moments."""
    if isinstance(state.get("step"), (int, float, Tensor)):
        state["step"] *= 0
