"""Float32 copies of half-precision weights in an optimizer. They must follow each exchange, or the next step undoes it.

Optimizers have many names for master weights. So they are recognized by their values: after a step, a parameter is its
master weights, rounded.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer

from .dtypes import HALF_PRECISION
from .torch_internals import tree_leaves

_COMPARED_NUMEL: Final = 256


class MasterWeights:
    """The master weights of the trained ``parameters``."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._has_half_precision = any(p.dtype in HALF_PRECISION for p in parameters)
        self._found = WeakKeyDictionary[Optimizer, _Masters]()
        self._found_early = WeakKeyDictionary[Optimizer, _Masters]()

    def find(self, optimizers: Iterable[Optimizer]) -> None:
        """Look into new optimizers, and into those whose state has grown. Call it after a step, before any exchange."""
        for optimizer in optimizers if self._has_half_precision else ():
            self._found.setdefault(optimizer, _Masters()).find(optimizer, {})

    def find_early(self, optimizers: Iterable[Optimizer], values: Mapping[int, Tensor]) -> None:
        """Look into optimizers before their first step here. The result holds for one :meth:`follow`.

        Args:
            values: by ``id``, the values that parameters had with these masters, if they have changed since.
        """
        for optimizer in optimizers if self._has_half_precision else ():
            if optimizer not in self._found:
                self._found_early[optimizer] = _Masters()
                self._found_early[optimizer].find(optimizer, values)

    @torch.no_grad()
    def follow(self) -> None:
        """Copy the weights that an exchange has changed. Other elements keep what rounding hides of them."""
        for optimizer, masters in (self._found_early | self._found).items():
            for p, master in masters.pairs(optimizer):
                weights = p.to(master.device)
                master.copy_(torch.where(master.to(p.dtype) == weights, master, weights))
        self._found_early.clear()


class _Masters:
    """Where one optimizer has master weights: under keys of its state, or in other attributes."""

    def __init__(self) -> None:
        self._size_of_state = -1
        self._keys: set[Any] = set()
        self._attributes: list[_Attribute] = []

    def find(self, optimizer: Optimizer, values: Mapping[int, Tensor]) -> None:
        if len(optimizer.state) == self._size_of_state:
            return
        self._size_of_state = len(optimizer.state)
        halves = [p for p in _parameters_of(optimizer) if p.dtype in HALF_PRECISION]
        matches: dict[Any, list[bool]] = {}
        rounded = [values.get(id(p), p) for p in halves]
        for p, value in zip(halves, rounded, strict=True):
            for key, x in optimizer.state.get(p, {}).items():
                if _could_be_master(x, p):
                    is_match = _is_rounded(value, x) and bool(value.any())  # (a moment may be 0, too)
                    matches.setdefault(key, []).append(is_match)
        self._keys |= {key for key, found in matches.items() if any(found)}
        self._attributes = _match_attributes(optimizer, halves, rounded) if halves else []

    def pairs(self, optimizer: Optimizer) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield each parameter with its master weights. ``load_state_dict()`` may have replaced those tensors."""
        for attribute in self._attributes:
            yield from attribute.pairs(optimizer)
        for p, state in optimizer.state.items() if self._keys else ():
            yield from ((p, state[key]) for key in self._keys if _could_be_master(state.get(key), p))


class _Attribute:
    """The float32 tensors in one attribute of an optimizer.

    Attributes:
        masters: for the index of each tensor with master weights, its parameter.
    """

    def __init__(self, optimizer: Optimizer, name: str, parameters: Sequence[Tensor]) -> None:
        self._name, self._parameters = name, parameters
        self.tensors = _tensors_in(vars(optimizer)[name], parameters)
        self.masters: dict[int, Tensor] = {}

    def pairs(self, optimizer: Optimizer) -> list[tuple[Tensor, Tensor]]:
        """Return each parameter with its master weights. New tensors take the places of those with the same shapes."""
        present = _tensors_in(vars(optimizer).get(self._name), self._parameters)
        if [x.shape for x in present] == [x.shape for x in self.tensors]:
            self.tensors = present
        return [(p, self.tensors[index]) for index, p in self.masters.items()]


def _parameters_of(optimizer: Optimizer) -> list[Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"]]


def _match_attributes(
    optimizer: Optimizer, parameters: Sequence[Tensor], rounded: Sequence[Tensor]
) -> list[_Attribute]:
    """A bias of 0 also matches a moment of 0. So attributes that have nothing but zeros come last."""
    names = [name for name in vars(optimizer) if name not in ("state", "param_groups")]
    attributes = [_Attribute(optimizer, name, parameters) for name in names]
    attributes.sort(key=lambda attribute: not any(x.any() for x in attribute.tensors))
    tensors = [x for attribute in attributes for x in attribute.tensors]
    owners = {id(master): p for p, master in _match_in_order(parameters, rounded, tensors)}
    for attribute in attributes:
        attribute.masters = {index: owners[id(x)] for index, x in enumerate(attribute.tensors) if id(x) in owners}
    return [attribute for attribute in attributes if attribute.masters]


def _tensors_in(attribute: Any, parameters: Sequence[Tensor]) -> list[Tensor]:
    """Return the float32 tensors, and the pieces of those that are as long as all parameters together."""
    tensors = [x for x in tree_leaves(attribute) if isinstance(x, Tensor) and x.dtype == torch.float32]
    sizes = [p.numel() for p in parameters]
    for flat in [x for x in tensors if x.shape == (sum(sizes),) and x.is_contiguous()]:
        tensors += [piece.view(p.shape) for piece, p in zip(flat.detach().split(sizes), parameters, strict=True)]
    return tensors


def _match_in_order(
    parameters: Sequence[Tensor], rounded: Sequence[Tensor], tensors: Sequence[Tensor]
) -> Iterator[tuple[Tensor, Tensor]]:
    unmatched = {id(x): x for x in tensors}
    for p, value in zip(parameters, rounded, strict=True):
        master = next((x for x in unmatched.values() if _could_be_master(x, p) and _is_rounded(value, x)), None)
        if master is not None:
            yield p, unmatched.pop(id(master))


def _could_be_master(x: Any, p: Tensor) -> bool:
    return isinstance(x, Tensor) and x.dtype == torch.float32 and p.dtype in HALF_PRECISION and x.shape == p.shape


def _is_rounded(p: Tensor, master: Tensor) -> bool:
    """Whether ``p`` is a neighbor of ``master`` in its dtype. Some optimizers round stochastically."""
    stride, limits = p.numel() // _COMPARED_NUMEL | 1, torch.finfo(p.dtype)
    rounded, exact = (x.detach().reshape(-1)[::stride].to("cpu", torch.float32) for x in (p, master))
    return torch.allclose(rounded, exact, rtol=limits.eps, atol=limits.tiny * limits.eps)
