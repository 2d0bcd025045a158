"""Learns which calls without gradients do nothing but return tensors, and which shapes those have."""

from __future__ import annotations

from typing import Any, Final

import torch
from torch import Tensor

from ...calls.call import Call
from ...calls.effects import read_effects
from ...calls.outputs import Outputs, Shape, can_imitate
from ...calls.trees import list_tensors, map_leaves
from ...data.random_streams import describe_generators
from ...shared.torch_internals import count_writes
from ..examples import Examples
from ..switches import Switches
from .promises import disguised

_MOVES: Final = ("to", "cpu", "cuda")


class Forecast:
    """What a call will return, by the ``examples`` of earlier ones. It can be deferred if its ``shapes`` are known."""

    def __init__(self, call: Call, examples: Examples) -> None:
        self._call = call
        self._examples = examples
        self.switches = Switches(call.module)
        with disguised(call.leaves):
            rates = (bool(x) for x in call.leaves if type(x) is float)  # A dropout of zero draws nothing.
            self._key = hash((call.find_signature(), self.switches.digest(), *rates))
            self._sizes = call.find_sizes()
        self.example = examples.find(self._key, self._sizes, is_module=call.module is not None)
        shapes: list[Any] = [None] if self.example is None else self.example.rules.predict(self._sizes)
        self.shapes: list[Shape] | None = None if None in shapes else shapes

    def make_call(self) -> tuple[Any, bool]:
        """Return the result of a call without promises, and whether such a call can wait."""
        call = self._call
        before = _read_state(call) if self.example is None else None
        result = call.make()
        produced = result if call.target is None else call.target
        if self._sizes is None or not can_imitate(produced):
            return result, False
        can_wait = not any(x.requires_grad for x in list_tensors(produced))
        if can_wait and before is not None:
            can_wait = before == _read_state(call) and _has_fixed_shapes(call)
        self._examples.learn(self._key, Outputs(self._sizes, produced, lambda _: None), is_pure=can_wait)
        return result, can_wait


def _read_state(call: Call) -> object:
    """Buffers include the statistics of batch norm, which a later evaluation reads."""
    buffers = () if call.module is None else call.module.buffers()
    writes = [count_writes(x) for x in (*call.other_tensors, *buffers) if x is not call.target]
    return read_effects(call), writes, describe_generators()


def _has_fixed_shapes(call: Call) -> bool:
    """A function such as ``unique()`` fails without values. A module shows its shapes in each own micro-batch."""
    if call.module is not None or call.name in _MOVES:
        return True
    try:
        args, kwargs = map_leaves(
            lambda x: torch.empty_like(x, device="meta") if isinstance(x, Tensor) else x, call.arguments
        )
        call.function(*args, **kwargs)
    except Exception:
        return False
    return True
