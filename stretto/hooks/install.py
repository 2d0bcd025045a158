"""Installs the hooks of ``stretto join`` in a process that has just imported torch.

Most such processes never train: launchers, data workers, compilers. Only a process whose optimizer makes a step
connects to the machine process.
"""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import wraps
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau, SequentialLR
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from . import frameworks
from .accumulation.loop import AccumulatingLoop
from .data import RankData
from .encoding import decode, encode
from .files.guard import FileGuard, guard_for
from .frameworks import patching
from .intercept.store_port import replace_store_ports
from .intercept.transparency import hide_hooks
from .loss.install import install_check
from .past.loop import LoopPast
from .restarted_files import CatchUpFiles, guard_compiled_writers
from .script.model.modules import Modules
from .script.optimizers.plateaus import PlateauMetrics
from .script.optimizers.schedules import Schedules
from .script.rank import Rank
from .script.unannounced_saves import follow_saves
from .settings import VARIABLE, Settings
from .shared.import_watch import when_imported
from .shared.launcher_pipe import warn_for_all
from .shared.torch_internals import never_compiled
from .shared.unrecorded import unrecorded
from .takeover.whole_batch import WholeBatch


def install() -> None:
    """Follow the optimizers, the modules and the data loaders of this process."""
    settings: Settings = decode(os.environ[VARIABLE])
    data = RankData.from_settings(settings, _say)
    data.install(parent_has_optimizer=settings.parent_has_optimizer)
    if settings.store_port:
        replace_store_ports(settings.store_port)
    modules = Modules()
    schedules = Schedules(settings.options, data, _say)
    rank = Rank(settings, data, modules, schedules)
    data.on_epoch_end = rank.on_epoch_end
    os.register_at_fork(after_in_child=rank.after_fork)
    atexit.register(data.shortcuts.on_exit)
    has_hooks = False

    def on_optimizer(optimizer: Optimizer) -> None:
        nonlocal has_hooks
        rank.add_optimizer(optimizer)
        if not has_hooks:  # (not earlier: torch.compiler takes seconds to import, which an optimizer does anyway)
            has_hooks = True
            modules.survey_buffers()
            os.environ[VARIABLE] = encode(replace(settings, parent_has_optimizer=True)).decode()
            register_optimizer_step_pre_hook(torch.compiler.disable(rank.before_step))
            register_optimizer_step_post_hook(torch.compiler.disable(rank.after_step))

    _call_after(Optimizer, on_optimizer)
    _call_after(Optimizer, lambda _: data.on_optimizer(), ["__init__"])  # not by load_state_dict()
    _call_after(Optimizer, lambda _: modules.uses.watch_calls(), ["__init__"])
    _call_after(nn.Module, modules.add)
    _call_after(nn.Module, modules.uses.add, ["__setstate__"])  # a copy
    _call_after(nn.Module, data.on_module)
    for scheduler in (LRScheduler, SequentialLR):  # (the latter does not call the constructor of the former)
        _call_after(scheduler, schedules.add, ["__init__"])
    _call_after(ReduceLROnPlateau, lambda scheduler: rank.plateaus.update({scheduler: None}), ["__init__"])
    _call_after(LambdaLR, rank.overflows.add_scheduler, ["__init__"])
    hide_hooks()
    _follow_backward(rank)
    loss_check = install_check(rank, data, settings, _say)
    _call_after(Optimizer, loss_check.on_optimizer, ["__init__"])
    accumulation = AccumulatingLoop(rank, data, settings, _say)
    accumulation.install()
    WholeBatch(rank, data, loss_check).install()
    _follow_scalers(rank)
    _follow_clipping(rank)
    plateaus = PlateauMetrics(data.controller, rank.leader, lambda: data.recipe.ranks)
    patching.replace(ReduceLROnPlateau, "step", plateaus.step)
    follow_saves(lambda: rank.saves)
    if settings.undo_log is not None:
        _guard_files(guard_for(settings.undo_log), rank, data)
    if not settings.is_dry_run:
        LoopPast(rank, data, modules, loss_check, lambda: not accumulation.advances_generator).install()
    frameworks.install(rank, data, settings, _say)
    if settings.options.last_step is not None:
        for kind in (Optimizer, nn.Module):
            _call_after(kind, lambda _: rank.on_zero_grad(), ["zero_grad"])


def _guard_files(guard: FileGuard, rank: Rank, data: RankData) -> None:
    if guard.log.config.protects_all:
        guard_compiled_writers(guard, skips_save=lambda _: False)
        return
    files = CatchUpFiles(guard, data, lambda: rank.past)
    guard_compiled_writers(guard, files.skips_save)
    rank.add_step_callback(files.on_step)
    _call_after(Optimizer, lambda _: guard.end_setup(), ["__init__"])


def _follow_backward(rank: Rank) -> None:
    original = torch.autograd.backward
    before = never_compiled(rank.before_backward)
    after = never_compiled(rank.after_backward)

    @never_compiled
    def scale(tensors: Any) -> Any:
        if (factor := rank.loss_scale) == 1:
            return tensors
        with torch.enable_grad():
            return tensors * factor if isinstance(tensors, torch.Tensor) else [x * factor for x in tensors]

    @wraps(original)
    def backward(tensors: Any, *args: Any, **kwargs: Any) -> None:
        before(tensors[0] if isinstance(tensors, (list, tuple)) and tensors else tensors)
        has_failed = True
        try:
            original(scale(tensors), *args, **kwargs)
            has_failed = False
        finally:
            after(has_failed=has_failed)

    torch.autograd.backward = backward


def _follow_clipping(rank: Rank) -> None:
    original = nn.utils.clip_grad_norm_

    @wraps(original)
    def clip(parameters: Any, *args: Any, **kwargs: Any) -> Any:
        parameters = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
        if not torch.compiler.is_compiling():
            rank.gradients.check_clipping(parameters)
        return original(parameters, *args, **kwargs)

    nn.utils.clip_grad_norm_ = nn.utils.clip_grad.clip_grad_norm_ = clip


def _follow_scale(rank: Rank, kind: Any) -> None:
    scaler_scale = kind.scale

    @wraps(scaler_scale)
    def scale(scaler: Any, outputs: Any) -> Any:
        rank.backward.on_scale(scaler, outputs)
        return scaler_scale(scaler, outputs)

    kind.scale = scale


def _follow_scalers(rank: Rank) -> None:
    _follow_scale(rank, torch.amp.GradScaler)
    when_imported(
        "torch.distributed.fsdp.sharded_grad_scaler", lambda module: _follow_scale(rank, module.ShardedGradScaler)
    )
    scaler_step = torch.amp.GradScaler.step

    @wraps(scaler_step)
    def step(scaler: Any, optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        return rank.step_with_scaler(optimizer, lambda: scaler_step(scaler, optimizer, *args, **kwargs))

    torch.amp.GradScaler.step = step  # type: ignore[method-assign,assignment]


def _call_after(
    kind: type, callback: Callable[[Any], None], methods: Iterable[str] = ("__init__", "__setstate__")
) -> None:
    """Call ``callback`` with each object of this class after these methods: by default, when it is created."""

    def wrap(method: Callable[..., None]) -> Callable[..., None]:
        @wraps(method)
        def wrapper(self: Any, *args: Any, **kwargs: Any) -> None:
            method(self, *args, **kwargs)
            if not torch.compiler.is_compiling():
                with unrecorded:
                    callback(self)

        return wrapper

    for name in methods:
        setattr(kind, name, wrap(getattr(kind, name)))


def _say(text: str) -> None:
    """Show a message once on each machine."""
    is_distributed = dist.is_available() and dist.is_initialized()
    if (dist.get_rank() == 0) if is_distributed else os.environ.get("RANK", "0") == "0":
        warn_for_all(text)
