"""The part of :mod:`stretto.core.torch_internals` that the hooks need."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch._guards import CompileContext
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils import _python_dispatch, _pytree
from torch.utils._python_dispatch import TorchDispatchMode as TorchDispatchMode

NormBase: Final = nn.modules.batchnorm._NormBase
"""The base class of all batch norms and instance norms."""


def tree_leaves(tree: Any, is_leaf: Callable[[Any], bool] | None = None) -> list[Any]:
    """Return the values in nested lists, tuples, dicts and other containers that PyTorch knows."""
    return _pytree.tree_leaves(tree, is_leaf=is_leaf)


def has_storage(x: Tensor) -> bool:
    """Return whether ``x.untyped_storage()`` exists. Sparse tensors have none."""
    return torch._C._has_storage(x)


def list_sparse_parts(x: Tensor) -> list[Tensor]:
    """Return the indices and the values of a sparse tensor, without coalescing it."""
    return [x._indices(), x._values()]


def has_addresses(device: torch.device) -> bool:
    """Return whether the tensors of a device are plain memory. Those of XLA and MPS are handles."""
    return device.type in ("cpu", "cuda", "xpu", torch._C._get_privateuse1_backend_name())


def borrow(x: Tensor) -> Tensor:
    """Return the memory of a contiguous tensor as a vector that does not keep this memory alive.

    Before each use, the caller must check that a living tensor still has the memory.
    """
    storage = torch._C._construct_storage_from_data_pointer(x.data_ptr(), x.device, x.nbytes)
    return torch.empty(0, dtype=x.dtype, device=x.device).set_(storage, 0, (x.numel(),), (1,))


def own_parameters(module: nn.Module) -> Mapping[str, nn.Parameter | None]:
    """Return the dict in which a module keeps its parameters, without those of its children. It shows later changes."""
    return module._parameters


def has_parameters(module: nn.Module) -> bool:
    """Its first layer usually tells, so the search goes depth first."""
    waiting: list[nn.Module | None] = [module]
    seen = set()
    while waiting:
        if (one := waiting.pop()) is not None and id(one) not in seen:
            if any(p is not None for p in one._parameters.values()):
                return True
            seen.add(id(one))
            waiting += reversed(one._modules.values())
    return False


def count_hooked(module: nn.Module) -> int:
    """Return for how many of its ``modules()`` :func:`has_hooks` holds."""
    return sum(map(has_hooks, walk_modules(module)))


def walk_modules(module: nn.Module) -> Iterator[nn.Module]:
    """Like ``modules()``, which takes longer since it builds names and nests generators."""
    found = [module]
    seen = {id(module)}
    for one in found:
        yield one
        for child in one._modules.values():
            if child is not None and id(child) not in seen:
                seen.add(id(child))
                found.append(child)


def own_buffers(module: nn.Module) -> Mapping[str, Tensor | None]:
    """Return the dict in which a module keeps its buffers, without those of its children. It shows later changes."""
    return module._buffers


def unsaved_buffer_names(module: nn.Module) -> set[str]:
    """Return the set with a module's buffers that are no part of its ``state_dict()``. It shows later changes."""
    return module._non_persistent_buffers_set


def own_children(module: nn.Module) -> Mapping[str, nn.Module | None]:
    """Return the dict in which a module keeps its children. It shows later changes."""
    return module._modules


BUFFERS: Final = "_buffers"
"""The attribute that :func:`own_buffers` returns."""
LAST_RATES = "_last_lr"
"""The attribute in which a scheduler keeps the rates that it has set. ``get_last_lr()`` may raise without it."""

INNER_SCHEDULERS = "_schedulers"
"""The attribute in which ``SequentialLR`` and ``ChainedScheduler`` keep their schedulers."""


def has_process_group() -> bool:
    """Return whether this process uses ``torch.distributed``. Some builds of PyTorch lack it."""
    return torch.distributed.is_available() and torch.distributed.is_initialized()


def is_sharded(module: nn.Module) -> bool:
    """Return whether FSDP or tensor parallelism has divided its own parameters among the ranks."""
    return any(type(p).__name__ in ("DTensor", "FlatParameter") for p in module._parameters.values()) or any(
        kind.__module__.startswith("torch.distributed.fsdp") for kind in type(module).__mro__
    )


def find_rank() -> int:
    return torch.distributed.get_rank() if has_process_group() else 0


def count_ranks() -> int:
    return torch.distributed.get_world_size() if has_process_group() else 1


def is_elastic_restart() -> bool:
    """Return whether torchrun has started this rank again."""
    return os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"


def local_tensor(x: Tensor) -> Tensor:
    """Return this process's part of a ``DTensor``, outside of autograd; any other tensor as it is."""
    return getattr(x, "_local_tensor", x)


def count_writes(x: Tensor) -> int:
    """Return how often ``x`` was changed in place, except through ``.data`` or in inference mode."""
    return 0 if x.is_inference() else x._version


def never_compiled(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return ``torch.compiler.disable(function)``, but import the compiler only at the first call."""
    return _disable_dynamo(lambda *args, **kwargs: function(*args, **kwargs))  # noqa: PLW0108  (it takes no method)


def is_tracing() -> bool:
    """Return whether the compiler is at work, also while it looks at the inputs of a function."""
    return torch.compiler.is_compiling() or CompileContext.try_get() is not None


def is_transforming() -> bool:
    """Return whether the compiler, the JIT's tracer or a transform such as ``vmap`` has made the present tensors."""
    return is_tracing() or torch._C._is_tracing() or torch._C._are_functorch_transforms_active()


def before_each_compilation(callback: Callable[[], None]) -> None:
    """Call it whenever the compiler begins with a function. The compiler must have been imported."""
    torch._dynamo.on_compile_start(lambda *_: callback())  # type: ignore[attr-defined]


without_functions: Final = torch._C.DisableTorchFunction
"""Inside, no ``__torch_function__`` is called, of a subclass or of a mode."""
without_subclasses: Final = torch._C.DisableTorchFunctionSubclass
"""A context in which the ``__torch_function__`` of tensors is ignored."""


def swap_contents(x: Tensor, y: Tensor) -> None:
    """Swap the data and the graphs of two tensors. Unlike ``swap_tensors()``, it accepts weak references."""
    torch._C._swap_tensor_impl(x, y)


def make_without_data(kind: type[Tensor], shape: tuple[int, ...], **options: Any) -> Tensor:
    """Return a tensor that has no memory. Each operator that gets it calls the ``__torch_dispatch__`` of its class."""
    return Tensor._make_wrapper_subclass(kind, shape, **options)


@contextmanager
def outside_dispatcher() -> Iterator[None]:
    """Inside a ``__torch_dispatch__``, let operators use autograd and autocast again."""
    with torch.overrides.enable_reentrant_dispatch(), torch._C._EnableTorchFunction():
        yield


def has_hooks(module: nn.Module) -> bool:
    """Return whether a hook sees the outputs of this module, or their gradients."""
    return bool(module._forward_hooks) or has_backward_hooks(module)


def list_backward_hooks(owner: object) -> list[Any]:
    """Return those of a module or of a tensor."""
    tables = (
        getattr(owner, name, None) for name in ("_backward_hooks", "_backward_pre_hooks", "_post_accumulate_grad_hooks")
    )
    return [hook for table in tables if table for hook in table.values()]


def list_hooks(module: nn.Module) -> list[Any]:
    kinds = (module._forward_pre_hooks, module._forward_hooks, module._backward_pre_hooks, module._backward_hooks)
    return [hook for hooks in kinds for hook in hooks.values()]


def list_step_hooks(optimizer: object) -> list[Any]:
    tables = (getattr(optimizer, f"_optimizer_step_{kind}_hooks", {}) for kind in ("pre", "post"))
    return [hook for table in tables for hook in table.values()]


def list_overflow_flags(scaler: Any) -> list[Tensor]:
    """Return the tensors by which a ``GradScaler`` decides in its next ``update()``."""
    states = vars(scaler).get("_per_optimizer_states", {})
    return [flag for state in states.values() for flag in state["found_inf_per_device"].values()]


def count_registered_hooks() -> int:
    """Return how many hooks of any kind this process has ever registered."""
    return torch.utils.hooks.RemovableHandle.next_id


def has_backward_hooks(module: nn.Module) -> bool:
    return bool(module._backward_hooks or module._backward_pre_hooks)


def norm_all(tensors: list[Tensor], dtype: torch.dtype) -> list[Tensor]:
    """Return the norm of each tensor, with few kernels."""
    return list(torch._foreach_norm(tensors, 2, dtype=dtype)) if tensors else []


def multiply_all(tensors: list[Tensor], factor: float) -> None:
    """Multiply in place, with few kernels."""
    if tensors:
        torch._foreach_mul_(tensors, factor)


def copy_all(targets: list[Tensor], sources: list[Tensor]) -> None:
    """Copy with few kernels. One tensor with other strides would give each tensor of its list a kernel on a GPU."""
    if targets and not targets[0].is_cpu:
        lists: dict[object, tuple[list[Tensor], list[Tensor]]] = {}
        for target, source in zip(targets, sources, strict=True):
            alike = lists.setdefault((target.stride() == source.stride(), target.dtype, source.dtype), ([], []))
            alike[0].append(target)
            alike[1].append(source)
        for alike in lists.values():
            torch._foreach_copy_(*alike)
    elif targets:
        torch._foreach_copy_(targets, sources)


def innermost_dispatch_mode() -> object:
    """Return the ``TorchDispatchMode`` that this thread has entered last, or None."""
    return _python_dispatch._get_current_dispatch_mode()


def insert_function_mode(mode: object) -> None:
    """Enter a ``TorchFunctionMode`` beneath those of the script, so that it can leave them as usual.

    Since PyTorch 2.5, the mode of ``set_default_device()`` must stay at the bottom.
    """
    popped = (torch._C._pop_torch_function_stack() for _ in range(torch._C._len_torch_function_stack()))
    modes = [other for other in popped if other is not mode]
    default_device = getattr(torch._GLOBAL_DEVICE_CONTEXT, "device_context", None)
    has_device = modes and modes[-1] is default_device and torch.__version__ >= "2.5"
    modes.insert(len(modes) - bool(has_device), mode)
    for one in reversed(modes):
        torch._C._push_on_torch_function_stack(one)


def remove_function_mode(mode: object) -> bool:
    """Leave a ``TorchFunctionMode``, even if the script has entered others since. Return False inside its handler."""
    modes = [torch._C._pop_torch_function_stack() for _ in range(torch._C._len_torch_function_stack())]
    for other in reversed(modes):
        if other is not mode:
            torch._C._push_on_torch_function_stack(other)
    return any(other is mode for other in modes)


@contextmanager
def without_modes() -> Iterator[None]:
    """Inside, no mode and no ``__torch_function__`` sees this thread's operations."""
    with torch._C.DisableTorchFunction(), _leave_dispatch_modes():
        yield


@contextmanager
def without_dispatch_modes() -> Iterator[None]:
    """Inside, no ``TorchDispatchMode`` sees this thread's operations. Subclasses of ``Tensor`` work as usual."""
    with _leave_dispatch_modes():
        yield


def _leave_dispatch_modes() -> AbstractContextManager[object]:
    return _python_dispatch._disable_current_modes() if torch._C._len_torch_dispatch_stack() else nullcontext()


def name_arguments(operation: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the inputs of an ATen operation by their names, with the defaults."""
    return {
        name: args[place] if place < len(args) else kwargs.get(name, default)
        for place, name, default in _list_inputs(operation)
    }


@cache
def _list_inputs(operation: Any) -> list[tuple[int, str, Any]]:
    """Return the position, name and default of each input. Reading a schema is slow."""
    places = enumerate(operation._schema.arguments)
    return [(place, one.name, one.default_value) for place, one in places if not one.is_out]


def list_scripted_attributes(module: nn.Module) -> list[str]:
    """Return the names of those that TorchScript keeps for a module, apart from its parameters and buffers."""
    kind = getattr(module, "_concrete_type", None) if isinstance(module, torch.jit.ScriptModule) else None
    names = () if kind is None else kind.get_attributes()
    return [name for name in names if name not in module._parameters and name not in module._buffers]


def changes_tensors(block: Any) -> bool:
    """Return whether the graph of a scripted function has an operation in place, or calls Python."""
    return any(
        "Tensor(a!)" in node.schema() or node.kind() == "prim::PythonOp" or any(map(changes_tensors, node.blocks()))
        for node in block.nodes()
    )


def is_compiled_wrapper(module: nn.Module) -> bool:
    """Return whether ``torch.compile`` has made this module around another one."""
    return isinstance(module, getattr(sys.modules.get("torch._dynamo.eval_frame"), "OptimizedModule", ()))


def has_compiled_functions() -> bool:
    """Return whether this process has called ``torch.compile``."""
    backends = getattr(sys.modules.get("torch._dynamo.eval_frame"), "cached_backends", {})
    return any(map(callable, backends.values()))


def has_saving_hooks() -> bool:
    """Return whether this is inside a region of activation checkpointing or offloading."""
    try:
        with torch.autograd.graph.disable_saved_tensors_hooks(""):
            return False
    except RuntimeError:
        return True


def is_in_backward() -> bool:
    """Return whether this thread computes for ``backward()`` or ``autograd.grad()``."""
    return bool(torch._C._current_graph_task_id() != -1)


def is_in_custom_function() -> bool:
    """Return whether this is inside the ``forward()`` of a ``Function``, such as a reentrant checkpoint."""
    return not (torch._C._is_fwd_grad_enabled() or torch.is_inference_mode_enabled())


def name_operation(operation: Any) -> str:
    """Return the name of an ATen operation, without its overload and without underscores at its ends."""
    return str(operation.__name__.split(".")[0].strip("_"))


def is_mutating(operation: Any) -> bool:
    """Return whether an ATen operation returns an argument that it has written."""
    return any(one.alias_info is not None and one.alias_info.is_write for one in operation._schema.returns)


def list_written(operation: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> list[Tensor]:
    """Return the arguments of an ATen operation that it writes."""
    if not operation._schema.is_mutable:
        return []
    places = enumerate(operation._schema.arguments)
    written = [(place, one.name) for place, one in places if one.alias_info is not None and one.alias_info.is_write]
    found = tree_leaves([args[place] if place < len(args) else kwargs.get(name) for place, name in written])
    return [x for x in found if isinstance(x, Tensor)]


def find_base(x: Tensor) -> Tensor:
    """Return the tensor of which this is a view, or else itself."""
    return x if x._base is None else x._base


def is_alive(storage: torch.UntypedStorage) -> bool:
    """Return whether a storage that came from a weak reference is safe to use.

    In PyTorch 2.4, the Python object of a shared storage, such as a batch from a ``DataLoader`` worker, outlives its
    memory. Using it then crashes the process.
    """
    weak = StorageWeakRef(storage)
    return torch.UntypedStorage._new_with_weak_ptr(weak.cdata) is not None


def count_users(storage: torch.UntypedStorage) -> int:
    """Return how many tensors and Python objects have this memory; 0 if this build of PyTorch does not tell."""
    return int(getattr(torch._C, "_storage_Use_Count", lambda _: 0)(storage._cdata))
