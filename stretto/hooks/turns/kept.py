"""Keeps a batch or an output as it is now, although the loop may change it in place."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from typing import Any, Final

import torch
from torch import Tensor

from ..calls.outputs import is_cache
from ..calls.parking import Held, Parking, can_park, unwrap
from ..calls.trees import leaves, map_leaves
from ..past.stand_ins import connect
from ..shared.torch_internals import count_writes

_SMALL: Final = 1 << 16


@dataclass(frozen=True, slots=True)  # (with a __dict__, it would count as a container)
class LeftOut:
    """A tensor that was not kept, with its ``number`` among those of its containers."""

    number: int
    shape: torch.Size
    dtype: torch.dtype
    device: torch.device


class Kept:
    """Containers with tensors, without their graphs.

    A copy of a batch of images takes longer than all else in an idle step. So large tensors share their memory with
    the script's, unless the script ``is_known_to_write`` to them. One that ``leaves_out`` picks is repeated as
    :class:`LeftOut`.
    """

    def __init__(
        self,
        tree: Any,
        *,
        is_known_to_write: bool,
        parking: Parking | None = None,
        leaves_out: Callable[[Tensor], bool] = lambda _: False,
    ) -> None:
        self._parking = parking
        self._leaves_out = leaves_out
        self._numbers = count()
        self._copies_all = is_known_to_write
        self._tree = map_leaves(self._keep, tree)
        tensors = [x.tensor for x in leaves(self._tree) if type(x) is Held]
        self._writes = [(x, count_writes(x)) for x in tensors if not self._is_copied(x)]

    @property
    def is_intact(self) -> bool:
        return all(count_writes(x) == writes for x, writes in self._writes)

    def repeat(self) -> Any:
        """Return the same values in new containers and new tensors."""
        if self._parking is not None:
            self._parking.fetch(leaves(self._tree))
        return map_leaves(self._duplicate, self._tree)

    def _keep(self, x: Any) -> Any:
        if not isinstance(x, Tensor):
            return None if is_cache(x) else self._duplicate(x)
        number = next(self._numbers)
        if self._leaves_out(x):
            return LeftOut(number, x.shape, x.dtype, x.device)
        values = self._duplicate(x.detach())
        held = Held(values) if self._parking is None else self._parking.hold(values)
        held.tensor.requires_grad_(x.requires_grad)
        return held

    def _duplicate(self, x: Any) -> Any:
        if not isinstance(x := unwrap(x), Tensor):
            return x if type(x) is LeftOut else copy.copy(x)
        if x.requires_grad and torch.is_grad_enabled() and can_park(x):
            return connect(x.detach().clone(), ())  # Its graph must not hold the kept tensor.
        return x.clone() if x.requires_grad or self._is_copied(x) else x.detach()

    def _is_copied(self, x: Tensor) -> bool:
        return self._copies_all or x.numel() <= _SMALL or x.is_inference()
