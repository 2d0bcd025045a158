"""Keeps gradients valid that a script still holds when the memory of their bucket is used again.

``.grad`` is a view of a bucket. A script may keep it from one backward to the next (PCGrad, SVRG). In PyTorch that is a
tensor of its own; here its values are copied to new memory before the next backward writes into the bucket.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence

from torch import Tensor, nn

from stretto.core.torch_internals import count_uses, has_storage, storage_id

type ParameterAndGradient = tuple[nn.Parameter, Tensor]


class KeptGradients:
    """The gradients that parameters were given as views of buckets.

    The script may hold the tensor itself, which its reference count shows, or another tensor with the same storage
    (``p.grad.detach()``, ``p.grad.view(-1)``), which the storage's use count shows. To find the latter all Python
    objects are searched once; from then on parameters get copies.

    Args:
        means: the views of the buckets. No other tensors use their storages.
        find_tensors: returns all tensors of the process.
    """

    def __init__(self, means: Sequence[Tensor], find_tensors: Callable[[], Sequence[Tensor]]) -> None:
        self._find_tensors = find_tensors
        self._given: list[ParameterAndGradient] = []
        (self._unshared_count,) = _reference_counts([(nn.Parameter(), Tensor())])
        self._means, self._copies = means, False
        self._storages = list({storage_id(x): x for x in (mean.untyped_storage() for mean in means)}.values())
        self._own_uses = count_uses(self._storages)

    def set_gradient(self, p: nn.Parameter, gradient: Tensor | None) -> None:
        """Set ``p.grad``. ``gradient`` is what :func:`~stretto.core.devices.on_device_of` returns for the mean."""
        if gradient is None or not gradient.is_cpu or not p.is_contiguous():
            p.grad = gradient
        elif self._copies:
            p.grad = gradient.clone()
        else:
            p.grad = gradient
            self._given.append((p, gradient))

    def free(self) -> None:
        """Copy the gradients that the script still holds. Call this before the buckets are written."""
        shared = not self._copies and count_uses(self._storages) > self._own_uses + len(self._given)
        given, self._given = self._given, []
        for (p, gradient), references in zip(given, _reference_counts(given), strict=True):
            if references > self._unshared_count and p.grad is not gradient:
                gradient.data = gradient.detach().clone()
        if shared:
            self._copies = True
            self._move_other_tensors({id(x) for x in (*self._means, *(gradient for _, gradient in given))})

    def _move_other_tensors(self, known: set[int]) -> None:
        """Copy all tensors that use these storages to new memory, except those whose ``id`` is ``known``."""
        storages = {storage_id(storage) for storage in self._storages}
        for x in self._find_tensors():
            if id(x) in known or not has_storage(x):
                continue
            if storage_id(x.untyped_storage()) in storages:
                x.data = x.detach().clone()


def _reference_counts(given: Sequence[ParameterAndGradient]) -> list[int]:
    return [sys.getrefcount(one[1]) for one in given]
