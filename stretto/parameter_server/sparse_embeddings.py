"""Embeddings with sparse gradients: only the rows that a batch has used are pushed to parameter servers.

They are the weights of ``nn.Embedding`` and ``nn.EmbeddingBag`` with ``sparse=True``. :func:`rows_of` turns such a
gradient into row numbers and values, and :class:`RowBuffer` copies them to memory that the communicator can access.

With a ``lazy`` strategy agents also pull only the rows that they look up, and :class:`RowCache` knows which rows are up
to date. A row is pulled when it is looked up for the first time since other parameters were pulled. So it is never
older than these, and a forward pass that is computed twice (activation checkpointing) gets the same values.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from stretto.core.torch_internals import uncoalesced_indices
from stretto.errors import UsageError
from stretto.parameter_server import Rows

_MIN_ROWS: Final = 256
"""A buffer has room for at least this many rows, if the embedding has as many."""


def sparse_parameters(models: Sequence[nn.Module]) -> list[nn.Parameter]:
    """Return the parameters of all ``models`` that have sparse gradients, each once, in the order of modules.

    >>> model = nn.Sequential(nn.EmbeddingBag(10, 4, sparse=True), nn.Linear(4, 2))
    >>> [tuple(p.shape) for p in sparse_parameters([model])]
    [(10, 4)]

    Raises:
        UsageError: such a parameter is also used by a layer with dense gradients, or has ``max_norm``.
    """
    sparse: dict[int, tuple[str, nn.Parameter]] = {}
    others: dict[int, str] = {}
    for model in models:
        for path, module in model.named_modules():
            for name, p in module.named_parameters(recurse=False):
                if _is_sparse(module, path):
                    sparse.setdefault(id(p), (path or "the model", p))
                else:
                    others.setdefault(id(p), f"{path}.{name}" if path else name)
    for key, (path, _) in sparse.items():
        if key in others:
            raise UsageError(
                f"{path} has sparse gradients and shares its weight with {others[key]}, which has dense ones: give "
                f"{path} sparse=False"
            )
    return [p for _, p in sparse.values() if p.requires_grad]


def on_lookup(models: Sequence[nn.Module], callback: Callable[[nn.Parameter, Tensor], None]) -> list[RemovableHandle]:
    """Register ``callback(weight, rows)``, called before an embedding with sparse gradients looks up ``rows``.

    The rows are in any order, and may occur several times.
    """

    def before_forward(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        assert isinstance(module.weight, nn.Parameter)
        callback(module.weight, args[0] if args else kwargs["input"])

    embeddings = {module for model in models for path, module in model.named_modules() if _is_sparse(module, path)}
    return [module.register_forward_pre_hook(before_forward, with_kwargs=True) for module in embeddings]


def _is_sparse(module: nn.Module, path: str) -> bool:
    if not isinstance(module, nn.Embedding | nn.EmbeddingBag) or not module.sparse:
        return False
    if module.max_norm is not None:
        raise UsageError(
            f"{path or 'the model'} has max_norm={module.max_norm:g}, which changes rows when they are looked up; "
            "parameter servers would overwrite these changes: use max_norm=None, or sparse=False"
        )
    return True


def rows_of(gradient: Tensor) -> Rows:
    """Return the rows of a sparse gradient ``[rows, width]``: each row once, in ascending order.

    If a row was looked up several times, its gradients are added, as by ``coalesce``. A gradient that is coalesced
    already is not copied.

    Raises:
        UsageError: the gradient is dense, or not sparse by rows.
    """
    if not gradient.is_sparse or gradient.sparse_dim() != 1 or gradient.dense_dim() != 1:
        raise UsageError(
            f"the gradient of an embedding of shape {list(gradient.shape)} is not sparse by rows, since its weight is "
            "also used elsewhere: give the embedding sparse=False"
        )
    coalesced = gradient.detach().coalesce()
    return Rows(coalesced.indices()[0], coalesced.values())


class RowBuffer:
    """Memory that the communicator can access, for the rows of one embedding that are pushed at once.

    When it is too small it doubles, up to the size of the embedding. Old memory is not freed, so in total it takes at
    most four times what the largest push needs.

    Args:
        allocate: ``allocate(nbytes)`` returns memory (uint8) that the communicator can access. Each agent calls it at
            other times and with other sizes, so it must not be memory that all agents lay out equally.
    """

    def __init__(self, embedding: Tensor, allocate: Callable[[int], Tensor]) -> None:
        self._height, self._width = embedding.shape
        self._dtype, self._allocate = embedding.dtype, allocate
        self._rows, self._values = (
            torch.empty(0, dtype=torch.int64, device="cpu"),
            torch.empty(0, self._width, dtype=self._dtype, device="cpu"),
        )

    def copy_in(self, update: Rows) -> Rows:
        """Copy ``update`` into the buffer, and return the copy. It is valid until the next call."""
        count = len(update.rows)
        if count > len(self._rows):
            self._grow(min(self._height, max(count, 2 * len(self._rows), _MIN_ROWS)))
        copy = Rows(self._rows[:count], self._values[:count])
        copy.rows.copy_(update.rows)
        copy.values.copy_(update.values)
        return copy

    def _grow(self, count: int) -> None:
        row_bytes = self._width * self._dtype.itemsize
        memory = self._allocate(count * (8 + row_bytes))
        self._rows = memory[: 8 * count].view(torch.int64)
        self._values = memory[8 * count : count * (8 + row_bytes)].view(self._dtype).view(count, self._width)


class RowCache:
    """Knows which rows of embeddings are up to date, if only those that are looked up are pulled.

    Time is counted by how often values were pulled.

    Args:
        embeddings: the weights of the embeddings, by the index of their bucket.
    """

    def __init__(self, embeddings: Mapping[int, nn.Parameter]) -> None:
        self._embeddings = dict(embeddings)
        self._buckets = {id(weight): bucket for bucket, weight in embeddings.items()}
        self._pulled_at = {
            bucket: torch.zeros(len(p), dtype=torch.int32, device="cpu") for bucket, p in embeddings.items()
        }
        """For each row, when it was pulled last."""
        self._now, self._all_pulled_at, self._last_step = 1, 0, 0

    def missing_rows(self, weight: nn.Parameter, rows: Tensor) -> tuple[int, Tensor]:
        """Return the bucket of an embedding, and those of ``rows`` that must be pulled before they are looked up.

        The rows that are returned (int64, ascending, each once) count as pulled from now on. There are none if
        ``weight`` is not exchanged, as that of a copy of the model.
        """
        bucket = self._buckets.get(id(weight), -1)
        is_outdated = bucket >= 0 and self._all_pulled_at < self._now
        missing = rows.unique().long() if is_outdated else torch.empty(0, dtype=torch.int64, device="cpu")
        if missing.numel():
            missing = missing[self._pulled_at[bucket][missing] < self._now]
            self._pulled_at[bucket][missing] = self._now
        return bucket, missing

    def values_received(self, *, all_rows: bool) -> None:
        """New values were pulled, with or without all rows of embeddings."""
        self._now += 1
        if all_rows:
            self._all_pulled_at = self._now

    def check_gradients(self) -> None:
        """Check, before a step, that gradients belong to rows that were up to date.

        Raises:
            UsageError: a gradient has a row that was not looked up since the last step.
        """
        for bucket, weight in self._embeddings.items() if self._all_pulled_at <= self._last_step else ():
            if weight.grad is None:
                continue
            if bool((self._pulled_at[bucket][uncoalesced_indices(weight.grad)[0]] <= self._last_step).any()):
                raise UsageError(
                    "an embedding has gradients for rows that it has not looked up since the last step, so these rows "
                    "were not pulled: call the embedding itself, and zero_grad() after each step; or use lazy=False"
                )
        self._last_step = self._now
