"""Names, shapes and roles of the parameters that are exchanged."""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn

from stretto.core import LayerRole, ParameterInfo, Strategy
from stretto.core.torch_internals import NormBase
from stretto.strategies.schedules import PerLayer

_NORMS = (NormBase, nn.LayerNorm, nn.GroupNorm, nn.RMSNorm)


def push_intervals(strategy: Strategy, models: Sequence[nn.Module]) -> dict[int, int]:
    """Return, by ``id`` of each parameter, after how many steps it is exchanged; empty if that is equal for all."""
    schedule = strategy.schedule
    return (
        {key: schedule.every(p) for key, p in parameter_infos(models).items()} if isinstance(schedule, PerLayer) else {}
    )


def parameter_infos(models: Sequence[nn.Module]) -> dict[int, ParameterInfo]:
    """Return name, shape and role of every parameter, by ``id``. If there are several models, names start with the
    index of the model.
    """
    found: dict[int, ParameterInfo] = {}
    for i, model in enumerate(models):
        for path, module in model.named_modules():
            for name, p in module.named_parameters(recurse=False):
                parts = [str(i)] if len(models) > 1 else []
                parts += [path, name] if path else [name]
                found.setdefault(id(p), ParameterInfo(".".join(parts), tuple(p.shape), _role(module, name)))
    return found


def _role(module: nn.Module, name: str) -> LayerRole:
    if isinstance(module, nn.Embedding | nn.EmbeddingBag):
        return "embedding"
    if isinstance(module, _NORMS):
        return "norm"
    return "bias" if "bias" in name else "weight"
