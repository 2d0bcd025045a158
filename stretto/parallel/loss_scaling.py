"""``torch.amp.GradScaler`` for models that are split over several processes.

A ``GradScaler`` skips a step if a gradient is infinite or NaN, and then reduces its scale. It looks at the gradients of
one process only, and cannot take ``DTensor`` s together with other tensors. :func:`patch_grad_scaler` replaces an
internal method of PyTorch, so that all processes of an agent skip the same steps and have the same scale. Optimizers of
models that are not split are treated as usual.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from stretto.parallel.local_parameters import LocalParameter


def patch_grad_scaler(models: Sequence[nn.Module], meet: Callable[[str], None]) -> None:
    """Let scalers check the gradients of all processes of the agent from now on. All call ``step()`` together.

    Args:
        models: the models that are split. The list may grow later.
        meet: waits until all processes make a call.
    """
    scaler: Any = torch.amp.GradScaler
    unscale: Callable[..., dict[torch.device, Tensor]] = scaler._unscale_grads_

    def unscale_all(
        self: Any, optimizer: Optimizer, inv_scale: Tensor, found_inf: Tensor, allow_fp16: bool
    ) -> dict[torch.device, Tensor]:
        split = {id(p) for model in models for p in model.parameters()}
        parameters = [p for group in optimizer.param_groups for p in group["params"]]
        if not any(id(p) in split for p in parameters):
            return unscale(self, optimizer, inv_scale, found_inf, allow_fp16)
        meet("GradScaler.step() or unscale_()")
        local = [LocalParameter.of(p) if isinstance(p, DTensor) else p for p in parameters]
        stand_in = SimpleNamespace(param_groups=[{"params": local}])
        found = unscale(self, stand_in, inv_scale, found_inf, allow_fp16) or {found_inf.device: found_inf}
        any_found = torch.tensor(max(float(x) for x in found.values()))
        dist.all_reduce(any_found, dist.ReduceOp.MAX)
        return {device: x.fill_(float(any_found)) for device, x in found.items()}

    scaler._unscale_grads_ = unscale_all
