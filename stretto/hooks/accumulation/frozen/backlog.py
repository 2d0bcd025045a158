"""The deferred calls of frozen modules between two backward passes, and what the script derives from them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final
from weakref import ref

import torch
from torch import Tensor, nn

from ...calls.call import LIKE_OTHER, Call, RecordedCall, asks_for_shape, ignores_values, name_of
from ...calls.parking import Parking, unwrap
from ...calls.trees import leaves, map_leaves
from ...shared.errors import UsageError
from ...shared.torch_internals import count_writes
from ...shared.unrecorded import unrecorded
from ..examples import Examples, make_template
from ..forward_state import ForwardState
from ..switches import Switches
from .forecasts import Forecast
from .promises import Promise, Ticket, disguised, find_promises, fulfill, make_promise, maker_of, ticket_of

_MOST_CALLS: Final = 256
_MOST_COPIED: Final = 1 << 22
"""The elements of a function's other argument. Copying a table could take longer than the module."""
_ADVICE: Final = "so the machines cannot skip it for each other's micro-batches; add --divide epochs"
_SAMPLED_TENSORS: Final = 4
_SAMPLED_NUMEL: Final = 64


class WeightMark:
    """A module's weights at one moment. A write through ``.data`` is not counted, so it keeps a few values."""

    def __init__(self, module: nn.Module) -> None:
        self._find_module = ref(module)
        parameters = list(nn.Module.parameters(module))
        self._writes = [(id(p), count_writes(p), p.dtype, p.device) for p in parameters]
        self._samples = [*map(_sample, parameters[:: -max(1, len(parameters) // _SAMPLED_TENSORS)])]

    def is_current(self) -> bool:
        """It waits for the device."""
        if (module := self._find_module()) is None:
            return False
        now = WeightMark(module)
        return now._writes == self._writes and all(map(torch.equal, now._samples, self._samples))


def _sample(p: Tensor) -> Tensor:
    if type(p) is not nn.Parameter or p.is_meta or p.layout is not torch.strided:
        return torch.empty(0, device="cpu")
    return p.detach().flatten()[:_SAMPLED_NUMEL].clone()


class WaitingCall:
    """A call with copies of its inputs, which the script may overwrite meanwhile."""

    def __init__(self, call: Call, switches: Switches, parking: Parking) -> None:
        self._parking = parking
        with torch.inference_mode(False):
            self._call = RecordedCall(call, self._keep)
        self._switches = switches
        self._weights = None if call.module is None else WeightMark(call.module)
        self.name = call.name
        self.outputs: list[Ticket] = []

    def make(self, values: dict[Ticket, Tensor]) -> list[Tensor]:
        if self._weights is not None and not self._weights.is_current():
            raise UsageError(
                f"the script changes or deletes its frozen {self.name} before it reads an output, {_ADVICE}"
            )
        self._parking.fetch(leaves(self._call.arguments))
        with self._switches.applied():
            return self._call.make(lambda x: values[x] if type(x) is Ticket else unwrap(x), lambda x: x.view_as(x))

    def _keep(self, x: Any) -> Any:
        if type(x) is Promise:
            return ticket_of(x)
        return self._parking.hold(x.detach().clone()) if isinstance(x, Tensor) else x


class Backlog:
    """Calls that are made all at once or never, since their results may be views of each other.

    Attributes:
        was_learning: whether it was computed only for lack of an example.
    """

    def __init__(self, state: ForwardState, examples: Examples) -> None:
        self._state = state
        self._examples = examples
        self._calls: list[WaitingCall] = []
        self._has_told_shape = False
        self.is_computed = False
        self.was_learning = False

    @unrecorded
    def on_function(self, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        name = name_of(function)
        promises = find_promises((args, kwargs))
        if name == "grad_fn" or ignores_values(name, args, promises):
            self._has_told_shape |= asks_for_shape(name)
            with disguised(promises):
                if name.startswith("new_") or name.endswith("_like") or name in LIKE_OTHER:
                    args, kwargs = map_leaves(lambda x: make_template(x) if x is promises[0] else x, (args, kwargs))
                return function(*args, **kwargs)
        call = Call(function, args, kwargs)
        if self._state.is_busy or not self._admits(call):
            fulfill(promises)
            return call.make()
        if (forecast := Forecast(call, self._examples)).shapes is not None:
            return self.defer(call, forecast)
        fulfill(promises)
        result, self.was_learning = forecast.make_call()
        return result

    def _admits(self, call: Call) -> bool:
        if call.target is not None:  # A method such as ``squeeze_()`` would change the shape.
            is_operator = call.name.startswith("__i") or call.name in ("add_", "sub_", "mul_", "div_")
            is_watched = any(ticket.is_watched for waiting in self._calls for ticket in waiting.outputs)
            if is_watched or type(call.target) is not Promise or not is_operator:
                return False
        are_small = all(type(x) is Promise or x.numel() <= _MOST_COPIED for x in call.other_tensors)
        return are_small and len(self._calls) < _MOST_CALLS

    def defer(self, call: Call, forecast: Forecast) -> Any:
        assert forecast.example is not None and forecast.shapes is not None
        fulfill([x for x in find_promises(call.leaves) if maker_of(x) is not self])
        self._calls.append(waiting := WaitingCall(call, forecast.switches, self._state.parking))
        if call.target is not None:
            return call.target
        with torch.inference_mode(False):
            promises = [
                make_promise(self, *pair) for pair in zip(forecast.example.tensors, forecast.shapes, strict=True)
            ]
        waiting.outputs = [*map(ticket_of, promises)]
        return forecast.example.fill(promises)

    @unrecorded
    def compute(self) -> None:
        values: dict[Ticket, Tensor] = {}
        with self._state.busy():
            for call in self._calls:
                tensors = call.make(values)
                if call.outputs:
                    self._check(call, tensors)
                    values.update(zip(call.outputs, tensors, strict=True))
        for ticket, value in values.items():
            ticket.redeem(value)
        self._calls = []
        self.is_computed = True

    def _check(self, call: WaitingCall, tensors: list[Tensor]) -> None:
        has_shapes = [x.shape for x in tensors] == [ticket.shape for ticket in call.outputs]
        if len(tensors) != len(call.outputs) or (self._has_told_shape and not has_shapes):
            raise UsageError(f"{call.name} has returned other shapes than in all similar micro-batches, {_ADVICE}")
