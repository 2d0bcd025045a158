"""Gives Gloo tensors of the stand-in: ``install()``, then ``init_process_group("cpu:gloo,standin:gloo")``."""

import ctypes
import warnings

import torch
from torch._C._distributed_c10d import Work, _create_work_from_future
from torch.utils._pytree import tree_map_only

import support.standin  # noqa: F401

_COLLECTIVES = (
    "allreduce_", "broadcast_", "allgather_", "_allgather_base_", "_reduce_scatter_base_", "barrier", "scatter_",
    "allgather_into_tensor_coalesced_", "reduce_scatter_tensor_coalesced_",
)  # fmt: skip
_library = torch.library.Library("c10d", "IMPL")


def _as_cpu_tensor(x):
    storage = x.untyped_storage()
    memory = (ctypes.c_char * max(16, storage.nbytes())).from_address(storage.data_ptr())
    on_cpu = torch.frombuffer(memory, dtype=torch.uint8).untyped_storage()
    return torch.empty(0, dtype=x.dtype).set_(on_cpu, x.storage_offset(), x.shape, x.stride())


def _through_cpu(name):
    def run(*args):
        result = getattr(torch.ops.c10d, name)(*tree_map_only(torch.Tensor, _as_cpu_tensor, args))
        Work.unbox(result[-1] if isinstance(result, tuple) else result).wait()
        future = torch.futures.Future()
        future.set_result(args[0])
        work = _create_work_from_future(future).boxed()
        return (args[0], work) if isinstance(result, tuple) else work

    return run


def install():
    torch.distributed.Backend.default_device_backend_map["standin"] = "gloo"
    with warnings.catch_warnings(action="ignore"):
        for name in _COLLECTIVES:
            _library.impl(name, _through_cpu(name), "PrivateUse1")
