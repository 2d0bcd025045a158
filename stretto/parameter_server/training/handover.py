"""Moves optimizer states from the agents to parameter servers and back when the strategy changes.

Parameter servers hold the model in partitions, and each partition is a range of a bucket. For each range a server keeps
the same state as a PyTorch optimizer does for a parameter: tensors of that length, and counts
(:mod:`stretto.parameter_server.optimizers`). So the state of an optimizer is split at the same places as its
parameters. With pseudo-gradients the state is the momentum of the outer optimizer.

What compression has left out is moved too.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from stretto.checkpoint import packing
from stretto.checkpoint.state_dict import local_state_dict
from stretto.codecs import Identity
from stretto.codecs.metered import CodecMeter
from stretto.core import OuterOptimizer, Strategy
from stretto.core.strategy import steps_between
from stretto.parameter_server.model import ServerModel
from stretto.parameter_server.placement import ModelSpec
from stretto.parameter_server.push_codec import PushCodec
from stretto.parameter_server.training.gradients import ServerBucket, ServerGradients
from stretto.parameter_server.training.pseudo_gradients import ServerPseudoGradients
from stretto.parameter_server.training.synchronizer import synchronizer_of
from stretto.training.blocking import run_blocking
from stretto.training.buckets.bucket import BucketOptions
from stretto.training.buckets.memory import private_memory
from stretto.training.peers import Peers
from stretto.training.prepared_models import PreparedModels
from stretto.training.state import TrainingState
from stretto.training.synchronizer import Handover

_PER_PARAMETER: Final = ("step", "mu_product")
"""State that PyTorch's optimizers keep once per parameter, whatever its shape."""
StateReader = Callable[[ServerBucket, int, int], dict[str, Any]]
"""Returns the state for a range of a bucket, given its first and last element; {} if there is none."""


def split_state(
    model: ServerModel, buckets: Sequence[ServerBucket], read_state: StateReader, rank: int, size: int
) -> dict[str, Tensor]:
    """Return the state of every ``size``-th partition, beginning with number ``rank``.

    The format is that of :meth:`stretto.parameter_server.partition.PartitionState.load`.

    Args:
        read_state: returns the state of a range of a bucket.
    """
    states = {}
    for partition in model.partitions[rank::size]:
        bucket = buckets[partition.bucket]
        partition_state = model.create_partition(partition, bucket.values[partition.start : partition.stop])
        server_optimizer = partition_state.store.optimizer
        range_states = [
            read_state(bucket, partition.start + start, partition.start + stop)
            for start, stop in server_optimizer.ranges
        ]
        if any(range_states):
            server_optimizer.load(range_states)
            states[str(partition.number)] = packing.pack_new(partition_state.state())
    return states


def read_partitions(
    model: ServerModel, partitions: Mapping[str, Tensor], buckets: Sequence[ServerBucket]
) -> Iterator[tuple[ServerBucket, int, int, Any]]:
    """Yield the state of each range in these partitions: the bucket, the first and last element, and the state."""
    for partition in model.partitions:
        if str(partition.number) in partitions:
            partition_state = model.create_partition(partition)
            partition_state.load(packing.unpack(partitions[str(partition.number)]))
            server_optimizer = partition_state.store.optimizer
            for (start, stop), range_state in zip(server_optimizer.ranges, server_optimizer.state(), strict=True):
                yield buckets[partition.bucket], partition.start + start, partition.start + stop, range_state


def read_optimizer_state(optimizer: Optimizer) -> StateReader:
    """Return a function that reads the state of an optimizer for a range of a bucket."""

    def read_state(bucket: ServerBucket, start: int, stop: int) -> dict[str, Any]:
        result: dict[str, Any] = {}
        for p, offset in _parameter_offsets(bucket):
            first, last = max(offset, start), min(offset + p.numel(), stop)
            for key, x in optimizer.state.get(p, {}).items() if first < last else ():
                if _is_per_element(key, x, p):
                    tensor = result.setdefault(key, x.new_zeros(stop - start))
                    tensor[first - start : last - start] = x.reshape(-1)[first - offset : last - offset]
                else:
                    result.setdefault(key, x)
        width = bucket.width
        return {k: x.view(-1, width) if width and isinstance(x, Tensor) and x.dim() else x for k, x in result.items()}

    return read_state


def read_momentum(outer: OuterOptimizer, momentum: Mapping[int, Tensor]) -> StateReader:
    """Return a function that reads outer momentum, given by the ``id`` of parameters, for a range of a bucket."""

    def read_state(bucket: ServerBucket, start: int, stop: int) -> dict[str, Any]:
        if not any(id(p) in momentum for p in bucket.parameters):
            return {}
        all_momentum = torch.cat([momentum.get(id(p), p.new_zeros(p.numel())) for p in bucket.parameters])
        return {"remembered": [outer.state_from_momentum(all_momentum[start:stop])]}

    return read_state


@torch.no_grad()
def join_state(range_states: Iterator[tuple[ServerBucket, int, int, Any]], optimizer: Optimizer) -> None:
    """Load the states of ranges into an optimizer."""
    for bucket, start, stop, range_state in range_states:
        for p, offset in _parameter_offsets(bucket):
            first, last = max(offset, start), min(offset + p.numel(), stop)
            for key, x in range_state.items() if first < last else ():
                if isinstance(x, Tensor) and x.dim():
                    tensor = optimizer.state[p].setdefault(key, torch.zeros_like(p, dtype=x.dtype))
                    tensor.view(-1)[first - offset : last - offset] = x.reshape(-1)[first - start : last - start]
                else:
                    optimizer.state[p].setdefault(key, x.clone() if isinstance(x, Tensor) else x)


def momentum_from(
    range_states: Iterator[tuple[ServerBucket, int, int, Any]], outer: OuterOptimizer
) -> dict[int, Tensor]:
    """Return the momentum of an outer optimizer on the servers, by the ``id`` of parameters."""
    momentum_by_parameter: dict[int, Tensor] = {}
    for bucket, start, stop, range_state in range_states:
        momentum = outer.momentum_of(range_state["remembered"][0])
        for p, offset in _parameter_offsets(bucket) if momentum is not None else ():
            first, last = max(offset, start), min(offset + p.numel(), stop)
            if momentum is not None and first < last:
                tensor = momentum_by_parameter.setdefault(id(p), p.new_zeros(p.numel()))
                tensor[first - offset : last - offset] = momentum[first - start : last - start]
    return momentum_by_parameter


def _parameter_offsets(bucket: ServerBucket) -> Iterator[tuple[nn.Parameter, int]]:
    """Yield the parameters of a bucket, each with its first element in the bucket."""
    offset = 0
    for p in bucket.parameters:
        yield p, offset
        offset += p.numel()


def _is_per_element(key: str, x: Any, p: nn.Parameter) -> bool:
    """Whether a tensor of an optimizer state has one value per element of the parameter.

    For a parameter without dimensions the shape does not tell, so counts are recognized by their names.
    """
    return isinstance(x, Tensor) and key not in _PER_PARAMETER and x.shape == p.shape


def fetch_state(prepared: PreparedModels, peers: Peers) -> tuple[Handover, dict[int, Tensor]]:
    """Copy the state of the parameter servers to all agents.

    Optimizer states are loaded into the optimizers.

    Returns:
        The outer momentum for the next strategy; and what compression has left out, by the ``id`` of parameters.
    """
    parameter_server, strategy = synchronizer_of(prepared), prepared.strategy
    run_blocking(parameter_server.fetch_server_state())
    server_state = peers.codec_state()["slots"]
    peers.choose_text("")  # (wait until all agents have it: afterwards the servers may delete it)
    residuals = _get_residuals(parameter_server.gradients, strategy, prepared, server_state["pushes"])
    return restore_from_partitions(parameter_server.gradients, strategy, prepared, server_state["slots"]), residuals


def restore_from_partitions(
    gradients: ServerGradients | ServerPseudoGradients,
    strategy: Strategy,
    prepared: PreparedModels,
    partitions: dict[str, Tensor],
) -> Handover:
    """Load the states of partitions into the optimizer, or return them as outer momentum."""
    range_states = read_partitions(_make_server_model(gradients, strategy), partitions, gradients.buckets)
    if isinstance(gradients, ServerPseudoGradients):
        return Handover(0, momentum_from(range_states, strategy.outer), strategy.schedule)
    (optimizer,) = prepared.optimizers
    optimizer.state.clear()
    join_state(range_states, optimizer)
    return Handover()


def _load_locally(
    strategy: Strategy, prepared: PreparedModels, partitions: dict[str, Tensor], state: TrainingState
) -> None:
    """Load the state of parameter servers from a checkpoint, for an agent that trains alone now."""
    options = BucketOptions(private_memory)
    if strategy.signal == "pseudo_gradient":
        pseudo_gradients = ServerPseudoGradients(prepared.models, strategy, options)
        handover = restore_from_partitions(pseudo_gradients, strategy, prepared, partitions)
        pseudo_gradients.close()
        run_blocking(state.synchronizer.take_over(handover))
    else:
        (optimizer,) = prepared.optimizers
        gradients = ServerGradients(prepared.models, optimizer, options, private_memory)
        restore_from_partitions(gradients, strategy, prepared, partitions)
        gradients.close()


def after_resume(state: TrainingState, partitions: Sequence[Any], peers: Peers) -> None:
    """Move optimizer states to where the strategy needs them.

    Args:
        partitions: the states of parameter servers in the checkpoint, as far as this agent has loaded them.
    """
    prepared = state.only_prepared
    if peers.is_alone and partitions:
        slots = {number: partition for part in partitions for number, partition in part["slots"].items()}
        _load_locally(prepared.strategy, prepared, slots, state)
        return
    servers_step = prepared.parameter_server is not None and not prepared.synchronizer.trains_locally
    if servers_step and any(optimizer.state for optimizer in prepared.optimizers):
        send_state(prepared, Handover(), {}, peers)


def send_earlier_state(prepared: PreparedModels, peers: Peers) -> None:
    """Send the states of optimizers that have made steps before ``prepare()`` to the servers.

    Raises:
        Disagreement: these states differ between agents.
    """
    parameter_server = synchronizer_of(prepared)
    if parameter_server.joining or parameter_server.trains_locally:
        return
    states = [packing.pack_new(local_state_dict(o)) for o in prepared.optimizers if o.state]
    checksums = [hashlib.blake2b(x.numpy().data, digest_size=16).hexdigest() for x in states]
    peers.check_equal("the state of the optimizers given to prepare()", "\n".join(checksums) or "nothing")
    if states:
        send_state(prepared, Handover(), {}, peers)


def send_state(prepared: PreparedModels, handover: Handover, residuals: dict[int, Tensor], peers: Peers) -> None:
    """Send the optimizer state to the parameter servers. Each agent sends a part."""
    parameter_server, strategy = synchronizer_of(prepared), prepared.strategy
    gradients = parameter_server.gradients
    if isinstance(gradients, ServerPseudoGradients):
        scale = steps_between(strategy.schedule) / steps_between(handover.schedule)
        read_state = read_momentum(strategy.outer, {key: x * scale for key, x in handover.momentum.items()})
    else:
        (optimizer,) = prepared.optimizers
        read_state = read_optimizer_state(optimizer)
    model = _make_server_model(gradients, strategy)
    partitions = split_state(model, gradients.buckets, read_state, parameter_server.rank, parameter_server.size)
    pushes = {
        "codec": str(Identity()),
        "slots": [[0, None, x] for x in _split_by_partition(model, gradients, residuals)],
    }
    codec_state = {"codecs": [], "mixings": [], "slots": {"slots": partitions, "pushes": pushes}}
    peers.load_codec_state([codec_state], 1.0)
    run_blocking(parameter_server.restore_server_state())
    if isinstance(gradients, ServerGradients):
        for optimizer in prepared.optimizers:
            optimizer.state.clear()


def _make_server_model(gradients: ServerGradients | ServerPseudoGradients, strategy: Strategy) -> ServerModel:
    """Return the layout of the model on the servers."""
    return ServerModel(
        ModelSpec(str(strategy), gradients.served_buckets, gradients.optimizer_spec), CodecMeter(lambda: 0.0)
    )


def _get_residuals(
    gradients: ServerGradients | ServerPseudoGradients,
    strategy: Strategy,
    prepared: PreparedModels,
    pushes: dict[str, Any],
) -> dict[int, Tensor]:
    """Return what the compression of pushes has left out, by the ``id`` of parameters."""
    model = _make_server_model(gradients, strategy)
    push_codec = PushCodec(
        Identity(), [model.tensor_info(partition, prepared.layouts) for partition in model.partitions]
    )
    push_codec.restore([pushes], 1.0)
    result: dict[int, Tensor] = {}
    for partition, (_, _, residuals) in zip(model.partitions, push_codec.state()["slots"], strict=True):
        offset, bucket = 0, gradients.buckets[partition.bucket]
        for p in bucket.parameters if residuals is not None else ():
            first, last = max(offset, partition.start), min(offset + p.numel(), partition.stop)
            if first < last:
                tensor = result.setdefault(id(p), torch.zeros(p.numel(), device="cpu"))
                tensor[first - offset : last - offset] = residuals[first - partition.start : last - partition.start]
            offset += p.numel()
    return result


def _split_by_partition(
    model: ServerModel, gradients: ServerGradients | ServerPseudoGradients, residuals: dict[int, Tensor]
) -> list[Tensor | None]:
    """Return these tensors split into partitions."""
    if not residuals:
        return [None for _ in model.partitions]
    by_bucket = [
        torch.cat([residuals.get(id(p), torch.zeros(p.numel(), device="cpu")) for p in b.parameters])
        for b in gradients.buckets
    ]
    return [by_bucket[partition.bucket][partition.start : partition.stop].clone() for partition in model.partitions]
