"""The part of a split model that one process holds, as ordinary parameters that can be exchanged with other agents.

``parallelize_module`` and ``fully_shard`` turn parameters into ``DTensor`` s, which have the shape of the whole
parameter. An exchange needs the part in this process. A :class:`LocalParameter` is that part: it shares its memory, its
``grad`` is the gradient of the part, and hooks on it are hooks on the whole parameter. :func:`with_local_parameters`
returns the same model with such parameters.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Self, cast

from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.utils.hooks import RemovableHandle

from stretto.checkpoint.state_dict import as_dtensor
from stretto.core.torch_internals import as_subclass, own_children, own_parameters, replace_parts, set_local_tensor


class LocalParameter(nn.Parameter):
    """The part of a ``DTensor`` parameter in this process.

    Attributes:
        whole: the whole parameter.
    """

    whole: DTensor

    @classmethod
    def of(cls, whole: DTensor) -> LocalParameter:
        """Return the local part of a parameter."""
        parameter = as_subclass(cls, whole.to_local().detach(), whole.requires_grad)
        parameter.whole = whole
        return parameter

    @property
    def grad(self) -> Tensor | None:
        result = cast("DTensor | None", self.whole.grad)
        if result is None:
            return None
        if result.placements != self.whole.placements:  # (partial sums that are not reduced yet)
            result = result.redistribute(placements=self.whole.placements)
            self.whole.grad = result
        return result.to_local()

    @grad.setter
    def grad(self, local: Tensor | None) -> None:
        self.whole.grad = None if local is None else as_dtensor(local, self.whole)

    @property
    def requires_grad(self) -> bool:
        return self.whole.requires_grad

    @requires_grad.setter
    def requires_grad(self, requires_grad: bool) -> None:
        self.whole.requires_grad = requires_grad

    def requires_grad_(self, requires_grad: bool = True) -> Self:
        self.whole.requires_grad_(requires_grad)
        return self

    @property
    def data(self) -> Tensor:
        result: Tensor = Tensor.data.__get__(self)  # type: ignore[attr-defined]
        return result

    @data.setter
    def data(self, local: Tensor) -> None:
        Tensor.data.__set__(self, local)  # type: ignore[attr-defined]
        set_local_tensor(self.whole, local)

    def register_post_accumulate_grad_hook(self, hook: Callable[[Tensor], None]) -> RemovableHandle:
        handle: RemovableHandle = self.whole.register_post_accumulate_grad_hook(lambda _: hook(self))
        return handle

    def register_hook(self, hook: Callable[[Tensor], Tensor | None]) -> RemovableHandle:
        handle: RemovableHandle = self.whole.register_hook(hook)
        return handle


def with_local_parameters(model: nn.Module) -> nn.Module:
    """Return the model with local parameters; the model itself if it has no ``DTensor`` s."""
    if not any(isinstance(p, DTensor) for p in model.parameters()):
        return model
    return _copy_module(model, {}, {})


def _copy_module(
    module: nn.Module, local_parameters: dict[int, nn.Parameter], copies: dict[int, nn.Module]
) -> nn.Module:
    """Copy a module without its parameters, which are replaced. Shared parameters and modules stay shared."""
    if id(module) in copies:
        return copies[id(module)]
    copy = copies[id(module)] = object.__new__(type(module))
    copy.__dict__ = module.__dict__ | {"localised": module}
    parameters = {
        name: None
        if p is None
        else local_parameters.setdefault(id(p), LocalParameter.of(p) if isinstance(p, DTensor) else p)
        for name, p in own_parameters(module).items()
    }
    children = {
        name: None if child is None else _copy_module(child, local_parameters, copies)
        for name, child in own_children(module).items()
    }
    replace_parts(copy, parameters, children)
    return copy
