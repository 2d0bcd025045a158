"""The state of a rank's optimizers and of its ``GradScaler``, which a script that catches up gets from another one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor
from torch.optim import Optimizer

from ..messages import Follower
from .parts import local_part, plain_parts

_SCHEDULED: Final = ("params", "lr", "momentum", "weight_decay")
"""The script has yet to pass some steps, in which its own schedule sets these."""


class Moments:
    """Lasts for one meeting. ``trained``: the tensors of the optimizers, by name."""

    def __init__(self, optimizers: Sequence[Optimizer], trained: Mapping[str, Tensor], scaler: Any) -> None:
        self._tensors: dict[str, Tensor] = {}
        self._numbers: dict[str, tuple[dict[Any, Any], Any]] = {}
        self._scaler, self._scaler_state = scaler, {} if scaler is None else scaler.state_dict()
        self._add("scaler", self._scaler_state)
        names = {id(p): name for name, p in trained.items()}
        for optimizer in optimizers:
            for group in optimizer.param_groups:
                held = {f"{type(optimizer).__name__} {names[id(p)]}": p for p in group["params"] if id(p) in names}
                for name, p in held.items():
                    self._add(name, optimizer.state.get(p, {}))
                if held:
                    self._add(f"group of {min(held)}", group)

    def _add(self, owner: str, state: dict[Any, Any]) -> None:
        for key, value in state.items():
            name = f"state of {owner} {key}"
            if key in _SCHEDULED and "params" in state:
                continue
            if type(value) in (int, float):
                self._tensors[name] = torch.tensor(value, dtype=torch.float64, device="cpu")
                self._numbers[name] = state, key
            elif isinstance(value, Tensor):
                parts = plain_parts(name, local_part(value))
                self._tensors |= {f"{label} {x.dtype} {list(x.shape)}": x for label, x in parts}

    def describe(self) -> list[Follower]:
        return [Follower(name, str(x.dtype), x.nbytes, 0, is_averaged=False) for name, x in self._tensors.items()]

    def write(self, memory: Tensor, offsets: Mapping[str, int]) -> None:
        for name in offsets.keys() & self._tensors.keys():
            self._view(memory, offsets[name], name).copy_(self._tensors[name])

    def read(self, memory: Tensor, offsets: Mapping[str, int]) -> None:
        for name in offsets.keys() & self._tensors.keys():
            x = self._tensors[name].copy_(self._view(memory, offsets[name], name))
            if name in self._numbers:
                (state, key), number = self._numbers[name], float(x)
                state[key] = int(number) if isinstance(state[key], int) and number.is_integer() else number
        if self._scaler_state:
            self._scaler.load_state_dict(self._scaler_state)

    def _view(self, memory: Tensor, offset: int, name: str) -> Tensor:
        x = self._tensors[name]
        return memory[offset : offset + x.nbytes].view(x.dtype).view(x.shape)
