"""Goes through autograd graphs, and makes backward passes beside the script's, whose gradients stay as they are."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache
from typing import Any, NoReturn

import torch
from torch import Tensor

from ..intercept import points
from ..shared.torch_internals import has_process_group
from .parking import giving_back
from .trees import leaves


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


def find_nodes(roots: Iterable[Any]) -> set[Any]:
    """Return the operations behind these values of ``grad_fn``."""
    return {node for node in walk_graph(roots) if node.next_functions}


def free_activations(root: Any) -> None:
    """Free what a backward pass would free. Otherwise the script's ``loss`` keeps it during the next forward pass."""
    for node in find_nodes([root]):
        for name in _list_saved(node.__class__):
            with suppress(RuntimeError):  # It is None or freed, or checkpointing holds it.
                for saved in leaves(getattr(node, name)):
                    saved.register_hooks(lambda _: None, _refuse)


@lru_cache(1024)
def _list_saved(kind: Any) -> list[str]:
    return [name for name in dir(kind) if name.startswith("_raw_saved_")]


def _refuse(_: object) -> NoReturn:
    raise RuntimeError("Trying to backward through the graph a second time. Specify retain_graph=True the first time")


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
