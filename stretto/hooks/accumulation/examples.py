"""What calls have returned in earlier micro-batches. Stand-ins and estimates are modeled on that."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch import Tensor

from ..calls.outputs import Shape, ShapeRules
from ..calls.tracked import Tracked
from ..calls.trees import leaves, map_leaves, outline
from ..shared.errors import UsageError
from ..shared.torch_internals import make_without_data

_ENOUGH: Final = 2
"""A call may be deferred once so many in a row have done nothing but return their results."""
_MOST_CALLS: Final = 20_000


class TensorExample:
    """A tensor without its data, unless it is a single number."""

    def __init__(self, x: Tensor) -> None:
        self.shape: Shape = tuple(x.shape)
        self.requires_grad = x.requires_grad
        self._dtype = x.dtype
        self._device = x.device
        self.number = None if x.ndim else x.detach().clone()

    def imitate(self, shape: Shape | None) -> Tensor:
        """Return a stand-in, which must be tracked at once."""
        options = {"dtype": self._dtype, "device": self._device, "requires_grad": self.requires_grad}
        x = make_without_data(Tracked, self.shape if shape is None else shape, **options)
        x.__class__ = Tensor
        return x

    def keep_finite(self, earlier: TensorExample) -> None:
        """An overflow says nothing about other micro-batches."""
        if self.number is not None and earlier.number is not None and self._dtype.is_floating_point:
            self.number = self.number.where(self.number.isfinite(), earlier.number)

    def scale(self, factor: float) -> TensorExample:
        """Return the example of a sum over so many times the elements."""
        scaled = copy.copy(self)
        if self.number is not None and factor != 1:
            scaled.number = (self.number * factor).to(self._dtype)
        return scaled

    def estimate(self) -> Tensor:
        """Return the number. It refuses to be trained on."""
        assert self.number is not None
        with torch.enable_grad():
            source = self.number.clone().requires_grad_(self.requires_grad)
            if self.requires_grad:
                source.register_hook(_refuse_gradient)
            return source.clone()


def _refuse_gradient(_: Tensor) -> None:
    raise UsageError(
        "the script calls backward() on a loss of an earlier micro-batch, which another machine has computed. Add the "
        "losses of a micro-batch before one backward(), or add --divide epochs"
    )


def is_plain(x: Any) -> bool:
    """Return whether a stand-in can take the place of this value."""
    return type(x) is Tensor and x.layout is torch.strided and not (x.is_nested or x.is_quantized)


def is_cache(x: object) -> bool:
    """Return whether this is a cache of keys and values. Transformers returns one even in a training."""
    return type(x).__module__.startswith("transformers.") and type(x).__name__.endswith("Cache")


def can_imitate(result: Any) -> bool:
    found = [x for x in leaves(result) if x is not None and not is_cache(x)]
    return bool(found) and all(map(is_plain, found))


def describe(result: Any) -> Any:
    """Return the containers of a result, with a :class:`TensorExample` for each tensor."""
    return map_leaves(lambda x: TensorExample(x) if is_plain(x) else None, result)


def list_tensors(described: Any) -> list[TensorExample]:
    return [x for x in leaves(described) if x is not None]


@dataclass
class Example:
    """The latest ``result`` of a call, and how many calls in a row have had no side effects.

    Attributes:
        elements: those of its largest argument.
    """

    result: Any
    rules: ShapeRules
    streak: int = 0
    elements: int = 1


class Examples:
    """The examples by the key of their call. A call that splits a tensor has one for each number of pieces."""

    def __init__(self) -> None:
        self._examples: dict[int, dict[object, Example]] = {}

    def has_seen(self, key: int) -> bool:
        return key in self._examples

    def learn(self, key: int, sizes: Sequence[int], result: Any, *, is_pure: bool) -> None:
        if len(self._examples) > _MOST_CALLS:
            self._examples.clear()
        shapes = [x.shape for x in list_tensors(result)]
        form = outline(lambda x: x and (len(x.shape), x.requires_grad), result)
        example = self._examples.setdefault(key, {}).setdefault(form, Example(result, ShapeRules(sizes, shapes)))
        for latest, earlier in zip(list_tensors(result), list_tensors(example.result), strict=True):
            latest.keep_finite(earlier)
        example.result = result
        example.elements = max([1, *sizes])
        example.rules.learn(sizes, shapes)
        example.streak = example.streak + 1 if is_pure else 0

    def find(self, key: int, sizes: Sequence[int] | None, *, is_module: bool) -> Example | None:
        """Return the example that a call with these sizes will resemble, if that is clear."""
        found = list(self._examples.get(key, {}).values())
        pieces = (list,) if is_module else (list, tuple)
        if len(found) > 1 or any(type(one.result) in pieces for one in found):
            found = [one for one in found if sizes is not None and one.rules.covers(sizes)]
        if is_module and sizes:  # The short last batch of an epoch must not get the counts of a full one.
            found = [one for one in found if one.rules.covers(sizes[:1])]
        return found[0] if len(found) == 1 and found[0].streak >= _ENOUGH else None
