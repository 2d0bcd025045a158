"""Keeps a batch or an output as it is now, although the loop may change it in place."""

from __future__ import annotations

import copy
from typing import Any, Final

from torch import Tensor

from ..calls.outputs import is_cache
from ..calls.trees import list_tensors, map_leaves
from ..shared.torch_internals import count_writes

_SMALL: Final = 1 << 16


class Kept:
    """Containers with tensors, without their graphs.

    A copy of a batch of images takes longer than all else in an idle step. So large tensors share their memory with
    the script's, unless the script ``is_known_to_write`` to them.
    """

    def __init__(self, tree: Any, *, is_known_to_write: bool) -> None:
        self._copies_all = is_known_to_write
        self._tree = map_leaves(self._keep, tree)
        self._writes = [(x, count_writes(x)) for x in list_tensors(self._tree) if not self._is_copied(x)]

    @property
    def is_intact(self) -> bool:
        return all(count_writes(x) == writes for x, writes in self._writes)

    def repeat(self) -> Any:
        """Return the same values in new containers and new tensors."""
        return map_leaves(self._duplicate, self._tree)

    def _keep(self, x: Any) -> Any:
        if isinstance(x, Tensor):
            return self._duplicate(x.detach()).requires_grad_(x.requires_grad)
        return None if is_cache(x) else self._duplicate(x)

    def _duplicate(self, x: Any) -> Any:
        if not isinstance(x, Tensor):
            return copy.copy(x)
        return x.clone() if x.requires_grad or self._is_copied(x) else x.detach()

    def _is_copied(self, x: Tensor) -> bool:
        return self._copies_all or x.numel() <= _SMALL or x.is_inference()
