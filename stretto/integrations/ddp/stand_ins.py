"""The models that a machine's agent trains in place of those of the script.

A stand-in is a parameter or buffer of its own on the memory of the script's tensor. So the agent's hooks are not on the
script's model, where they would run before DDP has averaged the gradients of the machine, and the script can copy,
compile and pickle its model as before. The version counter of a stand-in shows whether the agent has changed it.

With slices, each has stand-ins for some rows of every parameter. So all slices take equally long, and that of rank 0
shows when the script has written a whole parameter. It also has the buffers, and parameters with too few rows.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from stretto.core.torch_internals import count_writes, own_buffers, own_children, own_parameters


class StandIns:
    """Stand-ins for the parameters that DDP averages, and for the buffers that it broadcasts.

    Attributes:
        models: have the names and kinds of layers of the script's models, and cannot be called.
        tensors: all stand-ins.
        parameters: each parameter that DDP averages, with its stand-in.
        frozen: the stand-ins of the other parameters, such as those of a teacher. They are in none of the models.
    """

    def __init__(
        self, wrappers: Sequence[DistributedDataParallel], trained: Collection[int], index: int = 0, slices: int = 1
    ) -> None:
        """``trained``: the ``id`` of each parameter that DDP averages. ``index``: which of the ``slices`` this is."""
        self._index, self._slices = index, slices
        self.tensors: list[Tensor] = []
        self.parameters: list[tuple[Tensor, Tensor]] = []
        self.frozen: list[Tensor] = []
        self._originals: list[Callable[[], Tensor]] = []
        self._missing = set(trained)
        for wrapper in () if index else wrappers:
            if _broadcasts_buffers(wrapper):
                named = wrapper.module.named_buffers()
                self._missing |= {id(b) for name, b in named if name not in wrapper.parameters_to_ignore}
        self.models = [self._copy(wrapper.module) for wrapper in wrappers]
        for wrapper in wrappers:
            self._add_frozen(wrapper, trained)
        self._versions = self._count_writes()

    def _add_frozen(self, wrapper: DistributedDataParallel, trained: Collection[int]) -> None:
        for path, p in wrapper.module.named_parameters():
            is_plain = type(p) is nn.Parameter and p.is_floating_point() and p.element_size() > 1
            if is_plain and id(p) not in trained and path not in wrapper.parameters_to_ignore and self._has_rows_of(p):
                self.frozen.append(self._own_rows(p.data))
                self.tensors.append(self.frozen[-1])
                self._originals.append(partial(self._own_rows, p))

    def _copy(self, module: nn.Module) -> nn.Module:
        kind: type[nn.Module] = next(c for c in type(module).__mro__ if c.__module__.startswith("torch.nn.modules."))
        copy = object.__new__(kind)
        vars(copy).update({name: x for name, x in vars(module).items() if isinstance(x, int | float | str | None)})
        nn.Module.__init__(copy)
        vars(copy)["sparse"] = False  # (of embeddings; strategies with local steps never see their gradients)
        for name, p in own_parameters(module).items():
            if p is not None and id(p) in self._missing and self._has_rows_of(p):
                copy.register_parameter(name, stand_in := nn.Parameter(self._own_rows(p.data)))
                self._add(module, name, stand_in)
                self.parameters.append((p, stand_in))
            else:
                copy.register_parameter(name, None)
        for name, b in own_buffers(module).items():
            if b is not None and b.is_floating_point() and id(b) in self._missing:
                copy.register_buffer(name, data := b.data)
                self._add(module, name, data)
        for name, child in own_children(module).items():
            if child is not None:
                copy.add_module(name, self._copy(child))
        return copy

    def _add(self, module: nn.Module, name: str, stand_in: Tensor) -> None:
        self._missing.remove(id(_find(module, name)))
        self.tensors.append(stand_in)
        find = partial(_find, module, name)
        self._originals.append(find if stand_in.shape == find().shape else lambda: self._own_rows(find()))

    def _is_divided(self, p: Tensor) -> bool:
        return p.dim() > 0 and 1 < self._slices <= len(p)

    def _has_rows_of(self, p: Tensor) -> bool:
        return not self._index or self._is_divided(p)

    def _own_rows(self, p: Tensor) -> Tensor:
        if not self._is_divided(p):
            return p
        return p.data[len(p) * self._index // self._slices : len(p) * (self._index + 1) // self._slices]

    def follow_script(self) -> None:
        """Use the present memory of each tensor: the script may have assigned other data, or moved the model."""
        for stand_in, original in zip(self.tensors, self._originals, strict=True):
            if (x := original()).data_ptr() != stand_in.data_ptr():
                stand_in.data = x.data.to(stand_in.device, stand_in.dtype)

    def find_changed(self) -> list[bool]:
        """Return for each stand-in whether it was written since the last :meth:`write_back`."""
        return [now != before for now, before in zip(self._count_writes(), self._versions, strict=True)]

    def write_back(self, changed: Sequence[bool]) -> None:
        """Copy the changed stand-ins whose tensors the script has moved to another device or dtype."""
        for stand_in, original, is_changed in zip(self.tensors, self._originals, changed, strict=True):
            if is_changed and (x := original()).data_ptr() != stand_in.data_ptr():
                x.data.copy_(stand_in)
        self._versions = self._count_writes()

    def _count_writes(self) -> list[int]:
        return [count_writes(x) for x in self.tensors]


def _broadcasts_buffers(wrapper: DistributedDataParallel) -> bool:
    """Return whether DDP gives all ranks the buffers of the first one before a forward pass."""
    options = vars(wrapper)
    return bool(options.get("forward_sync_buffers", options.get("broadcast_buffers")))  # (renamed in PyTorch 2.13)


def _find(module: nn.Module, name: str) -> Tensor:
    found = own_parameters(module).get(name, own_buffers(module).get(name))
    assert found is not None, f"{name} was removed from a model in DistributedDataParallel"
    return found
