"""Checks of the arguments of ``agent.prepare()`` and ``agent.switch()``."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from stretto.agent.servers import load_servers
from stretto.checkpoint.state_dict import Stateful, is_dtensor
from stretto.codecs import Identity
from stretto.codecs import PerLayer as PerLayerCodec
from stretto.collectives import AllReduce
from stretto.collectives.topologies import Auto, Native
from stretto.core import Strategy
from stretto.core.logging import logger
from stretto.core.torch_internals import has_step_hooks
from stretto.data.shard_tracker import AnyShard
from stretto.errors import UsageError
from stretto.strategies.schedules import PerLayer as PerLayerSchedule
from stretto.strategies.traits import uses_servers
from stretto.training.buckets.parameters import parameter_infos
from stretto.training.closures import check_closures
from stretto.training.prepared_models import PreparedModels

_DTYPES = (torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.complex64, torch.complex128)


def check_arguments(objects: Sequence[Any], buffers: str, prepared: Sequence[nn.Module]) -> None:
    """Check that these objects can be prepared.

    Args:
        prepared: the models of earlier calls.

    Raises:
        UsageError: one of them cannot be prepared. The message names it.
    """
    models = [o for o in objects if isinstance(o, nn.Module)]
    for o in objects:
        if not isinstance(o, nn.Module | Optimizer | Stateful):
            raise UsageError(
                f"prepare() takes models, optimizers and other objects with state_dict() and load_state_dict(), not a "
                f"{type(o).__name__}"
            )
    if not models:
        raise UsageError("prepare() was given no model")
    if buffers not in ("mean", "broadcast", "local"):
        raise UsageError(f"buffers={buffers!r}: use 'mean', 'broadcast' or 'local'")
    prepared_ids = {id(p) for m in prepared for p in m.parameters()}
    for model in models:
        _check_parameters(model, prepared_ids)
    all_ids = {id(p) for m in models for p in m.parameters()} | prepared_ids
    for optimizer in (o for o in objects if isinstance(o, Optimizer)):
        if not has_step_hooks(optimizer):
            raise UsageError(
                f"the steps of this {type(optimizer).__name__} cannot be followed, since its __init__() does not call "
                "that of torch.optim.Optimizer: give prepare() the optimizer that it wraps"
            )
        for group in optimizer.param_groups:
            if any(id(p) not in all_ids for p in group["params"]):
                raise UsageError(
                    f"this {type(optimizer).__name__} has parameters of no prepared model, so their gradients would "
                    "differ between agents: give that model to prepare() too (a single parameter p as "
                    "torch.nn.ParameterList([p]))"
                )


def check_not_in_ddp(models: Sequence[nn.Module], strategy: str, size: int) -> None:
    """Check that DDP does not average the gradients of all agents in every step, whatever the strategy is.

    Raises:
        UsageError: it does, and the strategy is not ``allreduce``, which only takes twice the time then.
    """
    wrappers = [m for model in models for m in model.modules() if isinstance(m, nn.parallel.DistributedDataParallel)]
    if size > 1 and any(wrapper.process_group.size() >= size for wrapper in wrappers):
        problem = (
            f"prepare() was given a model in DistributedDataParallel, which averages all gradients in every step in "
            f"addition to {strategy}: pass model.module and call that, or leave out prepare() and start the script "
            f'with stretto torchrun --strategy "{strategy}"'
        )
        if strategy != "allreduce":
            raise UsageError(problem)
        logger.warning(problem)


def _check_parameters(model: nn.Module, prepared_ids: Collection[int]) -> None:
    for name, p in (*model.named_parameters(), *model.named_buffers()):
        if is_lazy(p):
            raise UsageError(f"{name} has no size yet, as in LazyLinear: call the model with a batch before prepare()")
    for name, p in model.named_parameters():
        if id(p) in prepared_ids:
            raise UsageError(
                f"parameter {name} was prepared before: give models that share a parameter to one prepare() call"
            )
        if p.is_meta and is_dtensor(p):
            raise UsageError(
                f"parameter {name} is on meta and has no values: call stretto.parallel.load_pretrained(place, model) "
                "after parallelize(), and create the optimizer after that"
            )
        if p.is_meta:
            raise UsageError(f"parameter {name} is on meta and has no values: call to_empty() and initialize it first")
        if p.requires_grad and p.dtype not in _DTYPES:
            raise UsageError(f"parameter {name} is {p.dtype}: freeze it, or use a float of 16, 32 or 64 bits")


def uses_native_allreduce(strategy: Strategy) -> bool:
    """Whether the all-reduce of this strategy can be done in shared memory."""
    exchange = strategy.exchange
    may_be_native = isinstance(exchange, AllReduce) and isinstance(exchange.topology, Native | Auto)
    return may_be_native and strategy.codec == Identity()


def check_native_allreduce(strategy: Strategy, link: str, size: int) -> None:
    """Check that the transport has an all-reduce of its own if the strategy asks for it.

    Raises:
        UsageError: it has none.
    """
    exchange = strategy.exchange
    topology = exchange.topology if isinstance(exchange, AllReduce) else None
    if isinstance(topology, Native) and link not in ("shm", "c10d") and size > 1:
        raise UsageError(
            f"{strategy} asks for the all-reduce of the transport, and the link {link} has none: use the link shm or "
            "c10d, or another topology"
        )


def check_parameter_patterns(strategy: Strategy, models: Sequence[nn.Module]) -> None:
    """Check that each pattern of parameter names in the strategy matches a parameter.

    Raises:
        UsageError: one matches none.
    """
    for part in _walk(strategy):
        if isinstance(part, PerLayerCodec | PerLayerSchedule):
            part.check(parameter_infos(models).values())


def check_models(strategy: Strategy, models: Sequence[nn.Module], link: str, size: int) -> None:
    """Raise UsageError if the strategy cannot train these models with this link and this number of agents."""
    check_native_allreduce(strategy, link, size)
    check_parameter_patterns(strategy, models)
    if uses_servers(strategy):
        load_servers().check_models(strategy, models)


def check_switch(strategy: Strategy, prepared: PreparedModels, shards: Sequence[AnyShard]) -> None:
    """Check that the agents can change to this strategy now.

    Args:
        shards: those of all loaders.

    Raises:
        UsageError: they cannot.
    """
    check_closures(strategy, prepared.optimizers)
    if not uses_servers(strategy) and _has_sparse_gradients(prepared.models):
        raise UsageError(
            f"{strategy}: this model has sparse gradients, which only parameter servers support: use sparse=False"
        )
    if uses_servers(strategy) or uses_servers(prepared.strategy):
        load_servers().check_switch(strategy, prepared, shards)


def _has_sparse_gradients(models: Sequence[nn.Module]) -> bool:
    embeddings = (m for model in models for m in model.modules() if isinstance(m, nn.Embedding | nn.EmbeddingBag))
    return any(m.sparse and m.weight.requires_grad for m in embeddings)


def _walk(value: Any) -> Iterator[Any]:
    """Yield a value and all values inside it."""
    yield value
    if dataclasses.is_dataclass(value):
        value = tuple(getattr(value, field.name) for field in dataclasses.fields(value))
    for part in value if isinstance(value, tuple) else ():
        yield from _walk(part)
