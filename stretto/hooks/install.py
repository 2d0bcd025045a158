"""Installs the hooks of ``stretto join`` in a process that has just imported torch.

Most such processes never train: launchers, data workers, compilers. Only a process whose optimizer makes a step
connects to the machine process.
"""

from __future__ import annotations

import atexit
import os
from base64 import b64decode, b64encode
from dataclasses import replace
from itertools import count

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from . import frameworks
from .accumulation.loop import AccumulatingLoop
from .data.random_streams import seed_process
from .data.rank_data import RankData
from .encoding import decode, encode
from .files.database_watch import watch_only_databases
from .files.guard import guard_for
from .files.processes import CommandProcess, process_for
from .filling.whole_values import WholeValues
from .frameworks.foreign_optimizers import is_foreign
from .identity.check import FirstStepsCheck
from .identity.reads import reads_for
from .intercept import bystanders, points
from .intercept.dispatch import set_unused
from .intercept.store_port import replace_store_ports
from .intercept.transparency import hide_hooks
from .loss.check import LossCheck
from .loss.plain_loop import PlainLoop
from .messages.leader import ROWS, Briefing
from .past.last_checkpoint import LastCheckpoint
from .past.loop import LoopPast
from .restarted_files import guard_files
from .resuming.repeated_rows import keep_checking_rows
from .resuming.resumption import Resumption
from .resuming.saved_files import SavedFiles
from .resuming.variable_watch import VariableWatch
from .resuming.variables import Variables
from .script.model.modules import Modules
from .script.optimizers.plateaus import PlateauMetrics
from .script.optimizers.schedules import Schedules
from .script.rank import Rank
from .settings import VARIABLE, Settings
from .shared.features import Feature
from .shared.generator_states import USED_DEVICES
from .shared.launcher_pipe import warn_for_all
from .shared.seeds import derive_seed
from .shared.torch_internals import has_process_group
from .takeover.whole_batch import WholeBatch
from .turns.loop import TurnLoop

_ESTIMATES = "Some training metrics are estimates from one machine's samples, because {}. Decide only by evaluations."


def install() -> None:
    """Follow the optimizers, the modules and the data loaders of this process."""
    settings: Settings = decode(os.environ[VARIABLE])
    process = None if settings.resume is None else process_for(settings.resume)
    reads = None if settings.first_steps is None else reads_for(settings.first_steps)
    if process is not None and reads is not None:
        process.describe_used = reads.describe_used
    if process is not None and process.number:
        settings = _for_later_process(settings, process)
    if process is not None and process.is_finished:
        _train_again(settings, process)
        return
    data = RankData(settings, _say)
    data.install(parent_has_optimizer=settings.parent_has_optimizer)
    if settings.store_port:
        replace_store_ports(settings.store_port)
    modules = Modules(lambda: data.controller.counter.global_step)
    schedules = Schedules(settings.options, data, _say)
    rank = Rank(settings, data, modules, schedules)
    USED_DEVICES.list_optimizers = lambda: rank.optimizers
    data.on_epoch_end = rank.on_epoch_end
    os.register_at_fork(after_in_child=rank.after_fork)
    signals = rank.leader.signals
    os.register_at_fork(before=signals.begin_fork, after_in_parent=signals.end_fork, after_in_child=signals.end_fork)
    atexit.register(data.shortcuts.on_exit)
    has_hooks = False

    def on_optimizer(optimizer: Optimizer) -> None:
        nonlocal has_hooks
        rank.add_optimizer(optimizer)
        if not has_hooks:  # (not earlier: torch.compiler takes seconds to import, which an optimizer does anyway)
            has_hooks = True
            modules.survey_buffers()
            os.environ[VARIABLE] = encode(replace(decode(os.environ[VARIABLE]), parent_has_optimizer=True)).decode()
            register_optimizer_step_pre_hook(torch.compiler.disable(rank.before_step))
            register_optimizer_step_post_hook(torch.compiler.disable(rank.after_step))

    for event in (points.NEW_OPTIMIZER, points.LOADED_OPTIMIZER):
        event.set(Feature.RANK, on_optimizer)
    _follow_objects(data, modules, schedules)
    hide_hooks()
    bystanders.install()
    rank.install()
    variables = Variables(modules)
    resumption = None if process is None else Resumption(rank, data, modules, process, variables)
    _install_features(rank, data, modules, settings, variables, resumption)
    if settings.first_steps is not None:
        _check_first_steps(rank, data, settings, process, resumption)
    points.PLATEAU_STEP.set(Feature.SCHEDULES, PlateauMetrics(data.controller, rank.leader).step)
    if settings.undo_log is not None:
        guard_files(guard_for(settings.undo_log), data, lambda: rank.past)
    frameworks.install(rank, data, settings, _say)
    for point in (points.CLIP_VALUE, points.SCALER_UPDATE, points.EVAL, points.STATE_DICT, points.SAVE, points.LOAD):
        point.patch()  # A script may keep a reference before these have a handler.


def _check_first_steps(
    rank: Rank, data: RankData, settings: Settings, process: CommandProcess | None, resumption: Resumption | None
) -> None:
    number = 0 if process is None else process.number
    check = FirstStepsCheck(rank, data, settings, number, lambda: resumption is not None and resumption.is_exact)
    check.install()
    if process is not None:
        process.watch.on_other_run = check.on_other_run
        if resumption is not None and resumption.has_save:
            process.on_repeated_write = process.databases.on_repeated_rows = check.on_repeated_write


def _for_later_process(settings: Settings, process: CommandProcess) -> Settings:
    """Without a seed of their own, the trainings of a command draw different numbers."""
    options = replace(settings.options, seed=derive_seed(settings.options.seed, process.number))
    briefing = Briefing(is_alone=True, is_undivided=True) if process.is_later else settings.briefing
    return replace(settings, options=options, briefing=briefing, division="" if process.is_later else settings.division)


def _train_again(settings: Settings, process: CommandProcess) -> None:
    """Let this process run by itself. If it trains, the run has left that training behind."""

    def on_step(*_: object) -> None:
        process.watch.step = next(steps)
        if process.watch.step == (1 if process.is_known else 2):  # (a single step makes no round)
            process.note_training()
            _say(f"training {process.number + 1} of this command runs again, because {process.obstacle}")

    seed_process(settings.options.seed)
    steps = count(1)
    SavedFiles(process, is_inventing=bool, fail=process.train_again).install()
    register_optimizer_step_post_hook(on_step)


def _follow_objects(data: RankData, modules: Modules, schedules: Schedules) -> None:
    def on_copy(module: nn.Module) -> None:
        modules.add(module)
        modules.uses.add(module)

    points.NEW_MODULE.set(Feature.MODULES, modules.add)
    points.NEW_MODULE.set(Feature.DATA, data.on_module)
    points.COPIED_MODULE.set(Feature.MODULES, on_copy)
    points.COPIED_MODULE.set(Feature.DATA, data.on_module)
    points.NEW_OPTIMIZER.set(Feature.DATA, lambda _: data.on_optimizer())
    points.NEW_OPTIMIZER.set(Feature.MODULES, lambda _: modules.uses.watch_calls())
    points.NEW_SCHEDULER.set(Feature.SCHEDULES, schedules.add)


def _install_features(
    rank: Rank,
    data: RankData,
    modules: Modules,
    settings: Settings,
    variables: Variables,
    resumption: Resumption | None,
) -> None:
    """Only turns import other features. All else that one needs of another is passed here."""
    training = data.controller.training

    def is_plain() -> bool:
        return not (training.recipe.framework or training.is_run_by_trainer or any(map(is_foreign, rank.optimizers)))

    def gather(place: str, own: str) -> list[str]:
        return [texts[0] for texts in rank.leader.gather(place, own, is_in_step=True).values()]

    def gather_rows(own: bytes) -> list[bytes]:
        return [*map(b64decode, gather(ROWS, b64encode(own).decode()))]

    def exchange(own: bytes) -> list[bytes]:
        return rank.gradients.exchange_early(own) or gather_rows(own)

    def gather_sums(own: bytes) -> list[bytes]:
        training.note_late_sums()
        return gather_rows(own)

    training.on_estimates = lambda clause: _say(_ESTIMATES.format(clause))
    values = WholeValues(exchange, gather_sums, training.note_estimates)
    values.on_collecting = data.slices.keep_last_whole
    rank.backward.pack_slice = values.pack
    rank.backward.on_slices = values.after_pass
    is_forced = settings.options.divide == "steps"
    loop = PlainLoop(data, is_plain, gather, values, allows_short=is_forced or settings.has_given_shares)
    check = LossCheck(data, _say, loop, rank.clock.stopped, is_forced=is_forced)
    check.install(rank.backward.unscale)
    accumulation = AccumulatingLoop(rank, data, settings, _say)
    accumulation.install()
    WholeBatch(
        rank,
        data,
        loop.filling,
        lambda: loop.test.forward,
        is_testing=lambda: check.is_watching,
        has_sums=lambda: check.has_sums,
    ).install()
    TurnLoop(rank, data, _say, is_forced=settings.options.divide == "turns").install()
    if not settings.is_dry_run:
        watch = VariableWatch(rank, data.controller, variables)
        watch.install()
        LoopPast(
            rank, data, modules, check.paused, lambda: not accumulation.advances_generator, watch, resumption, values
        ).install()
        LastCheckpoint(settings, data.controller).install()
    if resumption is not None:
        resumption.install()
    elif settings.journal is not None:
        keep_checking_rows(watch_only_databases(settings.journal), data.controller, rank.verdict)

    def choose_features() -> None:
        set_unused(() if check.is_watching else data.controller.training.unused_features)  # (a test must end first)

    points.STEP_END.set(Feature.DIVISION, choose_features)


def _say(text: str) -> None:
    """Show a message once on each machine."""
    if (dist.get_rank() == 0) if has_process_group() else os.environ.get("RANK", "0") == "0":
        warn_for_all(text)
