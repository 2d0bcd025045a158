"""Records what a loop learns of its weights without reading a tensor: a comparison, or the size of a selection.

``len(w[w > 0])`` follows from how many elements the mask selects. So a replay gets a mask that selects the recorded
number, and all shapes are as they were. The values are wrong, like all that it computes from the weights.
"""

from __future__ import annotations

from typing import Any, Final

import torch
from torch import Tensor, nn

from ..calls.trees import list_tensors, map_leaves
from ..intercept.patch import Function
from ..script.history.verdict import TOO_LARGE, UNSEEN_READ, Verdict
from ..shared.torch_internals import is_transforming, without_subclasses
from ..shared.unrecorded import unrecorded
from .kept import OUTPUTS, SAMPLES, WEIGHTS, KeptTensors
from .mode import Mode
from .record import Recorder
from .replay import Replay
from .stand_ins import StandIn, is_stand_in, mark

_COMPARING: Final = ("equal", "allclose", "is_nonzero", "__contains__")
_GROUPING: Final = ("unique", "unique_consecutive", "bincount")
_OF_NONZERO: Final = ("nonzero", "argwhere")
_OF_ONE_MASK: Final = ("where", "sum")
"""The sum of a mask may be the size of a new tensor, which must fit its selection."""
_WITH_MASKS: Final = ("__getitem__", "__setitem__", "index_put_", "masked_select", "masked_scatter", "masked_scatter_")
_NAMES: Final = frozenset((*_COMPARING, *_GROUPING, *_OF_NONZERO, *_OF_ONE_MASK, *_WITH_MASKS))


class WeightReads:
    """Follows the loop's calls of PyTorch. ``make_call`` makes one, given its function, its name and its arguments."""

    def __init__(
        self, mode: Mode, recorder: Recorder, replay: Replay, verdict: Verdict, kept: KeptTensors, make_call: Function
    ) -> None:
        self._make_call = make_call
        self._mode = mode
        self._recorder = recorder
        self._replay = replay
        self._verdict = verdict
        self._kept = kept

    def call(self, func: Any, name: str, args: Any, kwargs: Any) -> Any:
        if name not in _NAMES or not self._mode.is_in_loop or is_transforming():
            return self._make_call(func, name, args, kwargs)
        if name in _COMPARING or name in _GROUPING:
            return self._check_result(name, self._make_call(func, name, args, kwargs), list_tensors((args, kwargs)))
        with without_subclasses():
            masks = {id(x): self._follow_mask(x) for x in _list_masks(name, args, kwargs) if self._is_of_weights([x])}
            if name != "sum":
                mark([x for x in _list_masks(name, args, kwargs) if self._is_invented([x])])
        if masks and self._mode.replays:
            args, kwargs = map_leaves(lambda x: masks.get(id(x), x), (args, kwargs))
        return self._make_call(func, name, args, kwargs)

    def _is_of_weights(self, tensors: list[Tensor]) -> bool:
        """What follows from outputs or batches is left to the stand-ins."""
        return self._combine_origins(tensors) == WEIGHTS

    def _is_invented(self, tensors: list[Tensor]) -> bool:
        """Return whether a replay has computed these from real batches, but with the weights of another step."""
        return self._mode.replays and not self._mode.is_exact and self._combine_origins(tensors) == WEIGHTS | SAMPLES

    def _combine_origins(self, tensors: list[Tensor]) -> int:
        origin = 0
        for x in tensors:
            if type(x) not in (Tensor, nn.Parameter, StandIn) or x.layout is not torch.strided or x.is_meta:
                return 0
            origin |= self._kept.find_origin(x)
        return origin & (WEIGHTS | OUTPUTS | SAMPLES)

    def _check_result(self, name: str, result: Any, inputs: list[Tensor]) -> Any:
        with without_subclasses():
            if name in _COMPARING and self._is_invented(inputs):
                self._verdict.fail(UNSEEN_READ.format(f"Tensor.{name}"))
            if not self._is_of_weights(inputs):
                return result
            if name in _COMPARING:
                return self._follow("comparison", result)
            size = sum(x.numel() for x in list_tensors(result))
        if self._follow("groups", size) != size:
            self._verdict.fail(UNSEEN_READ.format(f"Tensor.{name}"))
        return result

    @unrecorded
    def _follow_mask(self, mask: Tensor) -> Tensor:
        count = mask.count_nonzero()
        recorded = self._follow("selected", count)
        if recorded is count or self._mode.is_exact or is_stand_in(mask) or recorded == count.item():
            return mask
        other = torch.zeros(mask.shape, dtype=torch.bool, device=mask.device)
        other.view(-1)[:recorded] = True
        return other

    @unrecorded
    def _follow(self, kind: str, value: Any) -> Any:
        """Record a value, or return the recorded one. A run of an earlier release has none."""
        if not self._mode.replays:
            self._recorder.add(kind, value)
        elif self._replay.has_kind(kind):
            if (recorded := self._replay.take(kind)) is not None:
                return recorded
            if not (self._replay.has_diverged or self._mode.is_exact):
                self._verdict.fail(TOO_LARGE)
        return value


def _list_masks(name: str, args: Any, kwargs: Any) -> list[Tensor]:
    """Return the arguments whose nonzero elements decide a shape."""
    if name in _OF_NONZERO:
        return list_tensors(args[:1])
    if name in _OF_ONE_MASK:
        found = args if len(args) == 1 and not kwargs else ()
    elif name == "__setitem__":
        found = args[1] if isinstance(args[2], Tensor) and args[2].ndim else ()
    else:
        found = args[1:2], kwargs.get("mask")
    return [x for x in list_tensors(found) if x.dtype == torch.bool]
