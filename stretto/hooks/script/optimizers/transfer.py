"""The state of a rank's optimizers and of its ``GradScaler``, which a script that catches up gets from another one."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from ...messages.rounds import StateTensor
from ...shared.parts import local_part, plain_parts

SAVED_STEP: Final = "stretto_steps"
"""A key in the saved parameter groups. SGD counts no steps, and no optimizer counts the skipped ones."""
SAVED_IN_REPLAY: Final = "stretto_replayed"
"""A key beside it, if the script was fast-forwarding. Its checkpoint then has the weights of another step."""
_SCHEDULED: Final = ("lr", "momentum", "weight_decay")
"""The script has yet to fast-forward through some steps, in which its own schedule sets these."""


_ENTRY: Final = re.compile(r"state of (\S+ \S+) (\w+)(?: torch\.(\w+) (\[.*\]))?")
_OWNER: Final = re.compile(r"state of (?:group (?:\d+ )?of )?(?:scheduler (\d+) |\S+ (\d+)\.)")


def drop_finished(one: set[StateTensor], other: set[StateTensor]) -> list[set[StateTensor]]:
    """Return two states without the optimizers and schedulers of earlier trainings that only one of them has.

    Those live until the garbage collector finds them, which differs from start to start.
    """
    finished = set()
    for kind in (1, 2):
        numbers = {x: int(found[kind]) for x in one | other if (found := _OWNER.search(x.name)) and found[kind]}
        here, there = ({numbers[x] for x in state if x in numbers} for state in (one, other))
        finished |= {x for x, number in numbers.items() if number in here ^ there and number < max(here | there)}
    return [one - finished, other - finished]


class Companions(NamedTuple):
    """What decides about an optimizer's steps, and depends on steps or evaluations that a script has skipped."""

    scaler: Any = None
    plateaus: Sequence[tuple[Any, int]] = ()
    """Each with its number."""


class OptimizerTransfer:
    """Lasts for one sync point. ``trained``: the tensors of the optimizers, by name."""

    def __init__(self, optimizers: Sequence[Optimizer], trained: Mapping[str, Tensor], companions: Companions) -> None:
        scaler, plateaus = companions
        self._owners: dict[str, tuple[Optimizer, dict[str, Any], Tensor]] = {}
        self._tensors: dict[str, Tensor] = {}
        self._numbers: dict[str, tuple[dict[Any, Any], Any]] = {}
        self._scaler = scaler
        self._scaler_state = {} if scaler is None else scaler.state_dict()
        self._add("scaler", self._scaler_state)
        for scheduler, number in plateaus:
            self._add(f"scheduler {number}", vars(scheduler))
            for index, group in enumerate(scheduler.optimizer.param_groups):
                self._add(f"group {index} of scheduler {number}", group)
        names = {id(p): name for name, p in trained.items()}
        for optimizer in optimizers:
            for group in optimizer.param_groups:
                held = {f"{type(optimizer).__name__} {names[id(p)]}": p for p in group["params"] if id(p) in names}
                for name, p in held.items():
                    if type(optimizer).__module__.startswith("torch."):  # (others may keep more than tensors)
                        self._owners[name] = optimizer, group, p
                    self._add(name, optimizer.state.get(p, {}))
                if held:
                    self._add(f"group of {min(held)}", group, left_out=_SCHEDULED)

    def _add(self, owner: str, state: dict[Any, Any], left_out: Sequence[str] = ()) -> None:
        for key, value in state.items():
            name = f"state of {owner} {key}"
            if key in left_out or key == SAVED_STEP:  # (only a script that has loaded a checkpoint has that)
                continue
            if type(value) in (int, float):
                self._tensors[name] = torch.tensor(value, dtype=torch.float64, device="cpu")
                self._numbers[name] = state, key
            elif isinstance(value, Tensor):
                parts = plain_parts(name, local_part(value))
                self._tensors |= {f"{label} {x.dtype} {list(x.shape)}": x for label, x in parts}

    def describe(self) -> list[StateTensor]:
        return [StateTensor(name, str(x.dtype), x.nbytes, 0, is_averaged=False) for name, x in self._tensors.items()]

    def write(self, memory: Tensor, offsets: Mapping[str, int]) -> None:
        for name in offsets.keys() & self._tensors.keys():
            self._view(memory, offsets[name], name).copy_(self._tensors[name])

    def _create(self, owner: str, key: str, dtype: str | None, shape: str) -> None:
        """An optimizer has no state for a parameter whose first steps had no gradient, or have overflowed."""
        optimizer, group, p = self._owners[owner]
        state = optimizer.state[p]
        if key in state:
            return
        if dtype is None:
            state[key] = 0
        elif (sizes := json.loads(shape)) == list(local_part(p).shape) and key != "step":
            state[key] = torch.zeros_like(p, dtype=None if p.is_complex() else getattr(torch, dtype))
        else:
            is_on_cpu = key == "step" and not (group.get("fused") or group.get("capturable"))
            state[key] = torch.zeros(sizes, dtype=getattr(torch, dtype), device="cpu" if is_on_cpu else p.device)
        self._add(owner, state, left_out=[other for other in state if other != key])

    def read(self, memory: Tensor, offsets: Mapping[str, int]) -> None:
        for entry in filter(None, map(_ENTRY.fullmatch, sorted(offsets.keys() - self._tensors.keys()))):
            if entry[1] in self._owners:
                self._create(*entry.groups())
        for name in offsets.keys() & self._tensors.keys():
            x = self._tensors[name].copy_(self._view(memory, offsets[name], name))
            if name in self._numbers:
                (state, key) = self._numbers[name]
                number = float(x)
                state[key] = int(number) if isinstance(state[key], int) and number.is_integer() else number
        if self._scaler_state:
            self._scaler.load_state_dict(self._scaler_state)

    def _view(self, memory: Tensor, offset: int, name: str) -> Tensor:
        x = self._tensors[name]
        return memory[offset : offset + x.nbytes].view(x.dtype).view(x.shape)
