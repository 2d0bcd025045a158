"""Describes the content of a flat tensor: shape, dtype, parameters and random seeds."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import TYPE_CHECKING, Literal

from stretto.hooks.shared.seeds import derive_seed as derive_seed

if TYPE_CHECKING:
    import torch
    from torch import Tensor


LayerRole = Literal["weight", "bias", "norm", "embedding"]
"""What a parameter does in its layer. The ``per_layer`` codec and schedule can select parameters by it."""


@dataclass(frozen=True, slots=True)
class ParameterInfo:
    """One parameter in a flat tensor: its name, shape, and role in its layer."""

    name: str
    shape: tuple[int, ...]
    role: LayerRole = "weight"

    @property
    def numel(self) -> int:
        return math.prod(self.shape)


@dataclass(frozen=True)
class TensorInfo:
    """Describes a tensor to a codec.

    Attributes:
        shape: its shape.
        dtype: its dtype.
        parameters: the parameters it consists of, in order; by default one without a name.
        seed: random seed that all agents share.
        local_seed: random seed of this agent.
    """

    shape: tuple[int, ...]
    dtype: torch.dtype
    parameters: tuple[ParameterInfo, ...] = ()
    seed: int = 0
    local_seed: int = 0
    _shapes: tuple[tuple[int, ...], ...] = field(default=(), compare=False, repr=False)

    def __post_init__(self) -> None:
        parameters = self.parameters or (ParameterInfo("", self.shape),)
        if sum(p.numel for p in parameters) != math.prod(self.shape):
            raise ValueError(
                f"parameters of {[p.numel for p in parameters]} elements do not fill a tensor of {self.shape}"
            )
        object.__setattr__(self, "parameters", parameters)

    @classmethod
    def of(cls, x: Tensor, *, seed: int = 0, local_seed: int = 0) -> TensorInfo:
        return cls(tuple(x.shape), x.dtype, seed=seed, local_seed=local_seed)

    @cached_property
    def numel(self) -> int:
        return math.prod(self.shape)

    @property
    def shapes(self) -> tuple[tuple[int, ...], ...]:
        """Those of the parameters. But where :meth:`part` has cut a matrix, its whole rows are still a matrix."""
        return self._shapes or tuple(p.shape for p in self.parameters)

    def part(self, start: int, stop: int, number: int) -> TensorInfo:
        """Describe the elements from ``start`` to ``stop`` (flat). ``number`` gives each part its own random seeds."""
        parameters, at = [], 0
        for p in self.parameters:
            first, last = max(start, at), min(stop, at + p.numel)
            if first < last:
                parameters.append(p if last - first == p.numel else replace(p, shape=(last - first,)))
            at += p.numel
        seed, local_seed = derive_seed(self.seed, number), derive_seed(self.local_seed, number)
        shapes = tuple(_cut_shapes(self.shapes, start, stop))
        return TensorInfo((stop - start,), self.dtype, tuple(parameters), seed, local_seed, shapes)


def _cut_shapes(shapes: Iterable[tuple[int, ...]], start: int, stop: int) -> Iterator[tuple[int, ...]]:
    at = 0
    for shape in shapes:
        first = max(0, start - at)
        last = min(math.prod(shape), stop - at)
        at += math.prod(shape)
        if first < last:
            width = math.prod(shape[1:])
            head = min(last - first, -first % width)
            rows, tail = divmod(last - first - head, width)
            yield from (part for part in ((head,), (rows, *shape[1:]), (tail,)) if part[0])
