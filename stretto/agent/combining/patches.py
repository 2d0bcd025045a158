"""Lets ``nn.SyncBatchNorm`` and torchmetrics work over the agents of this process's run.

Both look for ``torch.distributed``, and silently use the samples of one process if it is not there. So their classes
are patched when a process joins other agents. Objects stay as they are, and can be copied and saved as before.
"""

from __future__ import annotations

from functools import cache, wraps
from types import ModuleType
from typing import Any, Final

import torch
from torch import Tensor, nn

from stretto.agent.combining.batch_norm import normalize
from stretto.agent.combining.values import Values
from stretto.core.logging import logger
from stretto.core.round import METRIC_CALL
from stretto.core.torch_internals import has_process_group
from stretto.errors import UsageError
from stretto.hooks.shared.import_watch import when_imported

_joined: Final[list[Values]] = []


def start(values: Values) -> None:
    """This process has joined other agents."""
    _joined.append(values)
    _patch()


def stop(values: Values) -> None:
    """It has left them."""
    _joined[:] = [other for other in _joined if other is not values]


def _current() -> Values | None:
    """Return the agent to exchange through; None also if the script has a process group, as under DDP."""
    values = _joined[-1] if _joined else None
    return None if values is None or values.is_local or (has_process_group() and not values.team_mean) else values


@cache
def _patch() -> None:
    _patch_batch_norm()
    when_imported("torchmetrics.metric", _patch_metric)


def _patch_batch_norm() -> None:
    original = nn.SyncBatchNorm.forward

    @wraps(original)
    def forward(self: nn.SyncBatchNorm, input: Tensor) -> Tensor:
        values = _current()
        if values is None or not self.training or self.process_group is not None:
            return original(self, input)
        if values.team_mean is not None:
            raise UsageError("SyncBatchNorm does not work with agents of several processes: use GroupNorm")
        run = torch.compiler.disable(normalize) if torch.compiler.is_compiling() else normalize
        return run(self, input, values)

    nn.SyncBatchNorm.forward = forward  # type: ignore[method-assign]


def _patch_metric(module: ModuleType) -> None:
    """Combine the states of metrics, unless the script has chosen a way to do that."""
    if not (hasattr(module, "jit_distributed_available") and hasattr(module.Metric, "_sync_dist")):
        logger.warning("this release of torchmetrics cannot combine the agents: pip install 'torchmetrics==1.9.0'")
        return
    metric, default = module.Metric, module.jit_distributed_available
    original_sync, original_exchange = metric.sync, metric._sync_dist

    @wraps(original_sync)
    def sync(
        self: Any,
        dist_sync_fn: Any = None,
        process_group: Any = None,
        should_sync: bool = True,
        distributed_available: Any = None,
    ) -> None:
        values, available = _current(), distributed_available or self.distributed_available_fn
        is_default = available is default and not (dist_sync_fn or process_group or self.process_group)
        if values is not None and is_default:
            dist_sync_fn, distributed_available = values, lambda: True
        original_sync(self, dist_sync_fn, process_group, should_sync, distributed_available)

    @wraps(original_exchange)
    def exchange(self: Any, dist_sync_fn: Any = module.gather_all_tensors, process_group: Any = None) -> None:
        if not isinstance(dist_sync_fn, Values):
            original_exchange(self, dist_sync_fn, process_group)
            return
        if has_process_group():  # (the processes of this agent)
            original_exchange(self)
        _combine_states(self, dist_sync_fn)

    metric.sync, metric._sync_dist = sync, exchange


def _combine_states(metric: Any, values: Values) -> None:
    """Reduce each state of a metric over agents. One exchange has all, so lists may differ in length."""
    states = values.gather({name: getattr(metric, name) for name in metric._reductions}, METRIC_CALL)
    for name, reduce in metric._reductions.items():
        parts = [state[name] for state in states]
        joined: Any = parts if isinstance(parts[0], Tensor) else [x for part in parts for x in part]
        if isinstance(parts[0], Tensor) and getattr(reduce, "__name__", "") != "dim_zero_cat":
            joined = torch.stack(parts)
        setattr(metric, name, reduce(joined) if reduce is not None and len(joined) else joined)
