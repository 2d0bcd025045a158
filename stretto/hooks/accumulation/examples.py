"""What calls have returned in earlier micro-batches. Stand-ins and estimates are modeled on that."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

from ..calls.outputs import Outputs, Shape, TensorExample
from ..calls.tracked import Tracked
from ..shared.errors import UsageError
from ..shared.torch_internals import make_without_data

_ENOUGH: Final = 2
"""A call may be deferred once so many in a row have done nothing but return their results."""
_MOST_CALLS: Final = 20_000


def keep_number(x: Tensor) -> Tensor | None:
    return None if x.ndim else x.detach().clone()


def imitate(like: TensorExample, shape: Shape | None) -> Tensor:
    """Return a stand-in, which must be tracked at once."""
    options = {"dtype": like.dtype, "device": like.device, "requires_grad": like.requires_grad}
    x = make_without_data(Tracked, like.shape if shape is None else shape, **options)
    x.__class__ = Tensor
    return x


def make_template(stand_in: Tensor) -> Tensor:
    return torch.empty((), dtype=stand_in.dtype, device=stand_in.device).expand(stand_in.shape)


def scale(x: TensorExample, factor: float) -> TensorExample:
    """Return the example of a sum over so many times the elements."""
    return x if x.values is None or factor == 1 else x._replace(values=(x.values * factor).to(x.dtype))


def estimate(x: TensorExample) -> Tensor:
    """Return its number, which refuses to be trained on."""
    with torch.enable_grad():
        source: Tensor = x.values.clone().requires_grad_(x.requires_grad)
        if x.requires_grad:
            source.register_hook(_refuse_gradient)
        return source.clone()


def _keep_finite(latest: TensorExample, earlier: TensorExample) -> TensorExample:
    """An overflow says nothing about other micro-batches."""
    if latest.values is None or not latest.dtype.is_floating_point:
        return latest
    return latest._replace(values=latest.values.where(latest.values.isfinite(), earlier.values))


def _refuse_gradient(_: Tensor) -> None:
    raise UsageError(
        "the script calls backward() on a loss of an earlier micro-batch, which another machine has computed. Add the "
        "losses of a micro-batch before one backward(), or add --divide epochs"
    )


class Examples:
    """The examples by the key of their call. A call that splits a tensor has one for each number of pieces."""

    def __init__(self) -> None:
        self._examples: dict[int, dict[object, tuple[Outputs, int]]] = {}  # Each with its pure calls in a row.

    def has_seen(self, key: int) -> bool:
        return key in self._examples

    def is_pure(self, key: int) -> bool:
        """Return whether the latest such call has done nothing but return its result."""
        return self.has_seen(key) and all(streak for _, streak in self._examples[key].values())

    def learn(self, key: int, outputs: Outputs, *, is_pure: bool) -> None:
        if len(self._examples) > _MOST_CALLS:
            self._examples.clear()
        earlier, streak = self._examples.setdefault(key, {}).get(outputs.form, (outputs, 0))
        earlier.learn(outputs)
        earlier.tensors = [*map(_keep_finite, outputs.tensors, earlier.tensors)]
        earlier.sizes = outputs.sizes
        self._examples[key][outputs.form] = earlier, streak + 1 if is_pure else 0

    def find(self, key: int, sizes: Sequence[int] | None, *, is_module: bool) -> Outputs | None:
        """Return the example that a call with these sizes will resemble, if that is clear."""
        streaks = dict(self._examples.get(key, {}).values())
        found = list(streaks)
        pieces = (list,) if is_module else (list, tuple)
        if len(found) > 1 or any(type(one.containers) in pieces for one in found):
            found = [one for one in found if sizes is not None and one.rules.covers(sizes)]
        if is_module and sizes:  # The short last batch of an epoch must not get the counts of a full one.
            found = [one for one in found if one.rules.covers(sizes[:1])]
        return found[0] if len(found) == 1 and streaks[found[0]] >= _ENOUGH else None
