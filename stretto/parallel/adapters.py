"""Gives values to a model with ``peft`` adapters that was built on the ``meta`` device.

The pretrained weights are loaded while the adapters are taken out, so that the layers have the names in the files.
The adapters are small. They are initialized whole, by ``peft``, and then divided.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain
from typing import Any

import torch
from peft import PeftConfig, load_peft_weights, set_peft_model_state_dict
from peft.tuners.lora import LoraLayer
from peft.tuners.tuners_utils import BaseTunerLayer
from peft.utils import ModulesToSaveWrapper
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, distribute_tensor
from transformers.utils.peft_utils import find_adapter_config_file

from stretto.errors import DataError, UsageError
from stretto.parallel.process_group import ReplicaGroup, device_of

_Place = tuple[nn.Module, str, Tensor]
"""A parameter or a buffer, after its module and its name there."""


def load_with_adapters(
    place: str, model: Any, team: ReplicaGroup | None, load: Callable[[str, Any, str | None], None]
) -> None:
    """Load a pretrained model and initialize the adapters; or load saved adapters, and the model that they name.

    Args:
        load: loads a model without adapters from a place, in a revision.
    """
    base = model.get_base_model() if hasattr(model, "get_base_model") else model
    _check_adapters(model, base)
    has_adapters = _has_adapters(place)
    pretrained, revision = _check_saved_config(place, model) if has_adapters else (place, None)
    with _without_adapters(base):
        load(pretrained, base, revision)
    divided = [*_find_adapters(base)]
    _replace(divided, lambda x: torch.empty(x.shape, dtype=x.dtype, device="cpu"))
    for layer in base.modules():
        if isinstance(layer, LoraLayer):
            _initialize(layer, model.peft_config)
        elif isinstance(layer, ModulesToSaveWrapper):
            _copy_original(layer)
    wholes = {x: getattr(owner, name).detach() for owner, name, x in divided}
    if team is not None:
        team.equalize([*wholes.values()])
    _replace(divided, lambda x: _divide_like(x, wholes[x]))
    if has_adapters:
        _load_adapters(place, model, device_of(team))


def _replace(places: Sequence[_Place], make: Callable[[Tensor], Tensor]) -> None:
    """Put a new tensor in each place. Tied weights stay tied."""
    made: dict[Tensor, Tensor] = {}
    for owner, name, x in places:
        if x not in made:
            made[x] = nn.Parameter(make(x), x.requires_grad) if isinstance(x, nn.Parameter) else make(x)
        setattr(owner, name, made[x])


def _divide_like(x: Tensor, whole: Tensor) -> Tensor:
    if not isinstance(x, DTensor):
        return whole
    return distribute_tensor(whole, x.device_mesh, x.placements, src_data_rank=None).clone()


def _check_adapters(model: Any, base: nn.Module) -> None:
    """Refuse adapters that have values already, or whose first values depend on the pretrained weights."""
    with _without_adapters(base):
        known = {id(p) for p in base.parameters()}
    if all(map(_is_plain_lora, model.peft_config.values())):
        known |= {id(x) for _, _, x in _find_adapters(base) if x.is_meta}
    if unknown := [name for name, p in model.named_parameters() if id(p) not in known]:
        raise UsageError(
            f"load_pretrained() cannot initialize {unknown[0]}: it takes only LoRA adapters on the meta device, "
            "without use_dora or trainable_token_indices, and with init_lora_weights=True, False or 'gaussian'. For "
            "other adapters load the model with from_pretrained(), add them, and then call agent.parallelize()"
        )


def _is_plain_lora(config: Any) -> bool:
    return bool(config.peft_type == "LORA" and config.init_lora_weights in (True, False, "gaussian"))


@contextmanager
def _without_adapters(model: nn.Module) -> Iterator[None]:
    """Put the layers that ``peft`` has wrapped back in their places."""
    wrapped = [*_find_wrappers(model)]
    for parent, name, layer in wrapped:
        setattr(parent, name, layer.get_base_layer() if isinstance(layer, BaseTunerLayer) else layer.original_module)
    try:
        yield
    finally:
        for parent, name, layer in wrapped:
            setattr(parent, name, layer)


def _find_wrappers(parent: nn.Module) -> Iterator[tuple[nn.Module, str, Any]]:
    for name, child in parent.named_children():
        if isinstance(child, BaseTunerLayer | ModulesToSaveWrapper):
            yield parent, name, child
        else:
            yield from _find_wrappers(child)


def _find_adapters(model: nn.Module) -> Iterator[_Place]:
    """Yield the matrices of LoRA, and the tensors of modules that train as a whole."""
    for layer in model.modules():
        if isinstance(layer, LoraLayer):
            yield from _places(layer.lora_A, layer.lora_B, layer.lora_embedding_A, layer.lora_embedding_B)
        elif isinstance(layer, ModulesToSaveWrapper):
            yield from _places(layer.modules_to_save)


def _places(*modules: nn.Module) -> Iterator[_Place]:
    for owner in (owner for module in modules for owner in module.modules()):
        for name, x in chain(owner.named_parameters(recurse=False), owner.named_buffers(recurse=False)):
            yield owner, name, x


@torch.no_grad()
def _initialize(layer: Any, configs: Mapping[str, Any]) -> None:
    """Initialize the adapters of a layer, as its constructor does."""
    for linear in chain(layer.lora_A.values(), layer.lora_B.values()):
        linear.reset_parameters()
    for matrix in chain(layer.lora_embedding_A.values(), layer.lora_embedding_B.values()):
        matrix.normal_()
    for adapter, config in configs.items():
        layer.reset_lora_parameters(adapter, config.init_lora_weights)


@torch.no_grad()
def _copy_original(layer: Any) -> None:
    """Fill the copies of a module that trains as a whole."""
    original = layer.original_module.state_dict() | dict(layer.original_module.named_buffers())
    for module in layer.modules_to_save.values():
        for name, x in chain(module.named_parameters(), module.named_buffers()):
            x.copy_(original[name].full_tensor() if isinstance(original[name], DTensor) else original[name])


def _has_adapters(place: str) -> bool:
    try:
        return find_adapter_config_file(place) is not None
    except OSError, ValueError:  # (loading it as a model says what is wrong)
        return False


def _check_saved_config(place: str, model: Any) -> tuple[str, str | None]:
    """Return the model that saved adapters name, and its revision. Refuse them if they would act differently here."""
    saved, own = PeftConfig.from_pretrained(place), model.peft_config[_active_adapter(model)]
    if not _is_plain_lora(saved):
        raise DataError(f"{place} has no plain LoRA adapters: load them with PeftModel.from_pretrained()")
    for key in "lora_alpha", "alpha_pattern", "use_rslora":
        if getattr(saved, key) != getattr(own, key):
            raise DataError(
                f"the adapters in {place} have {key}={getattr(saved, key)}, and this model has {getattr(own, key)}: "
                "give get_peft_model() the settings with which they were trained"
            )
    if not saved.base_model_name_or_path:
        raise DataError(f"the adapters in {place} name no model: set base_model_name_or_path in adapter_config.json")
    return str(saved.base_model_name_or_path), saved.revision


def _active_adapter(model: Any) -> str:
    return str((model.active_adapters if hasattr(model, "get_base_model") else model.active_adapters())[0])


def _load_adapters(place: str, model: Any, device: torch.device) -> None:
    name = _active_adapter(model)
    model.to(device)  # (makes fully_shard adopt the new parameters)
    not_in_files = rf"^base_model\.model\.|(\.modules_to_save)?\.{re.escape(name)}\b"
    own = {re.sub(not_in_files, "", key): p for key, p in model.named_parameters()}
    try:
        saved = load_peft_weights(place, device="cpu")
        # (peft would divide them too, but fails if the part of a process is empty)
        saved = {key: _divide_like(own.get(key.removeprefix("base_model.model."), x), x) for key, x in saved.items()}
        found: Any = set_peft_model_state_dict(model, saved, name)
    except (KeyError, RuntimeError, ValueError) as e:
        raise DataError(f"{place} has other adapters than this model: {e}") from e
    if differing := [*found.unexpected_keys, *(key for key in found.missing_keys if f".{name}." in f"{key}.")]:
        raise DataError(f"{place} has other adapters than this model: only one of them has {differing[0]}")
