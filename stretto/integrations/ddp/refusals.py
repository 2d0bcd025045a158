"""What a DDP script cannot use between machines. Each of these is refused before it could train wrongly."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from functools import wraps
from typing import Any, Final
from weakref import ref

import torch
import torch.distributed as dist
from torch import Tensor
from torch.multiprocessing.spawn import ProcessContext
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import unserializable_hook

from stretto.autotune import Auto
from stretto.autotune.auto import parse_strategy_or_auto
from stretto.checkpoint.state_dict import is_dtensor
from stretto.core import Strategy
from stretto.core.logging import logger
from stretto.errors import UsageError
from stretto.hooks.shared.dtypes import HALF_PRECISION
from stretto.integrations.ddp.own_collectives import OwnCollectives
from stretto.launch.torchrun import NPROC_PER_AGENT, STRATEGY
from stretto.strategies.server_options import ServerOptions

WAY_OUT: Final = "Or let each machine run the script by itself, and link them: stretto join -- COMMAND"
"""Under that command the script's process group stays within a machine."""
UNUSED_WRAPPER: Final = (
    "the strategy {} is not used for a model that the script trains, because no backward pass goes through its "
    f"DistributedDataParallel. Call the wrapper instead of the model in it. {WAY_OUT}"
)
COMM_HOOK: Final = (
    "a communication hook of DistributedDataParallel would run only within a machine: remove the hook, and compress "
    f'with a codec, such as --strategy "allreduce(codec=int8)". {WAY_OUT}'
)


def check_strategy(strategy: Strategy | str) -> None:
    """Raise UsageError if the strategy has parameter servers."""
    parsed = parse_strategy_or_auto(strategy)
    if isinstance(parsed, Auto) or not isinstance(parsed.exchange, ServerOptions):
        return
    if parsed.signal == "gradient":
        reason, instead = "make the optimizer's steps, and a DDP script makes its own on every rank", "allreduce"
    else:
        reason, instead = "let fast machines make more steps, and a DDP script makes equally many on all", "diloco"
    raise UsageError(
        f"{strategy}: parameter servers {reason}: use {instead}, or change the script to agent.prepare() and "
        "agent.shard()"
    )


def check_wrapper(
    wrapper: DistributedDataParallel, strategy: Strategy | Auto, earlier: Sequence[Strategy | Auto]
) -> None:
    """Raise UsageError if the arguments of DDP cannot be used. ``earlier``: the strategies of the other models."""
    ignored = {name for name, p in wrapper.module.named_parameters() if p.requires_grad} & wrapper.parameters_to_ignore
    unsupported = {
        "a process group of only some ranks": wrapper.process_group.size() != dist.get_world_size(),
        "mixed_precision": wrapper.mixed_precision is not None,
        "skip_all_reduce_unused_params": vars(wrapper).get("skip_all_reduce_unused_params"),
        "parameters that it ignores or reduces later": ignored,
        "the Python reducer of torch.compile": wrapper._use_python_reducer,
    }
    for what, is_used in unsupported.items():
        if is_used:
            raise UsageError(
                f"DistributedDataParallel with {what} cannot use a strategy between machines: do without that, or "
                f"start the script with plain torchrun. {WAY_OUT}"
            )
    if any(other != strategy for other in earlier):
        raise UsageError(f"one model has the strategy {earlier[0]}, and another one {strategy}: give all the same one")
    if earlier and _delays_gradients(strategy):
        raise UsageError(f"{strategy} supports one model in DistributedDataParallel: use allreduce or diloco")


def check_slices(strategy: Strategy | Auto, machines: Sequence[Sequence[int]]) -> None:
    """Raise UsageError unless each rank can exchange a slice of the weights with one rank of each other machine."""
    if isinstance(strategy, Auto) or strategy.signal != "pseudo_gradient":
        raise UsageError(f"--slices needs a fixed strategy with local steps, such as diloco, and this is {strategy}")
    if len(counts := sorted(set(map(len, machines)))) > 1:
        raise UsageError(
            f"--slices needs equally many ranks on all machines, not {counts[0]} to {counts[-1]}: leave it out"
        )


def check_accumulation(wrapper: DistributedDataParallel, strategy: Strategy | Auto) -> None:
    """Let ``backward()`` raise UsageError if it adds to a delayed mean, which would then be exchanged again."""
    if not _delays_gradients(strategy):
        return
    last, model = [p for p in wrapper.module.parameters() if p.requires_grad][-1], ref(wrapper)
    holds_mean = False

    def before_accumulation(_: Tensor) -> None:
        nonlocal holds_mean
        if holds_mean and last.grad is not None and last.grad.any():
            raise UsageError(
                f"{strategy}: backward() adds to gradients that were exchanged already: accumulate gradients under "
                "model.no_sync(), or use allreduce or diloco"
            )
        holds_mean = getattr(model(), "require_forward_param_sync", False)  # (whether this pass exchanges)

    last.register_hook(unserializable_hook(before_accumulation))


def _delays_gradients(strategy: Strategy | Auto) -> bool:
    choices = map(parse_strategy_or_auto, strategy.strategies) if isinstance(strategy, Auto) else [strategy]
    return any(isinstance(one, Strategy) and one.signal == "gradient" and one.landing.behind for one in choices)


def check_updates_are_own(optimizer: Optimizer, strategy: Strategy | Auto, collectives: OwnCollectives) -> None:
    """Raise UsageError if each rank has updated some parameters in this step, and gathered the others."""
    if _may_train_locally(strategy) and collectives.has_gathered_updates(optimizer):
        raise UsageError(
            f"{strategy}: {type(optimizer).__name__} would train each parameter with the gradients of one machine "
            "only, because its step gathers updates from other machines: use an optimizer in which each rank updates "
            f"all parameters, or allreduce. {WAY_OUT}"
        )


def check_master_weights(optimizers: Iterable[Optimizer], trained: Iterable[Tensor], strategy: Strategy | Auto) -> None:
    """Raise UsageError if the optimizers train float32 copies in place of the half-precision ``trained`` parameters."""
    optimized = {id(p): p for optimizer in optimizers for group in optimizer.param_groups for p in group["params"]}
    others = [p for p in trained if optimized.pop(id(p), None) is None]
    copies = sum(p.numel() for p in optimized.values() if p.dtype == torch.float32)
    halves = sum(p.numel() for p in others if p.dtype in HALF_PRECISION)
    if 0 < halves <= 2 * copies and _may_train_locally(strategy):
        raise UsageError(
            f"{strategy}: the optimizer trains float32 master weights, and copying them into the model would undo each "
            f"exchange: keep the model in float32 and use torch.autocast, or use allreduce. {WAY_OUT}"
        )


def _may_train_locally(strategy: Strategy | Auto) -> bool:
    return isinstance(strategy, Auto) or strategy.signal == "pseudo_gradient"


def check_join(wrapper: DistributedDataParallel) -> None:
    """Raise UsageError inside ``model.join()``."""
    if wrapper._join_config.enable:
        raise UsageError(
            "DistributedDataParallel.join() cannot be used between machines: give all ranks equally many batches, as "
            f"DistributedSampler does, or use agent.shard(). {WAY_OUT}"
        )


def watch_use_of_ddp(has_wrapped: Callable[[], bool]) -> Callable[[], None]:
    """Check that the strategy of the command has a model: at the first step of any optimizer, and at ``mp.spawn()``.

    Returns:
        The same check, for the end of a script that may have made no step.
    """
    is_checked = False

    def check(optimizer: Optimizer | None = None, *_: Any) -> None:
        nonlocal is_checked
        was_checked, is_checked = is_checked, True
        if was_checked or has_wrapped():
            return
        if optimizer is not None:
            check_not_sharded(optimizer)
        if os.environ.get("RANK") == "0" and os.environ.get(STRATEGY):
            logger.warning(
                f"the strategy {os.environ[STRATEGY]} is not used, because this process has no model in "
                "DistributedDataParallel. If the script starts its own processes, import that class from "
                "stretto.integrations.ddp; if it has an agent or a class of Stretto, give the strategy to that. "
                f"{WAY_OUT}"
            )

    start: Any = ProcessContext.__init__

    @wraps(start)
    def on_processes_started(*args: Any, **kwargs: Any) -> None:
        start(*args, **kwargs)
        if not dist.is_initialized():  # (else this process is a rank, and the others are its helpers)
            check()

    ProcessContext.__init__ = on_processes_started  # type: ignore[method-assign]
    register_optimizer_step_pre_hook(torch.compiler.disable(check))
    return check


def check_not_sharded(optimizer: Optimizer) -> None:
    """Raise UsageError if the parameters of the optimizer are sharded over machines."""
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    has_machines = os.environ.get("GROUP_WORLD_SIZE", "1") != "1" or os.environ.get(NPROC_PER_AGENT)
    if has_machines and any(is_dtensor(p) or getattr(p, "_fsdp_flattened", False) for p in parameters):
        raise UsageError(
            "FSDP and DTensor exchange between machines in every step, whatever the strategy is: start the script "
            f"with plain torchrun. {WAY_OUT}"
        )
