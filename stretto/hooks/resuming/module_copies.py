"""The copies of a model that callbacks hold, as after ``self.best = deepcopy(model)``.

A framework's replay skips the evaluations, so it never makes them. They are copied again from a module of the same
structure, and get their former names, under which the save has their tensors and attributes.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from ..script.model.modules import Modules, step_of_creation


def describe_copies(modules: Modules, held: Mapping[str, nn.Module]) -> dict[str, Any]:
    """Return, by variable, how to make each module that the script has created while it trained."""
    named = modules.list_named() if held else {}
    names = {id(module): name for name, module in named.items()}
    found = {}
    for variable, module in held.items():
        layers = list(module.modules())
        if not (all(id(layer) in names for layer in layers) and step_of_creation(names[id(module)])):
            continue
        older = (name for name, one in named.items() if type(one) is type(module) and not step_of_creation(name))
        if source := next((name for name in older if _outline(named[name]) == _outline(module)), None):
            found[variable] = {
                "source": source,
                "names": [names[id(layer)] for layer in layers],
                "training": [layer.training for layer in layers],
                "requires_grad": [p.requires_grad for p in module.parameters()],
                "is_on_cpu": all(p.is_cpu for p in module.parameters()),
            }
    return found


def rebuild_copy(modules: Modules, described: Mapping[str, Any]) -> nn.Module | None:
    """Return the module of these names, with any values; None if the script has no source for it."""
    if (module := modules.find(described["names"][0])) is not None:
        return module
    if (source := modules.find(described["source"])) is None:
        return None
    with torch.inference_mode(False):
        module = copy.deepcopy(source).cpu() if described["is_on_cpu"] else copy.deepcopy(source)
    layers = list(module.modules())
    modules.rename(dict(zip(described["names"], layers, strict=True)))
    for layer, training in zip(layers, described["training"], strict=True):
        layer.training = training
    for p, requires_grad in zip(module.parameters(), described["requires_grad"], strict=True):
        p.requires_grad = requires_grad
    return module


def _outline(module: nn.Module) -> tuple[list[type], list[object]]:
    tensors = (*module.parameters(), *module.buffers())
    return [type(layer) for layer in module.modules()], [(x.dtype, x.shape) for x in tensors]
