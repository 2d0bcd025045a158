"""Skips the computations of a replaying script, and follows their stand-ins through whatever it does with them."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from threading import get_ident
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils.rnn import PackedSequence

from ..calls.call import Call, asks_for_shape, find_target, ignores_values, name_of, selects_by_mask
from ..calls.effects import read_effects
from ..calls.outputs import Outputs, can_imitate, is_plain
from ..calls.trees import leaves, list_tensors, map_leaves
from ..data.own_generators import find_held_generators
from ..data.random_streams import describe_generators, keeping_generators
from ..data.rank_data import RankData
from ..intercept.patch import assigned
from ..script.history.verdict import LOST_TENSOR, UNSEEN_READ, Verdict
from ..shared.optional_numpy import HAS_NUMPY, np
from ..shared.torch_internals import has_hooks, without_subclasses
from ..shared.unrecorded import unrecorded
from .mode import Mode
from .replay import Replay
from .stand_ins import SMALL, connect, imitate, keep_small, mark, unmark

_UNRECORDED_READS: Final = {"equal", "allclose", "is_nonzero", "item", "tolist", "numpy", "__index__", "__dlpack__"}
VALUES: Final = {*_UNRECORDED_READS, *(f"__{name}__" for name in ("array", "float", "int", "bool", "contains"))}
_READS: Final = {*VALUES, "__format__", "__repr__", "__reduce_ex__"}
_FOR_GRADIENTS: Final = ("requires_grad_", "retain_grad", "register_hook", "__set__")
_ALWAYS_MADE: Final = (
    "requires_grad_",
    "retain_grad",
    "__set__",
    "grad",
    "_pack_padded_sequence",
    "_pad_packed_sequence",
)
_OVERWRITING: Final = ("zero_", "fill_", "copy_")
_PYTHON_RESULTS: Final = (float, *((np.ndarray, np.floating) if HAS_NUMPY else ()))
_HAS_WRONG_SHAPE: Final = "_stretto_has_wrong_shape"
_ATTEMPTS: Final = 3
"""The first calls of a module may fill its caches."""
_MOST_DIMENSIONS: Final = 5


class Skipping:
    """The calls that were seen to do nothing but return their results, or whose other effects a save has.

    ``is_weight`` tells whether a tensor has the memory of a module or an optimizer.

    Attributes:
        needs_backward: whether the script may look at the gradient of an input or of an output.
    """

    def __init__(
        self, mode: Mode, data: RankData, replay: Replay, verdict: Verdict, is_weight: Callable[[Tensor], bool]
    ) -> None:
        self._is_weight = is_weight
        self.needs_backward = False
        self._mode = mode
        self._streams = data.streams
        self._replay = replay
        self._verdict = verdict
        self._imitations: dict[int, Outputs] = {}
        self._attempts: dict[int, int] = {}

    def forget(self) -> None:
        self._imitations = {}
        self._attempts = {}

    def on_module(self, run: Callable[..., Any], module: nn.Module, args: Any, kwargs: Any, shapes: Any = None) -> Any:
        """Return stand-ins for the results of a module with parameters, with these ``shapes`` if they are recorded."""
        stand_ins = unmark((args, kwargs))
        try:
            call = Call(run, args, kwargs, module)
            inputs = [x for x in call.other_tensors if x.requires_grad]
            self.needs_backward |= any(x.is_leaf or not any(x is y for y in stand_ins) for x in inputs)
            result = _repack(self._skip(call, shapes), args)
        finally:
            mark(stand_ins)
        if any(isinstance(x, _PYTHON_RESULTS) for x in leaves(result)):
            self._verdict.fail(UNSEEN_READ.format(type(module).__name__))
        return mark(result)

    def on_function(self, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Make or skip a call that has a stand-in among its arguments."""
        name = name_of(function)
        if name == "backward" or not (stand_ins := unmark((args, kwargs))):
            with without_subclasses():
                return function(*args, **kwargs)
        if name in _OVERWRITING and len(stand_ins) == 1 and stand_ins[0] is args[0]:
            _give_memory(stand_ins)
            return function(*args, **kwargs)
        uses_values = not ignores_values(name, args, stand_ins)
        self.needs_backward |= name in _FOR_GRADIENTS
        if uses_values and not self._mode.replays:
            return self._follow(function, args, kwargs, stand_ins)
        has_wrong_shape = any(_HAS_WRONG_SHAPE in vars(x) for x in stand_ins)
        if self._mode.is_in_loop and (name in _UNRECORDED_READS or (has_wrong_shape and asks_for_shape(name))):
            self._verdict.fail(UNSEEN_READ.format(f"Tensor.{name}"))
        if name in VALUES and self._mode.thread not in (None, get_ident()):
            self._verdict.fail(UNSEEN_READ.format("another thread"))
        try:
            if not uses_values:
                return function(*args, **kwargs)
            result = self._derive(function, args, kwargs, stand_ins)
            has_wrong_shape |= name != "where" and selects_by_mask(name, stand_ins)
            if has_wrong_shape and type(result) is Tensor and result.ndim:
                vars(result)[_HAS_WRONG_SHAPE] = True
            mark(find_target(name, args, kwargs))
            return mark(result)
        finally:
            mark(stand_ins)

    def _follow(self, function: Callable[..., Any], args: Any, kwargs: Any, stand_ins: list[Tensor]) -> Any:
        """Make a call after the replay. Its results are stand-ins too, until they are read or reach a step."""
        name = name_of(function)
        target = find_target(name, args, kwargs)
        writes_weights = any(self._is_weight(x) for x in list_tensors(args[0] if name == "__set__" else target))
        _give_memory(stand_ins)
        if writes_weights or name in _READS:
            self._verdict.fail(LOST_TENSOR, spoils_gradients=writes_weights)
            return function(*args, **kwargs)
        try:
            return mark(function(*args, **kwargs))
        finally:
            mark((target, stand_ins))

    def _derive(self, function: Callable[..., Any], args: Any, kwargs: Any, stand_ins: list[Tensor]) -> Any:
        if function is torch.autograd.grad:  # Its graph does not reach the parameters.
            return tuple(connect(torch.zeros_like(x), [x]) for x in args[1])
        if not self._mode.skips or self._mode.thread != get_ident():
            _give_memory(stand_ins)
            return function(*args, **kwargs)
        is_small = all(x.numel() <= SMALL for x in leaves((args, kwargs)) if isinstance(x, Tensor))
        is_collective = (getattr(function, "__module__", None) or "").startswith("torch.distributed")
        has_effects = is_collective or _has_generator((args, kwargs))
        if has_effects:
            _give_memory(stand_ins)
        if is_small or has_effects or name_of(function) in _ALWAYS_MADE:
            return function(*args, **kwargs)
        call = Call(function, args, kwargs)
        if call.target is None:
            return self._skip(call)
        if call.name in ("squeeze_", "unsqueeze_", "transpose_", "t_", "detach_"):
            return call.make()
        return None if call.name == "__setitem__" else call.target

    # One call

    def _skip(self, call: Call, recorded: Any = None) -> Any:
        """Imitate the call, or else make it and learn from it."""
        dimensions = [x for x in call.leaves if type(x) is int and abs(x) < _MOST_DIMENSIONS]
        key = hash((call.find_signature(), *dimensions))
        sizes = call.find_sizes()
        inputs = [x for x in call.other_tensors if x.requires_grad and not isinstance(x, nn.Parameter)]
        known = self._imitations.get(key)
        must_compute = self._replay.has_diverged or _has_generator(call.leaves)  # (a loop may wait for an output)
        if known is not None and not must_compute:
            shapes: list[Any] = [None] if sizes is None else known.rules.predict(sizes)
            if recorded is not None and len(recorded) == len(known.tensors):
                shapes = list(map(tuple, recorded))
            if None not in shapes:
                return known.fill(imitate(x, shape, inputs) for x, shape in zip(known.tensors, shapes, strict=True))
        if recorded is not None:  # The save has what the call changes.
            result = self._make(call)
            if can_imitate(result):
                self._imitations[key] = Outputs(sizes or (), result, keep_small)
            return map_leaves(lambda x: _disconnect(x, inputs), result)
        if call.module is not None and any(map(has_hooks, call.module.modules())):
            return map_leaves(lambda x: x.clone() if is_plain(x) else x, self._make(call))
        is_watched = known is None and self._attempts.get(key, 0) < _ATTEMPTS
        before = self._read_effects(call) if is_watched else None
        result = self._make(call)
        if is_watched:
            self._attempts[key] = self._attempts.get(key, 0) + 1
        if sizes is not None and can_imitate(result) and (known or (is_watched and before == self._read_effects(call))):
            self._learn(key, Outputs(sizes, result, keep_small))
        return map_leaves(lambda x: _disconnect(x, inputs), result)

    def _learn(self, key: int, outputs: Outputs) -> None:
        if (known := self._imitations.setdefault(key, outputs)).form == outputs.form:
            known.learn(outputs)
        else:  # It is never imitated again.
            del self._imitations[key]
            self._attempts[key] = _ATTEMPTS

    def _make(self, call: Call) -> Any:
        """Shared micro-batches have generators of their own, so the script's must not advance."""
        _give_memory(call.other_tensors)
        with ExitStack() as stack:
            if call.has_gradients and self._streams.keeps_all:
                stack.enter_context(keeping_generators())
            for layer in call.module.modules() if call.module is not None else ():
                if isinstance(layer, DistributedDataParallel):  # The other ranks may imitate this call.
                    stack.enter_context(assigned(layer, "require_forward_param_sync", False))
                    stack.enter_context(layer.no_sync())
            return call.make()

    @unrecorded
    def _read_effects(self, call: Call) -> object:
        """Random numbers count if the script's later batches depend on them."""
        draws_count = (self._streams.keeps_all or self._streams.keeps_orders) and not call.has_gradients
        return read_effects(call), draws_count and describe_generators()


def _has_generator(arguments: Any) -> bool:
    """Only the call itself advances a generator that it is given, also inside an object."""
    return any(find_held_generators(x) for x in leaves(arguments) if not isinstance(x, (Tensor, int, float)))


def _repack(result: Any, args: Any) -> Any:
    """A recurrent layer packs its output as its input. An example has the lengths of another batch."""
    if not (args and isinstance(args[0], PackedSequence) and type(result) is tuple):
        return result
    rows = len(args[0].data)
    return tuple(
        args[0]._replace(data=x.data[:1].expand(rows, *x.data.shape[1:])) if isinstance(x, PackedSequence) else x
        for x in result
    )


def _disconnect(x: Any, inputs: list[Tensor]) -> Any:
    """Return a copy without its graph. A model may keep the very tensor that it returns."""
    if not is_plain(x):
        return x
    return connect(x.detach().clone(), inputs) if x.requires_grad else x.clone()


def _give_memory(tensors: list[Tensor]) -> None:
    """A large stand-in repeats one element, so nothing can be written to it."""
    for x in tensors:
        if is_plain(x) and x.numel() > SMALL and not any(x.stride()):
            with torch.inference_mode(x.is_inference()):
                x.data = x.detach().contiguous()
