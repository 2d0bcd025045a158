"""Catches the outermost calls of modules, and groups them into micro-batches."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn

from ..calls.call import Call
from ..calls.gradients import free_activations
from ..calls.tracked import Tracked, find_tracked, owner_of, release
from ..intercept import points
from ..intercept.patch import Function
from ..shared.features import Feature
from ..shared.torch_internals import before_each_compilation, has_hooks, has_parameters
from .forward_state import ForwardState
from .frozen.calls import FrozenCalls, make_now
from .micro_batch import MicroBatch, MicroBatchPlace


class ForwardPasses:
    """The micro-batch in progress, and those of the step before, which tell what the script will need.

    Args:
        begin: called when a micro-batch begins. It returns None while the loop is not shared.
        frozen: gets the calls that need no gradients.
    """

    def __init__(
        self, state: ForwardState, begin: Callable[[], MicroBatchPlace | None], frozen: FrozenCalls | None = None
    ) -> None:
        self._frozen = frozen
        self._in_training_mode = WeakSet[nn.Module]()  # The trained modules of the latest micro-batch.
        self._state = state
        self._begin = begin
        self._current: MicroBatch | None = None
        self._earlier: dict[int, MicroBatch] = {}
        self._read_late: set[int] = set()
        self._trains_in_eval_mode = False
        self._has_evaluated = False  # With gradients, since the latest micro-batch has begun.
        self._has_inspected = False  # In such an evaluation.

    def install(self) -> None:
        """Catch the calls of this thread. A forward hook could not keep a module from running."""
        points.MODULE_CALL.set(Feature.MICRO_BATCHES, self._on_call)
        before_each_compilation(self._before_compilation)

    def _before_compilation(self) -> None:
        """The compiler fails on tracked tensors. A compiled function that gets one is compiled anew."""
        is_inside_module = self._state.is_busy or points.MODULE_CALL.is_running
        if not is_inside_module and self._frozen is not None:
            self._frozen.before_compilation()
        if not is_inside_module and self._current is not None and self._current.has_tracked:
            self._state.forbid("the script may pass the model's outputs to compiled code")
            self._current.hand_over()

    def _on_call(self, proceed: Function, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        has_tracked = bool(find_tracked((args, kwargs)))
        is_exporting = torch.jit.is_tracing()  # type: ignore[attr-defined,no-untyped-call]
        if self._state.is_busy or is_exporting or not (has_tracked or has_parameters(module)):  # (such as a transform)
            return proceed(module, *args, **kwargs)
        self._state.parking.make_room()
        call = Call(proceed, args, kwargs, module)
        trains = torch.is_grad_enabled() and any(p.requires_grad for p in nn.Module.parameters(module))
        if trains and self._open is None:
            if not (module.training or has_tracked or self._trains_in_eval_mode):
                self._has_evaluated = True
                self._has_inspected |= _is_inspection(module, call)
                return make_now(call)
            self._begin_micro_batch()
        if self._frozen is not None and not (trains or has_tracked) and all(x.training for x in self._in_training_mode):
            return self._frozen.on_call(module, call)
        if self._current is None or not (trains or has_tracked):
            return make_now(call)
        if trains and module.training:
            self._in_training_mode.add(module)
        self._current.is_inspected |= _is_inspection(module, call)
        return self._current.on_call(call)

    @property
    def _open(self) -> MicroBatch | None:
        return None if self._current is None or self._current.has_backward else self._current

    def _begin_micro_batch(self) -> None:
        self._has_evaluated = self._has_inspected = False
        self._in_training_mode.clear()
        if self._current is not None:
            self._current.end()
            self._current = None
        if (place := self._begin()) is None:
            return
        # What the script needs at this place, it may need after its update, when it can no longer be computed.
        earlier = self._earlier.get(place.number)
        need = "" if earlier is None else earlier.need
        self._state.note_need(need)
        if earlier is not None and earlier.was_late:
            self._read_late.add(place.number)
        is_needed = earlier is None or place.is_checked or bool(need) or place.number in self._read_late
        is_deferred = place.is_foreign and not is_needed and self._state.may_defer()
        self._current = self._earlier[place.number] = MicroBatch(self._state, place, is_deferred=is_deferred)

    @property
    def is_inspected(self) -> bool:
        return self._has_inspected if self._open is None else self._open.is_inspected

    def before_update(self) -> None:
        """Compute what has had no backward pass, while the weights are those of its calls."""
        if self._open is not None:
            self._open.compute()
        self._state.parking.make_room()
        self._state.updates += 1

    def on_backward(self, loss: Tensor, *, is_skipped: bool) -> MicroBatch | None:
        """End the forward pass of a micro-batch, and return that if it was seen."""
        self._state.parking.make_room()
        if (batch := self._open) is None or self._state.is_busy:
            if self._has_evaluated:
                self._trains_in_eval_mode = True
            else:
                self._state.forbid("the script has several backward passes for each, or compiles more than its model")
            self.on_whole_backward(loss)
            batch = None
        else:
            batch.on_backward(loss, is_skipped=is_skipped)
            if batch.is_deferred:
                return batch
            if type(loss) is Tracked:
                owner_of(loss).compute()
                release(loss)
        if is_skipped:
            free_activations(loss.grad_fn)
        return batch

    def on_whole_backward(self, arguments: Any) -> None:
        """Prepare for a backward pass that all machines compute."""
        for owner in {owner_of(x) for x in find_tracked(arguments)}:
            owner.hand_over()
        if (batch := self._open) is not None:
            batch.hand_over()
            batch.end()
            self._current = None


def _is_inspection(module: nn.Module, call: Call) -> bool:
    """Return whether a backward pass may serve an adversarial example, a saliency map or Grad-CAM."""
    return call.wants_input_gradient or (not module.training and any(map(has_hooks, module.modules())))
