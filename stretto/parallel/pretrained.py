"""Reads and writes the weights of a split model as safetensors, in the folders of Hugging Face.

No process holds the whole model for that: each reads its own part, and one tensor at a time is gathered and written.
"""

from __future__ import annotations

import json
import math
import os
import secrets
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from contextlib import nullcontext, suppress
from functools import partial
from importlib import import_module
from itertools import chain
from pathlib import Path
from types import MethodType
from typing import Any, Final, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from stretto.checkpoint.safetensors_file import DTYPE_CODES
from stretto.checkpoint.state_tree import as_bytes
from stretto.core.frameworks import check_framework
from stretto.core.logging import logger
from stretto.errors import DataError, UsageError
from stretto.parallel.batches import receive_value, send_value
from stretto.parallel.process_group import ReplicaGroup, device_of, meet

_WEIGHTS: Final = "model.safetensors"
_INDEX: Final = "model.safetensors.index.json"


def save_pretrained(folder: str | Path, model: nn.Module) -> None:
    """Write a model so that ``from_pretrained()`` reads it. Call it in all processes of one agent.

    The first process writes ``model.safetensors``, and the configuration of a model of ``transformers``. For other
    models, ``safetensors.torch.load_file()`` returns the state dict of the whole model. Of a model with adapters
    (``peft``) only these are written.

    Example:
        ```python
        if agent.rank == 0:
            stretto.parallel.save_pretrained("finetuned", model)
        ```

    Raises:
        UsageError: not all processes of the agent have called it, or the model has no weights.
        DataError: the folder cannot be written. All processes raise it.
    """
    team = meet("save_pretrained()")
    if any(p.is_meta for p in model.parameters()):
        raise UsageError("save_pretrained(): the model is on meta: call stretto.parallel.load_pretrained() first")
    if hasattr(model, "peft_config"):  # (peft gathers the adapters itself)
        cast(Any, type(model)).save_pretrained(model, str(folder), is_main_process=team is None or team.leads)
        problem = ""
    else:
        problem = _save_whole(Path(folder), model, team)
    if problem := problem if team is None else team.broadcast_text(problem):
        raise DataError(f"the model cannot be saved in {folder}: {problem}")


def _save_whole(folder: Path, model: Any, team: ReplicaGroup | None) -> str:
    """Return why the first process could not write the model. It takes part in gathering all tensors anyway."""
    state = _saved_tensors(model)
    described = [[name, list(x.shape), str(x.dtype).removeprefix("torch.")] for name, x in state.items()]
    stages = [(0, described)] if team is None else [(rank, _share(described, rank)) for rank in team.first_of_stages]
    header = _encode_header([entry for _, entries in stages for entry in entries])
    tensors, problem = _gather(state, stages), ""
    if team is None or team.leads:
        try:
            _write(folder, chain([header], map(as_bytes, tensors)))
            _save_configuration(folder, model)
        except (OSError, ValueError) as e:
            problem = str(e)
    for _ in tensors:
        pass
    return problem


def _saved_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Return the state dict, without the weights that ``from_pretrained()`` ties to others."""
    state: dict[str, Tensor] = model.state_dict(keep_vars=True)
    for tied, source in getattr(model, "all_tied_weights_keys", {}).items():
        if state.get(tied) is state.get(source):
            state.pop(tied, None)
    return {name: x.detach() for name, x in state.items()}


def _share(value: Any, source: int) -> Any:
    if dist.get_rank() != source:
        return receive_value(source)
    send_value(value)
    return value


def _gather(state: Mapping[str, Tensor], stages: list[tuple[int, Any]]) -> Iterator[Tensor]:
    """Yield the whole tensors in the first process. ``stages``: the first rank of each stage, and its tensors."""
    own_stage = max(rank for rank, _ in stages if not rank or rank <= dist.get_rank())
    for rank, entries in stages:
        for name, _, _ in entries:
            whole = _whole(state[name]) if rank == own_stage else torch.empty(0)
            yield _share(whole, rank) if rank else whole


def _whole(x: Tensor) -> Tensor:
    return (x.full_tensor() if isinstance(x, DTensor) else x).cpu().contiguous()


def _encode_header(entries: list[Any]) -> bytes:
    """Return the header of a safetensors file. The package itself writes only tensors that are all in memory."""
    content: dict[str, object] = {"__metadata__": {"format": "pt"}}
    offset = 0
    for name, shape, dtype in entries:
        if dtype not in DTYPE_CODES:
            raise UsageError(f"save_pretrained() cannot write {name}, which is {dtype}: use stretto.parallel.save()")
        start, offset = offset, offset + math.prod(shape) * getattr(torch, dtype).itemsize
        content[name] = {"dtype": DTYPE_CODES[dtype], "shape": shape, "data_offsets": (start, offset)}
    text = json.dumps(content)
    text += " " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text.encode()


def _write(folder: Path, pieces: Iterator[bytes | memoryview]) -> None:
    """Replace the weights in a folder, completely or not at all."""
    folder.mkdir(parents=True, exist_ok=True)
    temporary = folder / f".{_WEIGHTS}.{secrets.token_hex(4)}"
    try:
        with temporary.open("wb") as file:
            file.writelines(pieces)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(folder / _WEIGHTS)
    finally:
        temporary.unlink(missing_ok=True)
    (folder / _INDEX).unlink(missing_ok=True)  # (it names the files of an earlier model)


def _save_configuration(folder: Path, model: Any) -> None:
    if _is_from_transformers(model):
        model.config.dtype = str(model.dtype).removeprefix("torch.")
        model.config.architectures = [type(model).__name__.removeprefix("FSDP")]
        model.config.save_pretrained(folder)
        if model.can_generate():
            model.generation_config.save_pretrained(folder)


def load_pretrained(place: str | Path, model: nn.Module) -> None:
    """Load this process's part of a model from safetensors. Call it in all processes, before the optimizer is created.

    The model may be on the ``meta`` device, so that it never exists whole in one process. For a model of
    ``transformers`` the rules of ``from_pretrained()`` apply: weights are renamed, and a new head is initialized.
    LoRA adapters (``peft``) must be on the ``meta`` device. They are initialized, unless ``place`` has saved adapters.
    Then these are loaded, with the model that they name.

    Example:
        ```python
        with torch.device("meta"):
            model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(name))
        model = agent.parallelize(model)
        stretto.parallel.load_pretrained(name, model)
        ```

    Args:
        place: a folder. For a model of ``transformers`` also the name of a model on the Hugging Face Hub.

    Raises:
        UsageError: not all processes of the agent have called it, a buffer on the ``meta`` device is in no file, or
            an adapter cannot be initialized.
        DataError: there are no weights, or they belong to another model.
    """
    team = meet("load_pretrained()")
    if hasattr(model, "peft_config"):
        from stretto.parallel.adapters import load_with_adapters  # noqa: PLC0415  (needs peft)

        load_with_adapters(str(place), model, team, partial(_load, team=team))
    else:
        _load(str(place), model, None, team)
    # (This also makes fully_shard adopt the new shards now; it would replace their memory in the first forward.)
    model.to(device_of(team))


def _load(place: str, model: nn.Module, revision: str | None, team: ReplicaGroup | None) -> None:
    if _is_from_transformers(model):
        _load_with_transformers(place, model, revision, team)
    else:
        _allocate(model, device_of(team))
        load_in_place(Path(place), model)


def _is_from_transformers(model: nn.Module) -> bool:
    return any(kind.__module__ == "transformers.modeling_utils" for kind in type(model).__mro__)


def _load_with_transformers(place: str, model: Any, revision: str | None, team: ReplicaGroup | None) -> None:
    """Do what ``from_pretrained()`` does once it has built the model. It reads only the local part of a ``DTensor``."""
    from safetensors import SafetensorError  # noqa: PLC0415
    from transformers import GenerationConfig, PreTrainedModel  # noqa: PLC0415
    from transformers.conversion_mapping import get_model_conversion_mapping  # noqa: PLC0415
    from transformers.modeling_utils import LoadStateDictConfig  # noqa: PLC0415

    check_framework("transformers", {PreTrainedModel: "_finalize_model_loading _get_dtype_plan _load_pretrained_model"})
    files = _find_files(place, revision)
    frozen = [name for name, p in model.named_parameters() if not p.requires_grad]
    options = LoadStateDictConfig(
        place,
        dtype=model.dtype,
        dtype_plan=model._get_dtype_plan(model.dtype),  # noqa: SLF001
        weight_mapping=get_model_conversion_mapping(model),
    )
    names = {name for name, _ in model.named_parameters()}
    try:
        found, _ = model._load_pretrained_model(model, None, files, options)  # noqa: SLF001
        if names <= set(found.missing_keys):
            raise DataError(f"{place} has none of the weights of this {type(model).__name__}: it is another model")
        with team.own_random_numbers() if team is not None else nullcontext():  # (for the shards of a new head)
            model._finalize_model_loading(model, options, found)  # noqa: SLF001
    except (RuntimeError, SafetensorError) as e:
        raise DataError(f"{place} cannot be loaded into this {type(model).__name__}: {e}") from e
    if team is not None:
        team.equalize([p for name, p in model.named_parameters() if name in found.missing_keys])
    if model.can_generate():
        with suppress(OSError):  # (a model need not have this file)
            model.generation_config = GenerationConfig.from_pretrained(place, revision=revision or "main")
    for name in frozen:
        model.get_parameter(name).requires_grad_(False)


def _find_files(place: str, revision: str | None) -> list[str]:
    """Return the safetensors files of a model in a folder or on the Hub."""
    from transformers.utils.hub import cached_file, get_checkpoint_shard_files  # noqa: PLC0415

    try:
        return [str(cached_file(place, _WEIGHTS, revision=revision))]
    except (OSError, ValueError) as missing:
        try:
            index = cached_file(place, _INDEX, revision=revision)
            return list(get_checkpoint_shard_files(place, index, revision=revision)[0])
        except OSError, ValueError:
            if Path(place, "adapter_config.json").exists():
                raise DataError(
                    f"{place} has only adapters, and this model has none: call peft.get_peft_model() before "
                    "agent.parallelize()"
                ) from None
            raise DataError(f"{place} is no folder and no model on the Hub with safetensors: {missing}") from None


def _allocate(model: nn.Module, device: torch.device) -> None:
    """Give memory to the tensors on the ``meta`` device. They stay the same objects, so tied weights stay tied."""
    saved = {id(x): x for x in model.state_dict(keep_vars=True).values()}
    for name, buffer in model.named_buffers():
        if buffer.is_meta and id(buffer) not in saved:
            raise UsageError(f"load_pretrained(): the buffer {name} is not saved: create it with device='cpu'")
    for x in saved.values():
        if x.is_meta:
            empty = torch.empty_like(x, device=device)
            torch.utils.swap_tensors(x, nn.Parameter(empty, x.requires_grad) if isinstance(x, nn.Parameter) else empty)


def load_in_place(folder: Path, model: nn.Module) -> None:
    """Copy what :func:`save_pretrained` has written into the tensors of a model, with PyTorch's reader."""
    checkpoint = import_module("torch.distributed.checkpoint")  # (slow to import)

    if not any(folder.glob("*.safetensors")):
        raise DataError(f"{folder} has no weights as safetensors: pass the folder that was given to save_pretrained()")
    try:
        reader = checkpoint.HuggingFaceStorageReader(str(folder))
        checkpoint.load(_saved_tensors(model), storage_reader=reader, no_dist=not dist.is_initialized())
    except (checkpoint.CheckpointException, RuntimeError, ValueError) as e:
        raise DataError(f"{folder} contains another model: {e}") from e


def replace_ways_to_save(model: nn.Module) -> None:
    """Let ``model.save_pretrained()`` write the whole model, and ``torch.save(model.state_dict())`` warn."""
    if hasattr(model, "save_pretrained"):
        vars(model)["save_pretrained"] = MethodType(_save_as_method, model)  # (a copy of the model saves itself)
    model.register_state_dict_post_hook(_mark_state_dict)


def _save_as_method(model: nn.Module, save_directory: str | Path, is_main_process: bool = True, **options: Any) -> None:
    if unknown := sorted(options.keys() - {"safe_serialization", "max_shard_size", "save_function"}):
        raise UsageError(f"save_pretrained() of a model on several processes takes no {unknown[0]}: leave it out")
    team = meet("save_pretrained()")
    if is_main_process if team is None else team.from_first(lambda: is_main_process):
        save_pretrained(save_directory, model)


def _mark_state_dict(_: nn.Module, state_dict: Any, *__: Any) -> None:
    vars(state_dict)["_metadata"] = _WarnsWhenPickled(getattr(state_dict, "_metadata", ()))


class _WarnsWhenPickled(dict[str, Any]):
    """The metadata of a state dict, which ``torch.save()`` pickles with it."""

    def __reduce_ex__(self, protocol: object) -> Any:
        logger.warning(
            "this state dict has only one process's part of the model, and no plain model can load it: call "
            "stretto.parallel.save_pretrained(folder, model) in all processes of the agent"
        )
        return OrderedDict, (list(self.items()),)

    def __deepcopy__(self, memo: object) -> _WarnsWhenPickled:
        return _WarnsWhenPickled(self)
