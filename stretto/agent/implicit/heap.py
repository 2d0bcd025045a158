"""Searches the heap for what a script keeps besides the prepared models: copies of them, and views of gradients."""

from __future__ import annotations

import gc
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from stretto.agent.fingerprint import is_plain


def find_tensors() -> list[Tensor]:
    """Return all tensors of the process, without parameters and other subclasses."""
    return [x for x in gc.get_objects() if type(x) is Tensor]


def find_copies(models: Sequence[nn.Module]) -> list[tuple[nn.Module, list[nn.Module]]]:
    """Return each layer of the models that has tensors, with the other layers of the process that have equal ones."""
    layers = [layer for model in models for layer in model.modules() if own_tensors(layer)]
    others = defaultdict[Any, list[nn.Module]](list)
    for other in _other_modules(models, {type(layer) for layer in layers}):
        others[_describe(other)].append(other)
    return [(layer, [other for other in others[_describe(layer)] if _are_equal(layer, other)]) for layer in layers]


def find_lookalikes(models: Sequence[nn.Module]) -> list[nn.Module]:
    """Return the other modules of the process that have the class and the shapes of a model, or of a part of one."""
    blocks = [*models, *(part for model in models for part in model.children() if any(True for _ in part.children()))]
    shapes = {(type(block), *(p.shape for p in block.parameters())) for block in blocks}
    found = _other_modules(models, {type(block) for block in blocks})
    return [other for other in found if (type(other), *(p.shape for p in other.parameters())) in shapes]


def _other_modules(models: Sequence[nn.Module], classes: set[type]) -> list[nn.Module]:
    """Return the modules of these classes that have plain parameters, and none of those of the models."""
    own = {id(getattr(x, "whole", x)) for model in models for x in (*model.parameters(), *model.buffers())}
    found = [x for x in gc.get_objects() if type(x) in classes and "_modules" in vars(x)]
    return [one for one in found if all(is_plain(x) and id(x) not in own for x in (*one.parameters(), *one.buffers()))]


def own_tensors(layer: nn.Module) -> list[Tensor]:
    return [*layer.parameters(recurse=False), *layer.buffers(recurse=False)]


def _describe(layer: nn.Module) -> tuple[Any, ...]:
    return type(layer), *((x.shape, x.dtype) for x in own_tensors(layer))


def _are_equal(layer: nn.Module, other: nn.Module) -> bool:
    pairs = zip(own_tensors(layer), own_tensors(other), strict=True)
    return all(is_plain(x) and torch.equal(x, y.to(x.device)) for x, y in pairs)
