"""Finds the tensors that a client keeps for itself, by their names or by the type of their layer."""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Final

from torch import Tensor, nn

from stretto.errors import UsageError
from stretto.federated.hints import inform_once, some, warn_once

_TYPE: Final = "type:"


def local_names(model: nn.Module, named: Mapping[str, Tensor], local: str) -> list[str]:
    """Return the names of the tensors that stay on the client, and log their layers.

    Args:
        model: the model.
        named: its tensors by their names in ``state_dict()``.
        local: patterns, separated by commas. ``head.*`` matches names. ``type:BatchNorm`` matches the layers that have
            a class or base class of this name, without leading underscores, and all that is inside of them.

    Raises:
        UsageError: a pattern matches nothing.
    """
    layers = dict(model.named_modules(remove_duplicate=False))
    found = set[str]()
    for pattern in filter(None, map(str.strip, local.split(","))):
        found.update(_matches(pattern, layers, named))
    own = [name for name in named if name in found]
    if own:
        inform_once(f"local={local!r} keeps these layers and tensors on each client: {_by_layer(own, named)}")
        _warn_of_leaks(local, layers, named, found)
    return own


def _matches(pattern: str, layers: Mapping[str, nn.Module], named: Mapping[str, Tensor]) -> list[str]:
    if pattern.startswith(_TYPE):
        wanted = pattern.removeprefix(_TYPE).strip()
        prefixes = tuple(f"{path}." if path else "" for path, layer in layers.items() if _has_type(layer, wanted))
        found = [name for name in named if name.startswith(prefixes)]
        known = f"its layers have the types {', '.join(sorted({type(x).__name__ for x in layers.values()}))}"
    else:
        found = [name for name in named if fnmatchcase(name, pattern)]
        known = f"its names are such as {some(named)}"
    if not found:
        raise UsageError(f"local={pattern!r} matches no tensor of the model; {known}")
    return found


def _has_type(layer: nn.Module, pattern: str) -> bool:
    return any(fnmatchcase(kind.__name__.lstrip("_"), pattern) for kind in type(layer).__mro__)


def _layer_of(name: str) -> str:
    return name.rpartition(".")[0]


def _by_layer(own: list[str], named: Mapping[str, Tensor]) -> list[str]:
    """Return the names, with one name for all tensors of a layer that stays as a whole."""
    partly = {_layer_of(name) for name in named.keys() - own} | {""}
    return list(dict.fromkeys(name if _layer_of(name) in partly else _layer_of(name) for name in own))


def _warn_of_leaks(local: str, layers: Mapping[str, nn.Module], named: Mapping[str, Tensor], own: set[str]) -> None:
    """Say if the patterns miss what they probably mean."""
    norms = {path for path, layer in layers.items() if _has_type(layer, "BatchNorm")}
    kept = norms & {_layer_of(name) for name in own}
    missed = dict.fromkeys(_layer_of(name) for name in named if _layer_of(name) in norms - kept)
    if kept and missed:
        warn_once(
            f"local={local!r} keeps only some batch norm layers on the client, and sends {some(missed)} to the server: "
            "local='type:BatchNorm' keeps all"
        )
    tensors = {named[name] for name in own}
    if tied := [name for name, x in named.items() if name not in own and x in tensors]:
        warn_once(f"local={local!r} names a tensor that is still sent to the server as {some(tied)}: name that, too")
