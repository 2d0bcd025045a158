"""Connects the test of the loss to a rank."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import torch

from ..data import RankData
from ..frameworks.patching import replace
from ..script.rank import Rank
from ..settings import Settings
from ..shared.torch_internals import never_compiled
from .check import LossCheck


def install_check(rank: Rank, data: RankData, settings: Settings, say: Callable[[str], None]) -> LossCheck:
    """Call it once the rank follows ``backward()``, since the weight of a loss must be known before that begins."""
    check = LossCheck(data, say, is_forced=settings.options.divide == "steps")

    def backward(original: Callable[..., None], /, tensors: Any, *args: Any, **kwargs: Any) -> None:
        if rank.backward.depth:
            return original(tensors, *args, **kwargs)
        loss = tensors[0] if isinstance(tensors, (list, tuple)) and len(tensors) == 1 else tensors
        with check.backward(rank.backward.unscale(loss)):
            return original(tensors, *args, **kwargs)

    replace(torch.autograd, "backward", never_compiled(backward))
    data.watch_batches(check.on_batch)
    rank.add_step_callback(check.on_step)
    os.register_at_fork(after_in_child=check.after_fork)
    return check
