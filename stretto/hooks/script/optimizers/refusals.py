"""Stops the scripts whose training cannot be linked, within their first steps."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final
from weakref import ref

from torch import Tensor, nn

from ...shared.checksum import checksum
from ...shared.errors import UsageError
from ...shared.parts import local_part, plain_parts
from ...step.optimizer_calls import ParameterSet

_UPDATES: Final = 50
_UPDATES_BESIDE_OPTIMIZER: Final = 500
"""Meta-learning changes weights by hand many times before each step of its optimizer."""
_INNER_OPTIMIZERS: Final = 3


class UpdatesByHand:
    """Watches one weight from each backward pass to the next, until an optimizer makes a step."""

    def __init__(self) -> None:
        self._weight: Callable[[], Tensor | None] = lambda: None
        self._checksums: list[int] = []
        self._updates = 0

    def check(self, output: object, *, has_optimizer: bool) -> None:
        weight = _find_weight(output)
        if weight is None or (has_optimizer and not isinstance(weight, nn.Parameter)):  # (as an adversarial input)
            return
        checksums = [checksum(x) for _, x in plain_parts("", local_part(weight))]
        self._updates += weight is self._weight() and checksums != self._checksums
        self._weight = ref(weight)
        self._checksums = checksums
        if self._updates >= (_UPDATES_BESIDE_OPTIMIZER if has_optimizer else _UPDATES):
            advice = "" if has_optimizer else ". If they only prepare the training, create its optimizer before them"
            raise UsageError(
                f"the script has updated weights {self._updates} times without an optimizer step, so each machine "
                f"would train alone; make these updates with an optimizer of PyTorch, Keras or fastai{advice}"
            )


def _find_weight(output: object) -> Tensor | None:
    """Return the parameter that is nearest to the output in its graph, or else the nearest other leaf."""
    nodes = deque[Any]([getattr(output, "grad_fn", None)])
    seen = {None}
    other = None
    while nodes:
        if (node := nodes.popleft()) not in seen:
            seen.add(node)
            if isinstance(leaf := getattr(node, "variable", None), nn.Parameter):
                return leaf
            other = leaf if other is None and isinstance(leaf, Tensor) else other
            nodes.extend(following for following, _ in node.next_functions)
    return other


class InnerOptimizers:
    """Notices a new optimizer with new tensors before each step of another one. Those tensors belong to one batch."""

    def __init__(self) -> None:
        self._new = 0
        self._at_last_call: dict[int, tuple[int, int]] = {}
        """For each optimizer: the new ones so far, and how many of its calls in a row have followed a new one."""

    def check(self, part: ParameterSet, *, has_new_tensors: bool) -> None:
        self._new += has_new_tensors and part.optimizer not in self._at_last_call
        new, streak = self._at_last_call.get(part.optimizer, (self._new, 0))
        streak = streak + 1 if self._new > new else 0
        self._at_last_call[part.optimizer] = self._new, streak
        if streak >= _INNER_OPTIMIZERS:
            raise UsageError(
                "the script creates an optimizer with new tensors for each step, as for the inputs of a batch. stretto "
                "join would average these with the tensors of other batches; update them without a "
                "torch.optim.Optimizer, as in x.data -= rate * x.grad"
            )
