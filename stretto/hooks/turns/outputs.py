"""Keeps what the model returns in this machine's turn, and returns it again in the idle steps that follow."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary, ref

import torch
from torch import Tensor, nn

from ..calls.call import Call
from ..calls.parking import Parking
from ..calls.trees import list_tensors, outline
from ..data.random_streams import RandomStreams
from ..intercept import points
from ..shared.counters import read_counters
from ..shared.generator_states import GeneratorStates
from ..shared.torch_internals import NormBase
from ..shared.unrecorded import unrecorded
from .kept import Kept, UnreadOutputs

_BYTES_ON_DEVICE: Final = 1 << 22
_SAMPLED: Final = 61
"""So many elements of each input are compared."""
_MOST_WITHOUT_GRADIENTS: Final = 8
"""More such calls for one batch are an evaluation."""
_WATCHED_CALLS: Final = 2


@dataclass
class _Result:
    """What a call has returned for inputs with these ``samples``, and how it has left the generators."""

    module: nn.Module  # Otherwise a temporary one, such as net[:4], could leave its id to another.
    samples: list[Tensor]
    outputs: Kept
    generators: GeneratorStates
    needs_graph: bool = False


class TurnOutputs:
    """The outermost calls of modules in the latest step that was computed.

    Attributes:
        has_other_inputs: whether a call of this idle step has got other values than it has in that step.
    """

    def __init__(self, streams: RandomStreams, before_computing: Callable[[], None]) -> None:
        self._before_computing = before_computing
        self._streams = streams
        self._results: dict[object, list[_Result]] = {}
        self._unused: dict[object, deque[_Result]] = {}
        self._calls_without_gradients = 0
        self._script_writes = False
        self._returned = WeakValueDictionary[int, Tensor]()  # The outputs with a graph that the script still has.
        self._fully_read = WeakSet[nn.Module]()  # The loop reads their large outputs too.
        self.parking = Parking(_BYTES_ON_DEVICE)
        self.memory = ModelMemory()
        self._has_repeated = False
        self._is_inspected = False
        self.has_other_inputs = False

    def forget(self) -> None:
        self._script_writes |= not all(one.outputs.is_intact for found in self._results.values() for one in found)
        self._results = {}
        self.begin_idle_step()

    def begin_idle_step(self) -> None:
        self._unused = {key: deque(found) for key, found in self._results.items()}
        self.has_other_inputs = False
        self._has_repeated = self._is_inspected = False

    def on_batch(self) -> None:
        self._calls_without_gradients = 0

    def pop_may_skip_backward(self) -> bool:
        """Return whether the loss comes from repeated outputs, and the script wants no gradient of an input."""
        may_skip = self._has_repeated and not self._is_inspected
        self._is_inspected = False
        return may_skip

    @unrecorded
    def make_room(self) -> None:
        """Free the device for a call that is computed."""
        self.parking.make_room()
        self._before_computing()

    def record(self, module: nn.Module, call: Call) -> Any:
        """Make the call, and keep its result."""
        self.make_room()
        self._calls_without_gradients += not call.has_gradients
        is_one_of_many = not call.has_gradients and self._calls_without_gradients > _MOST_WITHOUT_GRADIENTS
        if is_one_of_many or _is_evaluation(module, call) or call.wants_input_gradient:
            return call.make()
        key = _identify(module, call)
        samples = _sample_inputs(call)
        with self.memory.watching(module, call):
            outputs = call.make()
        may_leave_out = module not in self._fully_read
        kept = Kept(outputs, is_known_to_write=self._script_writes, parking=self.parking, may_leave_out=may_leave_out)
        result = _Result(module, samples, kept, GeneratorStates(without_cpu=self._streams.keeps_orders))
        _watch_graph(outputs, ref(result))
        self._returned.update({id(x): x for x in list_tensors(outputs) if x.grad_fn is not None})
        self._results.setdefault(key, []).append(result)
        return outputs

    def repeat(self, module: nn.Module, call: Call) -> Any:
        """Return the result of the same call in the last turn. Without one, make the call."""
        self._is_inspected |= call.wants_input_gradient
        found = self._unused.get(_identify(module, call))
        if found and self._fits(result := found.popleft(), call) and module not in self.memory.counting:
            self._has_repeated |= call.has_gradients
            result.generators.restore()
            return UnreadOutputs(call, partial(self._compute_unread, module, call)).fill(result.outputs.repeat())
        return self._compute(module, call)

    def _compute_unread(self, module: nn.Module, call: Call) -> Any:
        self._fully_read.add(module)
        return self._compute(module, call)

    def _compute(self, module: nn.Module, call: Call) -> Any:
        self.make_room()
        with keeping_statistics(module):
            return call.make()

    def _fits(self, result: _Result, call: Call) -> bool:
        if result.needs_graph or not result.outputs.is_intact:
            return False
        self.has_other_inputs |= any(x.requires_grad and id(x) in self._returned for x in call.other_tensors)
        self.has_other_inputs |= not all(map(torch.equal, result.samples, _sample_inputs(call)))
        return not self.has_other_inputs


class ModelMemory:
    """What the first calls of each outermost module have changed in it. Turns leave out most of its calls.

    Attributes:
        counting: the modules that count their calls, as for a warm-up. They must get all of them.
        keeps_activations: whether one keeps a tensor for its batch, which may be the state of a recurrent network.
    """

    def __init__(self) -> None:
        self._calls = WeakKeyDictionary[nn.Module, int]()
        self.counting = WeakSet[nn.Module]()
        self.keeps_activations = False

    @contextmanager
    def watching(self, module: nn.Module, call: Call) -> Iterator[None]:
        self._calls[module] = calls = self._calls.get(module, 0) + 1
        layers = [one for one in module.modules() if not isinstance(one, NormBase)] if calls <= _WATCHED_CALLS else []
        before = [(one, _read_counts(one), _find_activations(one, call)) for one in layers]
        yield
        for one, counts, activations in before:
            if any(counts.get(name) == count - 1 for name, count in _read_counts(one).items()):
                self.counting.add(module)
            self.keeps_activations |= bool(_find_activations(one, call).keys() - activations)


def _read_counts(layer: nn.Module) -> dict[str, float]:
    buffers = layer.named_buffers(recurse=False)
    return {**read_counters(layer), **{name: x.item() for name, x in buffers if x.numel() == 1 and not x.is_meta}}


def _find_activations(layer: nn.Module, call: Call) -> dict[int, Tensor]:
    """Return its tensors that may have a row for each sample, by ``id``. The batch is the first or second dimension."""
    sizes = {size for x in call.other_tensors if not x.is_nested for size in x.shape[:2]}
    attributes = [x for x in vars(layer).values() if isinstance(x, (Tensor, list, tuple))]
    held = (x for x in (*list_tensors(attributes), *layer.buffers(recurse=False)) if not x.is_nested)
    return {id(x): x for x in held if x.ndim > 1 and sizes.intersection(x.shape[:2])}


@contextmanager
def keeping_statistics(module: nn.Module) -> Iterator[None]:
    """Inside, batch norm does not count the batch, which it has seen before or which is another machine's."""
    norms = [one for one in module.modules() if isinstance(one, NormBase) and one.training]
    statistics = [(x, x.clone()) for norm in norms for x in norm.buffers(recurse=False)]
    try:
        yield
    finally:
        for x, before in statistics:
            x.data.copy_(before)  # (autograd has saved it, and must not notice)


def _is_evaluation(module: nn.Module, call: Call) -> bool:
    """A frozen encoder or teacher is a part of the step."""
    return not (call.has_gradients or module.training) and any(p.requires_grad for p in nn.Module.parameters(module))


def _watch_graph(outputs: Any, find_result: ref[_Result]) -> None:
    """Notice if ``autograd.grad()`` goes through these outputs, as for a gradient penalty."""

    def on_gradient(_: Tensor) -> None:
        if not points.BACKWARD.is_running and (result := find_result()) is not None:
            result.needs_graph = True

    for x in list_tensors(outputs):
        if x.grad_fn is not None:
            x.register_hook(on_gradient)


def _identify(module: nn.Module, call: Call) -> object:
    return id(module), module.training, call.has_gradients, outline(_describe, call.arguments)


def _describe(x: Any) -> object:
    """Numbers are left out, since they may follow a schedule."""
    if isinstance(x, Tensor):
        return None if x.is_nested else x.shape, x.dtype, x.device, x.requires_grad
    return x if isinstance(x, (bool, str)) else type(x)


def _sample_inputs(call: Call) -> list[Tensor]:
    """What depends on the weights is left out, since the update has changed them."""
    return [
        _sample(x) for x in call.other_tensors if x.layout is torch.strided and not (x.requires_grad or x.is_nested)
    ]


def _sample(x: Tensor) -> Tensor:
    return x.reshape(-1)[:: x.numel() // _SAMPLED | 1].nan_to_num()
