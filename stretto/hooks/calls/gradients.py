"""Makes backward passes beside those of the script, whose gradients stay as they are."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from ..intercept import points
from ..shared.torch_internals import has_process_group
from .parking import giving_back


def walk_graph(roots: Iterable[Any]) -> Iterator[Any]:
    """Yield each node of the autograd graph behind these values of ``grad_fn`` once."""
    seen = set()
    waiting = list(roots)
    while waiting:
        if (node := waiting.pop()) is not None and node not in seen:
            seen.add(node)
            yield node
            waiting += [parent for parent, _ in node.next_functions]


def find_leaves(loss: Tensor) -> list[Tensor]:
    """Return the tensors that get a gradient, but not those inside a reentrant checkpoint."""
    return [node.variable for node in walk_graph([loss.grad_fn]) if type(node).__name__ == "AccumulateGrad"]


@contextmanager
def gradients_aside(parameters: Iterable[Tensor]) -> Iterator[dict[Tensor, Tensor | None]]:
    """Inside, the parameters have no gradients. Those wait on the host, in a dict from which they return."""
    kept: dict[Tensor, Tensor | None] = {}
    try:
        for p in dict.fromkeys(parameters):
            kept[p] = p.grad if p.grad is None or _is_in_bucket(p.grad) else p.grad.cpu()
            p.grad = None
        yield kept
    finally:
        with giving_back():
            for p, gradient in kept.items():
                p.grad = None
                p.grad = None if gradient is None else gradient.to(p.device)


def _is_in_bucket(gradient: Tensor) -> bool:
    return has_process_group() and not gradient.is_sparse and gradient.untyped_storage().nbytes() > gradient.nbytes


def differentiate(loss: Tensor, scale: float) -> None:
    """``autograd.grad()`` would fail with reentrant checkpointing, and would leave out some hooks."""
    with torch.enable_grad():
        points.BACKWARD.run(loss * scale)
