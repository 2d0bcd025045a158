"""Checks whether a checkpoint fits the script that resumes from it. Nothing is loaded before everything was checked.

Checkpoints contain the information for it (:func:`describe_stateful`). In checkpoints of older versions it is missing;
there the settings of an optimizer or scheduler show which class it had.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import isclose
from typing import Any, Final

import torch
from torch import nn
from torch.optim import Optimizer

from stretto.checkpoint.state_dict import Stateful
from stretto.core import random_state
from stretto.core.torch_internals import tree_leaves
from stretto.data.base import parse_shard_state
from stretto.data.column_dataset import as_column_dataset
from stretto.data.shard_tracker import AnyShard
from stretto.errors import DataError
from stretto.training.buckets.parameters import parameter_infos

_VERSION_DEPENDENT: Final = frozenset(
    {"foreach", "maximize", "capturable", "differentiable", "fused", "decoupled_weight_decay"}
)
"""Settings that do not exist in all versions of PyTorch."""
_OR_START_ANEW: Final = "or use another checkpoint directory to start a new run"
_SETTING_TYPES: Final = (bool, int, float, str)
_TOLERANCE: Final = 0.01
"""Allows for small differences between versions of image decoders."""


def describe_stateful(models: Sequence[nn.Module], stateful: Sequence[Stateful]) -> list[dict[str, Any]]:
    """For each optimizer, scheduler and so on: its class, and for optimizers the names of the parameters, by group."""
    names = {key: piece.name for key, piece in parameter_infos(models).items()}
    return [
        {
            "kind": type(part).__name__,
            "groups": [[names.get(id(p), "") for p in g["params"]] for g in part.param_groups]
            if isinstance(part, Optimizer)
            else [],
        }
        for part in stateful
    ]


def get_optimizer_settings(stateful: Sequence[Stateful]) -> list[dict[str, Any]]:
    """Return the settings with which each optimizer was created, as far as they are numbers and texts."""
    return [
        {key: value for key, value in part.defaults.items() if isinstance(value, _SETTING_TYPES)}
        if isinstance(part, Optimizer)
        else {}
        for part in stateful
    ]


def summarize_first_samples(shards: Sequence[AnyShard]) -> list[list[float]]:
    """Return mean and standard deviation of the tensors in the first sample of each dataset.

    They distinguish most datasets of the same length. The list is empty for iterable datasets, for those that worker
    processes load, and if the sample is different each time.
    """
    before = random_state.capture()
    try:
        return [
            summary if (summary := _summarize_first_sample(shard)) == _summarize_first_sample(shard) else []
            for shard in shards
        ]
    finally:
        random_state.restore(before)


def _summarize_first_sample(shard: AnyShard) -> list[float]:
    if shard.workers or shard.ledger.samples is None:
        return []
    try:
        columns = as_column_dataset(shard.dataset)
        sample = shard.dataset[0] if columns is None else columns.batch(torch.tensor([0], device="cpu"))
        numbers = [
            torch.as_tensor(x, device="cpu").double() for x in tree_leaves(sample) if not isinstance(x, str | bytes)
        ]
        return [float(value) for x in numbers if x.numel() for value in (x.mean(), x.std(correction=0))]
    except Exception:  # (datasets may raise anything; if this one is broken, the training will show it)
        return []


def first_samples_match(own_states: Sequence[Mapping[str, Any]], shards: Sequence[AnyShard]) -> bool:
    """Whether the first samples are those of the checkpoint, as far as that is known."""
    before = own_states[0].get("looks", []) if own_states else []
    pairs = [
        (saved, current)
        for saved, current in zip(before, summarize_first_samples(shards) if before else (), strict=False)
        if saved and current
    ]
    return all(
        len(saved) == len(current)
        and all(isclose(a, b, rel_tol=_TOLERANCE, abs_tol=_TOLERANCE) for a, b in zip(saved, current, strict=True))
        for saved, current in pairs
    )


def check_compatible(
    state: Mapping[str, Any],
    parts: list[dict[str, Any]],
    models: Sequence[nn.Module],
    stateful: Sequence[Stateful],
    shards: Sequence[AnyShard],
) -> None:
    """Check that a saved state can be loaded into the objects of this script.

    Args:
        state: the state that all agents have in common.
        parts: the result of :func:`describe_stateful` at the start of this script. (It may add parameter groups later,
            as the script that was saved did.)

    Raises:
        DataError: they differ. The message says where.
    """
    if len(state["models"]) != len(models):
        raise DataError(
            f"it contains {len(state['models'])} models, and this script prepares {len(models)}: {_OR_START_ANEW[3:]}"
        )
    _check_parts(state, parts, stateful)
    _check_data(state["shards"], shards)


def _check_parts(state: Mapping[str, Any], current_parts: list[dict[str, Any]], stateful: Sequence[Stateful]) -> None:
    """Compare optimizers, schedulers and so on."""
    states, saved_parts = state["stateful"], state.get("parts")
    if saved_parts is not None and [part["kind"] for part in saved_parts] != [part["kind"] for part in current_parts]:
        raise DataError(
            f"it contains the state of {_list_kinds(saved_parts)}, and this script prepares "
            f"{_list_kinds(current_parts)}: prepare the same objects, {_OR_START_ANEW}"
        )
    if len(states) != len(current_parts):
        raise DataError(
            f"it contains the state of {len(states)} optimizers, schedulers or others, and this script prepares "
            f"{len(current_parts)} ({_list_kinds(current_parts)}): prepare the same objects, {_OR_START_ANEW}"
        )
    for part_state, part, saved, current in zip(
        states, stateful, saved_parts or current_parts, current_parts, strict=True
    ):
        if saved_parts is None and part_state is not None:
            _check_settings(part_state, part)
            if isinstance(part, Optimizer):
                _check_sizes([len(group["params"]) for group in part_state["param_groups"]], current)
        elif saved_parts is not None:
            _check_sizes([len(group) for group in saved["groups"]], current)
            _check_names(saved["groups"], current)


def _check_settings(state: Mapping[str, Any], part: Stateful) -> None:
    """Check the class of an object in a checkpoint of an older version, by the settings in its state."""
    if isinstance(part, Optimizer):
        has, needs = state["param_groups"][0].keys(), part.defaults.keys()
    else:
        has, needs = state.keys(), part.state_dict().keys()
    lacks = sorted(key for key in needs - has - _VERSION_DEPENDENT if not key.startswith("_"))
    if lacks:
        kind = "optimizer" if isinstance(part, Optimizer) else "scheduler"
        raise DataError(
            f"its {kind} is not {type(part).__name__}, which this script uses: it has no {', '.join(lacks)}: prepare "
            f"the same objects, {_OR_START_ANEW}"
        )


def _check_sizes(sizes: Sequence[int], part: Mapping[str, Any]) -> None:
    """Check that an optimizer has the same number of parameters in each group."""
    current_sizes = [len(group) for group in part["groups"]]
    if list(sizes) != current_sizes:
        raise DataError(
            f"its {part['kind']} has {_describe_groups(sizes)}, and this script's has "
            f"{_describe_groups(current_sizes)}: give the optimizer the same groups, {_OR_START_ANEW}"
        )


def _check_names(groups: Sequence[Sequence[str]], part: Mapping[str, Any]) -> None:
    """Check that an optimizer has the same parameters in the same order."""
    for saved, current in (
        (a, b) for pair in zip(groups, part["groups"], strict=True) for a, b in zip(*pair, strict=True)
    ):
        if saved != current:
            raise DataError(
                f"its {part['kind']} has {saved} where this script's has {current}: give the optimizer its parameters "
                f"in the same order and groups, {_OR_START_ANEW}"
            )


def _check_data(states: Sequence[Any], shards: Sequence[AnyShard]) -> None:
    """Check that the datasets are the same."""
    for state, shard in zip(states, shards, strict=False):
        saved_ledger, current_ledger = parse_shard_state(state).ledger, shard.ledger
        for name, saved, current in (
            ("samples", saved_ledger.samples, current_ledger.samples),
            ("seed", saved_ledger.seed, current_ledger.seed),
            ("shuffle", saved_ledger.shuffle, current_ledger.shuffle),
        ):
            if saved != current:
                raise DataError(
                    f"it was trained on other data: {name} was {_format_value(saved)}, and is {_format_value(current)} "
                    f"in this script: give shard() the same dataset, seed and shuffle, {_OR_START_ANEW}"
                )


def changed_settings(own_states: Sequence[Mapping[str, Any]], stateful: Sequence[Stateful]) -> list[str]:
    """Describe optimizer settings of this script that differ from those of the checkpoint."""
    before = own_states[0].get("settings", []) if own_states else []
    return [
        f"{type(part).__name__}({key}={current[key]}), which was {saved[key]}"
        for part, saved, current in zip(stateful, before, get_optimizer_settings(stateful), strict=False)
        for key in current
        if key in saved and saved[key] != current[key]
    ]


def _list_kinds(parts: Sequence[Mapping[str, Any]]) -> str:
    return ", ".join(part["kind"] for part in parts) or "no optimizer"


def _describe_groups(sizes: Sequence[int]) -> str:
    if len(sizes) == 1:
        return f"one group of {sizes[0]} parameters"
    return f"{len(sizes)} groups of {', '.join(map(str, sizes))} parameters"


def _format_value(value: Any) -> str:
    return "unknown" if value is None else f"{value:,}" if type(value) is int else str(value)
