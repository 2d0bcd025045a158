"""Goes through the autograd graphs behind tensors."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from typing import Any, NoReturn

from ..calls.gradients import walk_graph
from ..calls.trees import leaves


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
