"""Records a call, to make it again with other tensors.

For ``loss = F.mse_loss(output, y)``, a tape keeps ``F.mse_loss``, ``y``, and a variable for ``output``. Given the value
of that variable, it computes the value of the variable for ``loss``.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any
from weakref import ref

import torch
from torch import Tensor

from ..shared.errors import UsageError
from ..shared.torch_internals import has_parameters
from .call import Call
from .trees import list_tensors, map_leaves


class RecordedCall:
    """A call whose ``arguments`` have gone through ``to_variable``. It does not keep a deleted model alive."""

    def __init__(self, call: Call, to_variable: Callable[[Any], Any]) -> None:
        self._function = call.function
        self._has_gradients = call.has_gradients
        self._autocast = call.autocast
        self.name = call.name
        self.arguments = map_leaves(to_variable, call.arguments)
        module = call.module
        self.is_module = module is not None
        self.find_module: Callable[[], Any] = lambda: module  # A criterion may exist only for its call.
        if module is not None and has_parameters(module):
            self.find_module = ref(module)

    def make(self, to_value: Callable[[Any], Any], finish: Callable[[Tensor], Tensor] = lambda x: x) -> list[Tensor]:
        """Return ``finish(x)`` for each tensor of its result. Gradients and autocast are as they were."""
        args, kwargs = map_leaves(to_value, self.arguments)
        if self.is_module and self.find_module() is None:
            raise UsageError(
                f"the script has deleted its {self.name}, and then reads an output that another machine has computed; "
                "read it first"
            )
        args = (self.find_module(), *args) if self.is_module else args
        with torch.inference_mode(False), torch.set_grad_enabled(self._has_gradients), ExitStack() as modes:
            for kind, dtype in self._autocast.items():
                if dtype is not None or torch.is_autocast_enabled(kind):
                    modes.enter_context(torch.autocast(kind, dtype, enabled=dtype is not None))
            return [*map(finish, list_tensors(self._function(*args, **kwargs)))]
