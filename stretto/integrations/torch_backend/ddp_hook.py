"""Compresses the gradients of ``DistributedDataParallel`` with one of Stretto's codecs.

DDP passes gradients to a communication hook in buckets. After its first backward pass it changes the buckets, to the
order in which gradients became ready. So what a codec remembers belongs to a list of parameters, and not to the number
of a bucket. If a bucket has new parameters, its codec starts again, and the residuals of these parameters are added to
their gradients once.
"""

from __future__ import annotations

import gc
from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from stretto.collectives import AllReduce
from stretto.core import Codec, CodecSlot, ParameterInfo, TensorInfo
from stretto.core.devices import on_device_of, to_cpu
from stretto.core.registry import parse_or_check
from stretto.core.tensor_info import derive_seed
from stretto.errors import UsageError
from stretto.integrations.torch_backend.process_group import StrettoProcessGroup
from stretto.integrations.torch_backend.runtime import result
from stretto.training.buckets.parameters import parameter_infos


class CodecHook:
    """The state of the hook: a codec, and what it remembers of each bucket."""

    def __init__(self, codec: Codec, topology: Any) -> None:
        self._codec, self._allreduce = codec, AllReduce(topology)
        self._group: Any = None
        self._names: Mapping[int, ParameterInfo] = {}
        self._slots: dict[tuple[int, ...], CodecSlot] = {}
        self._residuals: dict[int, Tensor] = {}

    def average(self, bucket: Any) -> Future[Tensor]:
        """Start to average one of DDP's buckets. Returns the future that the hook must return."""
        if self._group is None:
            self._find_group()
        parameters = bucket.parameters()
        buffer = bucket.buffer()
        x = to_cpu(buffer)
        key = tuple(id(p) for p in parameters)
        if key not in self._slots:
            self._start_bucket(key)
            self._slots[key] = CodecSlot(self._describe_tensor(x, parameters, bucket.index()))
            x.add_(torch.cat([self._residuals.pop(id(p), torch.zeros(p.numel())) for p in parameters]))
        slot = self._slots[key]
        devices = {buffer.device} - {x.device}
        mean = self._group.runtime.run_collective(
            lambda link: self._allreduce.mean(link, x, self._codec, slot), devices=devices
        )
        future: Future[Tensor] = mean.then(lambda done: on_device_of(result(done), buffer))
        return future

    def _find_group(self) -> None:
        """Find the process group and the names of the parameters.

        Raises:
            UsageError: the process group has another backend.
        """
        model = _find_model(self)
        group = dist.group.WORLD if model is None else model.process_group
        if not isinstance(group, StrettoProcessGroup):
            raise UsageError('coded() needs the backend stretto: call init_process_group("stretto")')
        self._group, self._names = group, {} if model is None else parameter_infos([model.module])

    def _describe_tensor(self, x: Tensor, parameters: Sequence[nn.Parameter], number: int) -> TensorInfo:
        pieces = tuple(self._names.get(id(p), ParameterInfo("", tuple(p.shape))) for p in parameters)
        return TensorInfo(tuple(x.shape), x.dtype, pieces, number, derive_seed(number, self._group.rank()))

    def _start_bucket(self, key: tuple[int, ...]) -> None:
        """Forget buckets that had some of these parameters, and keep their residuals."""
        hosts = self._group.runtime.world.hosts
        for old in [old for old in self._slots if not set(old).isdisjoint(key)]:
            slot = self._slots.pop(old)
            residual = self._allreduce.residual(self._codec, slot, hosts)
            if residual is not None:
                self._residuals |= zip(
                    old, residual.split([piece.numel for piece in slot.like.parameters]), strict=True
                )


def _find_model(hook: CodecHook) -> DistributedDataParallel | None:
    """Return the DDP model that has this hook. DDP passes neither itself nor its process group to a hook."""
    for x in gc.get_objects():
        if issubclass(type(x), DistributedDataParallel) and any(state is hook for _, state in x._comm_hooks):
            model: DistributedDataParallel = x
            return model
    return None


def coded(codec: Codec | str, topology: Any = "auto") -> tuple[CodecHook, Any]:
    """Return a communication hook that compresses gradients: ``model.register_comm_hook(*coded("int8"))``.

    The result is the mean over the process group of the model. The codec knows the name and the shape of each
    parameter.

    Args:
        codec: a codec, or its text.
        topology: how the members exchange the data, or its text.

    Raises:
        UsageError: there is no such codec. Later, in the first backward pass: the process group has another backend.
    """
    return CodecHook(
        parse_or_check(codec, "codec"), parse_or_check(topology, "topology")
    ), lambda hook, bucket: hook.average(bucket)
