"""Shows each call of PyTorch that a loop or a callback makes itself to :mod:`.kept`.

A function mode sees them. It is taken away inside models, loaders and optimizers, so those run as fast as alone, take
their usual fast paths, and are compiled as usual.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from inspect import isfunction
from threading import get_ident
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ..calls.call import find_target, name_of
from ..calls.trees import list_tensors
from ..intercept import points
from ..intercept.patch import Function, assigned, wrap
from ..shared.features import Feature
from ..shared.torch_internals import (
    changes_tensors,
    has_parameters,
    insert_function_mode,
    is_transforming,
    remove_function_mode,
    without_subclasses,
)
from ..shared.unrecorded import unrecorded
from .input_gradients import InputGradients
from .kept import OUTPUTS, SAMPLES, WEIGHTS, KeptTensors
from .mode import Mode
from .stand_ins import is_stand_in, mark

_KEEPS_VALUES: Final = frozenset(("requires_grad_", "detach_", "share_memory_"))
_UNSEEN: Final = (
    *(points.CLIP_VALUE, points.UNSCALE, points.SCALER_STEP, points.SCALER_UPDATE, points.ZERO_GRAD),
    points.LOADER_ITER,
)


class LoopCalls(TorchFunctionMode):
    """The function mode, and the handlers that take it away. ``writing`` surrounds each change of some tensors.

    Attributes:
        reads_gradients: whether the loop has looked at a gradient between an update and the next backward pass.
        on_copy: gets the arguments and the results of any other call, while it is set.
        call: makes a call, given its function, its name and its arguments.
        on_unfollowed_results: gets the results and the arguments of compiled code.
    """

    def __init__(
        self,
        mode: Mode,
        kept: KeptTensors,
        inputs: InputGradients,
        writing: Callable[[list[Tensor]], AbstractContextManager[None]],
    ) -> None:
        super().__init__()
        self._mode = mode
        self._kept = kept
        self._inputs = inputs
        self._thread: int | None = None
        self._is_in_backward = False
        self._is_after_update = False
        self.reads_gradients = False
        self._writing = writing
        self._changes_tensors: dict[str, bool] = {}
        """For each scripted function."""
        self.on_copy: Callable[[list[Tensor], list[Tensor]], None] | None = None
        self.call: Callable[[Any, str, Any, Any], Any] = lambda func, _, args, kwargs: func(*args, **kwargs)
        self.on_unfollowed_results: Callable[[Any, Any], None] = lambda *_: None

    def install(self) -> None:
        """The other handlers wait until there is a loop to follow."""
        points.COMPILE.set(Feature.KEPT, self._compile)

    # When it is present

    def enter(self) -> None:
        """Follow a plain loop until its next update."""
        if self._thread is None:
            self._begin()
        self._is_after_update = True
        if self._thread == get_ident() and not self._is_in_backward:  # (it comes back when that returns)
            insert_function_mode(self)

    def leave(self) -> None:
        remove_function_mode(self)

    def _begin(self) -> None:
        self._thread = get_ident()
        os.register_at_fork(after_in_child=self.leave)
        points.BEFORE_UPDATE.set(Feature.KEPT, self.leave)
        points.MODULE_CALL.set(Feature.KEPT, self._call_module)
        points.BACKWARD.set(Feature.KEPT, self._backward)
        points.SCRIPTED_CALL.set(Feature.KEPT, self._call_scripted)
        points.CLIP_NORM.set(Feature.KEPT, self._clip)
        points.BATCH.set(Feature.KEPT, self._on_batch)
        points.NEXT_BATCH.set(Feature.KEPT, self._draw_batch)
        for point in _UNSEEN:
            point.set(Feature.KEPT, self._call_unseen)

    @contextmanager
    def following_callback(self) -> Iterator[None]:
        was_present = remove_function_mode(self)
        insert_function_mode(self)
        try:
            yield
        finally:
            if not was_present:
                remove_function_mode(self)

    def _call_unseen(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling() or not remove_function_mode(self):
            return proceed(*args, **kwargs)
        try:
            return proceed(*args, **kwargs)
        finally:
            insert_function_mode(self)

    # What the loop gets from the calls that it does not see

    def _call_module(self, proceed: Function, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        is_model = has_parameters(module)
        if not (is_model or torch.is_grad_enabled()):  # A metric is a part of the loop.
            return proceed(module, *args, **kwargs)
        result = self._call_unseen(proceed, module, *args, **kwargs)
        if is_model:  # (after a finished training, a replay has the true outputs, as it has true batches)
            self._call_unseen(self._on_results, "output", result, SAMPLES if self._mode.is_exact else OUTPUTS)
        elif self._is_following:
            self._call_unseen(self._on_call, "module", args, kwargs, list_tensors(result))
        return result

    def _compile(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        compiled = proceed(*args, **kwargs)
        return wrap(compiled, self._call_compiled) if args and isfunction(compiled) else compiled

    def _call_compiled(self, compiled: Function, /, *args: Any, **kwargs: Any) -> Any:
        """Under the mode, it would be compiled again. Skipped steps run it eagerly, which shows what it changes."""
        if torch.compiler.is_compiling() or self._thread is None:
            return compiled(*args, **kwargs)
        result = compiled(*args, **kwargs) if self._mode.skips else self._call_unseen(compiled, *args, **kwargs)
        self._call_unseen(self._on_results, "compiled", result, OUTPUTS)
        self.on_unfollowed_results(result, (args, kwargs))
        return result

    def _call_scripted(self, proceed: Function, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        if not self._is_following:
            return proceed(function, *args, **kwargs)
        name = f"{getattr(function, 'qualified_name', '')} {function.schema}"
        if name not in self._changes_tensors:
            self._changes_tensors[name] = changes_tensors(function.inlined_graph)
        call = partial(proceed, function)
        return self._call_unseen(self._follow_scripted, call, args, kwargs, may_write=self._changes_tensors[name])

    def _follow_scripted(self, function: Function, args: Any, kwargs: Any, *, may_write: bool) -> Any:
        """If it may write, that may be any tensor that it gets, also through ``data``, which leaves no trace."""
        inputs = list_tensors((args, kwargs))
        targets = inputs if may_write else []
        with self._writing(targets):
            result = function(*args, **kwargs)
            with without_subclasses():
                kept = self._kept
                own = [x for x in targets if not (kept.is_of_model(x) or x.requires_grad or is_stand_in(x))]
                kept.on_write("scripted", args, inputs, own)
                kept.on_call("scripted", args, inputs, list_tensors(result))
        self.on_unfollowed_results(result, inputs)
        return mark(result) if any(map(is_stand_in, inputs)) else result

    def _backward(self, proceed: Function, /, *args: Any, **kwargs: Any) -> None:
        self._is_after_update = False
        with assigned(self, "_is_in_backward", True):
            self._call_unseen(proceed, *args, **kwargs)
            self._call_unseen(self._inputs.after_backward)

    def _clip(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        norm = self._call_unseen(proceed, *args, **kwargs)
        self._call_unseen(self._on_results, "norm", norm, OUTPUTS)
        return norm

    def _on_batch(self, _: object, batch: Any) -> None:
        if self._mode.thread == get_ident():
            with without_subclasses():
                self._kept.on_results("batch", list_tensors(batch), SAMPLES)

    def _draw_batch(self, proceed: Function, iterator: Any) -> Any:
        """A loader that Stretto follows hides this call, and announces its batches instead."""
        batch = self._call_unseen(proceed, iterator)
        self._call_unseen(self._on_results, "batch", batch, SAMPLES)
        return batch

    def _on_results(self, name: str, tree: Any, origin: int) -> None:
        if self._is_following:
            with without_subclasses():
                self._kept.on_results(name, list_tensors(tree), origin)

    # The loop's own calls

    @property
    def _is_following(self) -> bool:
        return self._mode.is_in_script and not is_transforming()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if torch.compiler.is_compiling() or unrecorded.depth or not self._mode.is_in_script:
            return func(*args, **kwargs)
        name = name_of(func)
        points.TENSOR_USE.fire(name, args)
        targets = list_targets(func, name, args, kwargs)
        if targets and not is_transforming():
            return self._write(func, name, args, kwargs, targets)
        result = self.call(func, name, args, kwargs)
        if (results := list_results(name, result)) and not is_transforming():
            if name == "grad" and self._is_after_update and func is not torch.autograd.grad:
                self.reads_gradients = True
                self._inputs.on_late_read(args[0])
            self._on_call(name, args, kwargs, results)
        return result

    def _write(self, func: Any, name: str, args: Any, kwargs: Any, targets: list[Tensor]) -> Any:
        with self._writing(targets):
            result = self.call(func, name, args, kwargs)
            with without_subclasses():
                self._kept.on_write(name, args, list_tensors((args, kwargs)), targets)
                self._tell_factors(name, args, kwargs, targets)
        return result

    def _on_call(self, name: str, args: Any, kwargs: Any, results: list[Tensor]) -> None:
        inputs = list_tensors(args[0] if name == "__deepcopy__" else (args, kwargs))  # (its memo has the result)
        with without_subclasses():
            self._kept.on_call(name, args, inputs, results)
            self._tell_factors(name, args, kwargs, results)
            if self.on_copy is not None:
                self.on_copy(inputs, results)

    def _tell_factors(self, name: str, args: Any, kwargs: Any, results: list[Tensor]) -> None:
        factors = [x for x in (*args, *kwargs.values()) if isinstance(x, float)]
        if factors and results and self._kept.find_origin(results[0]) & (WEIGHTS | OUTPUTS | SAMPLES) == WEIGHTS:
            points.WEIGHT_FACTORS.fire(name, factors)


def list_targets(func: Any, name: str, args: Any, kwargs: Any) -> list[Tensor]:
    """Return the tensors whose values a call changes. The functions of ``nn.init`` name theirs."""
    if name == "__set__":
        return list_tensors(args[0]) if func.__self__.__name__ == "data" else []
    if name in _KEEPS_VALUES:
        return []
    target = find_target(name, args or (kwargs.get("tensor"),), kwargs)
    return [] if target is None else list_tensors(target)


def list_results(name: str, result: Any) -> list[Tensor]:
    if type(result) is Tensor:
        return [result]
    return [] if name == "tolist" else list_tensors(result)
