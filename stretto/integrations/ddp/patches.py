"""Connects PyTorch's classes to :class:`~stretto.integrations.ddp.training.Training`.

The classes are changed in place, so that all ways to import them lead here. Their methods do what they did before,
unless a model trains on several machines.

This package changes or reads:

* The constructor of DDP, ``_update_process_group``, a communication hook: DDP averages within the machine, and the hook
  signals when a backward pass ends.
* ``_sync_params_and_buffers``, while that constructor runs: tensors that all ranks have are not sent, and the others
  are sent in pieces, each with its own timeout.
* ``_pre_forward``, ``register_comm_hook``, ``_register_builtin_comm_hook`` and ``_check_default_group`` of DDP: a step
  ends at the next forward pass; another hook is refused; the wrapper can still be copied.
* ``Module.train``, ``Module.state_dict``, ``torch.save``: rank 0 evaluates and saves common weights. Hooks on the model
  would be pickled with it.
* The collectives and ``shutdown`` of ``ProcessGroup``: a rank that is about to wait for rank 0 first lets rank 0 save;
  training ends while the process groups still work.
* ``Work.wait``: the closing line counts the time in the script's own collectives.
* ``DefaultSavePlanner.create_global_plan``: ``torch.distributed.checkpoint`` would take each tensor of an optimizer
  from another machine.
* The constructor of ``torch.multiprocessing.ProcessContext``: the strategy does not reach the processes of
  ``mp.spawn()``, and Stretto says so at once.
* ``DistributedSampler.set_epoch``: ranks that have resumed from different files would train different epochs; Stretto
  compares the epochs at the first step.
* ``_create_c10d_store``, with ``--max-restarts``: torchrun keeps its store, in which restarted ranks would find the
  addresses of failed ranks.
* Hooks on the steps of all optimizers; the heap, once, for each ``GradScaler`` and scheduler: the script passes none of
  these to DDP.
"""

from __future__ import annotations

import atexit
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import cache, partial, wraps
from typing import Any, Final
from weakref import ref

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import GradBucket  # type: ignore[attr-defined]
from torch.distributed.checkpoint.default_planner import DefaultSavePlanner
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from stretto.agent.saving.stopping import set_exit_code
from stretto.autotune import Auto
from stretto.autotune.auto import parse_strategy_or_auto
from stretto.core import Strategy
from stretto.core.logging import logger
from stretto.core.torch_internals import tree_leaves
from stretto.errors import StrettoError, UsageError
from stretto.integrations.ddp import refusals
from stretto.integrations.ddp.broadcasts import broadcast_differences
from stretto.integrations.ddp.machines import Machine, find_machines, has_slices
from stretto.integrations.ddp.training import Training
from stretto.launch.torchrun import STRATEGY

_COLLECTIVES: Final = (
    "allgather", "all_gather_single", "_allgather_base", "allreduce", "allreduce_coalesced", "alltoall",
    "alltoall_base", "all_to_all_single", "barrier", "broadcast", "gather", "monitored_barrier", "reduce",
    "reduce_scatter", "reduce_scatter_single", "_reduce_scatter_base", "scatter",
)  # fmt: skip
"""Methods of process groups, in any supported release of PyTorch."""


@dataclass(slots=True)
class _Process:
    """The state of this process.

    Attributes:
        training: None if no model trains on several machines.
        is_wrapping: whether a constructor of DDP is running.
        has_wrapped: whether one has run.
        pid: the process that has the training; worker processes inherit this object.
    """

    training: Training | None = None
    is_wrapping: bool = False
    has_wrapped: bool = False
    pid: int = 0


_process: Final = _Process()


def replace_constructor() -> None:
    """Let PyTorch's own ``DistributedDataParallel`` use the strategy of the command."""
    original = DistributedDataParallel.__init__

    @wraps(original)
    def construct(self: DistributedDataParallel, *args: Any, **kwargs: Any) -> None:
        with wrapping(self, None):
            original(self, *args, **kwargs)

    DistributedDataParallel.__init__ = construct  # type: ignore[method-assign]


def has_wrapped() -> bool:
    """Return whether this process has had a model in ``DistributedDataParallel``."""
    return _process.has_wrapped


@contextmanager
def wrapping(wrapper: DistributedDataParallel, strategy: Strategy | str | None) -> Iterator[None]:
    """Surround PyTorch's constructor, which gives all ranks the weights of rank 0."""
    if _process.is_wrapping:  # (our subclass calls the replaced constructor)
        yield
        return
    chosen, before = _choose_strategy(strategy), _process.training
    if before is not None and before.has_begun:
        end_training()  # (the next training also has the models of this one, if they still exist)
    _process.is_wrapping = True
    try:
        with _sending_only_differences():
            yield
        _adopt(wrapper, chosen, before)
    finally:
        _process.is_wrapping, _process.has_wrapped = False, True


@contextmanager
def _sending_only_differences() -> Iterator[None]:
    """Replace the broadcast in the constructor of DDP."""
    utils: Any = dist.utils
    original, utils._sync_params_and_buffers = utils._sync_params_and_buffers, broadcast_differences
    try:
        yield
    finally:
        utils._sync_params_and_buffers = original


def _choose_strategy(given: Strategy | str | None) -> Strategy | Auto:
    """Return the strategy of the script or of the command.

    Raises:
        UsageError: both name one, and they differ; or it needs parameter servers.
    """
    of_command = os.environ.get(STRATEGY)
    requested = given or of_command or "allreduce"
    refusals.check_strategy(requested)
    chosen = parse_strategy_or_auto(requested)
    if of_command and chosen != parse_strategy_or_auto(of_command):
        raise UsageError(f"the script has the strategy {chosen}, and the command has {of_command}: leave one out")
    return chosen.without_servers() if isinstance(chosen, Auto) else chosen


def _adopt(wrapper: DistributedDataParallel, strategy: Strategy | Auto, before: Training | None) -> None:
    """Let DDP average gradients only within the machine, and the strategy exchange between machines."""
    machines = find_machines(str(strategy), wrapper.device)
    if len(machines) == 1:
        if dist.get_rank() == 0 and str(strategy) != "allreduce" and not _process.has_wrapped:
            logger.info(
                "all ranks are on one machine, so PyTorch's DDP does everything, and the strategy is not used. To try "
                "it here: stretto torchrun --nproc-per-agent 1"
            )
        return
    earlier = {} if before is None else dict(before.wrappers)
    refusals.check_wrapper(wrapper, strategy, [before.strategy for _ in earlier if before is not None])
    if has_slices():
        refusals.check_slices(strategy, machines)
    if _process.training is None:
        if dist.get_rank() == 0:
            logger.info(f"{dist.get_world_size()} ranks on {len(machines)} machines, which synchronize by {strategy}")
        _install()
        _process.training, _process.pid = Training(Machine(machines, wrapper.device), strategy), os.getpid()
        atexit.unregister(_at_exit)
        atexit.register(_at_exit)  # (functions registered last run first: before the agent leaves)
    training, own = _process.training, [p for p in wrapper.module.parameters() if p.requires_grad]
    for model, parameters in (earlier | {wrapper: own}).items():
        training.add(model, parameters)
    refusals.check_accumulation(wrapper, strategy)
    wrapper._update_process_group(training.machine.group)
    state = ref(wrapper), training.machine.group
    dist._register_comm_hook(wrapper.reducer, state, _average_in_machine)  # type: ignore[attr-defined]


def _average_in_machine(state: tuple[ref[DistributedDataParallel], Any], bucket: GradBucket) -> Future[Tensor]:
    """The communication hook of DDP. It does what DDP does without a hook, and tells the training."""
    wrapper, group, gradients = state[0](), state[1], bucket.buffer()
    assert wrapper is not None
    if _process.training is None:
        raise UsageError("backward() was called after the training has ended: wrap the model in DDP again")
    _process.training.on_backward(wrapper, is_first=bucket.index() == 0, is_last=bucket.is_last())
    if group.size() == 1:
        devices: list[Any] | None = None if gradients.device.type == "cpu" else [gradients.device]
        done = Future[Tensor](devices=devices)
        done.set_result(gradients)
        return done
    summed: Future[Any] = group.allreduce([gradients.div_(group.size())]).get_future()
    return summed.then(lambda result: result.value()[0])


def end_training(error: BaseException | None = None) -> None:
    """End the training together with all other ranks; or at once, if an ``error`` ends the script."""
    training = _process.training
    if training is None or _process.pid != os.getpid():
        return
    if isinstance(error, StopIteration) or (isinstance(error, SystemExit) and not error.code):
        error = None
    try:
        if error is None:
            training.end()
    except BaseException as e:
        error = e
        raise
    finally:
        _process.training = None
        training.close(error)


def _at_exit() -> None:
    try:
        end_training(getattr(sys, "last_value", None))
    except StrettoError as e:
        logger.error(str(e))
        set_exit_code(e.exit_code)


@cache
def _install() -> None:
    """Change PyTorch's classes, once."""
    _call_before(DistributedDataParallel, "_pre_forward", _before_forward, in_any_thread=True)
    for name in ("register_comm_hook", "_register_builtin_comm_hook"):
        _call_before(DistributedDataParallel, name, _before_comm_hook)
    _allow_copies()
    _call_before(nn.Module, "train", _before_train)
    _call_before(nn.Module, "state_dict", lambda training, module, *_, **__: training.on_use("state_dict()", module))
    _call_before(torch, "save", lambda training, obj=None, *_, **__: training.on_use("torch.save()", obj))
    for name in _COLLECTIVES:
        if hasattr(dist.ProcessGroup, name):
            _measure(dist.ProcessGroup, name)
            _call_before(dist.ProcessGroup, name, partial(_before_collective, name))
    _measure(dist.Work, "wait")
    _save_replicas_of_rank_0()
    _call_before(dist.ProcessGroup, "shutdown", _before_shutdown)
    register_optimizer_step_pre_hook(torch.compiler.disable(_if_listening(_before_optimizer_step)))
    register_optimizer_step_post_hook(torch.compiler.disable(_if_listening(_after_optimizer_step)))


def _if_listening(callback: Callable[..., None], *, in_any_thread: bool = False) -> Callable[..., None]:
    """Return a function that calls ``callback(training, ...)`` if the script's loop has called it."""

    def call(*args: Any, **kwargs: Any) -> None:
        training = None if _process.is_wrapping else _process.training
        if training is not None and (in_any_thread or training.is_listening):
            callback(training, *args, **kwargs)

    return call


def _call_before(owner: Any, name: str, callback: Callable[..., None], *, in_any_thread: bool = False) -> None:
    original, notify = getattr(owner, name), _if_listening(callback, in_any_thread=in_any_thread)

    @wraps(original)
    def replacement(*args: Any, **kwargs: Any) -> Any:
        notify(*args, **kwargs)
        return original(*args, **kwargs)

    setattr(owner, name, torch.compiler.disable(replacement))


def _measure(owner: Any, name: str) -> None:
    """Count the time in this method as spent in the script's own collectives."""
    original = getattr(owner, name)

    @wraps(original)
    def replacement(*args: Any, **kwargs: Any) -> Any:
        training = _process.training
        with training.collectives.waiting() if training is not None and training.is_listening else nullcontext():
            return original(*args, **kwargs)

    setattr(owner, name, torch.compiler.disable(replacement))


def _save_replicas_of_rank_0() -> None:
    """``torch.distributed.checkpoint`` lets each rank write a part of what all have. Optimizers differ, though."""

    def before_planning(training: Training, planner: DefaultSavePlanner, /, *_: Any, **__: Any) -> None:
        planner.dedup_save_to_lowest_rank |= training.trains_locally

    _call_before(DefaultSavePlanner, "create_global_plan", before_planning, in_any_thread=True)


def _allow_copies() -> None:
    """Let scripts copy and pickle their wrapper, which DDP refuses unless it has the default process group."""
    original: Any = DistributedDataParallel._check_default_group

    def check(self: DistributedDataParallel) -> None:
        if _process.training is None or self not in _process.training.wrappers:
            original(self)

    DistributedDataParallel._check_default_group = check  # type: ignore[method-assign]


def _before_forward(training: Training, wrapper: DistributedDataParallel, /, *_: Any, **__: Any) -> None:
    if wrapper in training.wrappers and _process.pid == os.getpid():
        refusals.check_join(wrapper)
        training.on_forward(wrapper)


def _before_comm_hook(training: Training, wrapper: DistributedDataParallel, /, *_: Any, **__: Any) -> None:
    if wrapper in training.wrappers:
        raise UsageError(refusals.COMM_HOOK)


def _before_train(training: Training, module: nn.Module, /, mode: bool = True) -> None:
    if not mode:
        training.on_use("eval()", module)


def _before_collective(name: str, training: Training, group: Any, /, *args: Any, **kwargs: Any) -> None:
    ranks: Sequence[int] = ()
    if group.size() == dist.get_world_size():
        ranks = range(group.size())
    elif group not in training.machine.groups:
        with suppress(KeyError):  # (a group that torch.distributed has not created)
            ranks = dist.get_process_group_ranks(group)
    arguments = [[x for x in tree_leaves(one) if isinstance(x, Tensor)] for one in (*args, *kwargs.values())]
    training.on_collective(name, ranks, max(arguments, key=lambda xs: sum(x.numel() for x in xs), default=[]))


def _before_shutdown(training: Training, group: Any, /) -> None:
    """``destroy_process_group()`` ends the training, while its groups still work."""
    if group is dist.group.WORLD or group in training.machine.groups:
        end_training(sys.exception())


def _before_optimizer_step(training: Training, optimizer: Optimizer, /, *_: Any) -> None:
    training.before_optimizer_step(optimizer)


def _after_optimizer_step(training: Training, optimizer: Optimizer, /, *_: Any) -> None:
    training.after_optimizer_step(optimizer)
