"""Notices if a micro-batch changes anything but the gradients. A machine that skips or slices it would miss that."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from torch.optim import Optimizer

from ..calls.effects import SAMPLE_NUMEL, find_changes
from ..shared.counters import read_counters
from ..shared.parts import fingerprint
from ..shared.reasons import Cause, because
from ..shared.unrecorded import unrecorded
from ..step.controller import StepController
from .gradients.parameters import parameters_of
from .model.modules import Modules

_LONGEST_PAUSE: Final = 64


class SideEffects:
    """A snapshot of untrained parameters, buffers and the counters of the framework's object before a micro-batch.

    That takes time, so it looks at one micro-batch in the steps 2, 4, 8, 16 and 32, and then in every 64th. The first
    step may set a model up. The running statistics of batch norm do not count, since a training does not read them.
    """

    def __init__(self, modules: Modules, optimizers: Iterable[Optimizer], controller: StepController) -> None:
        self._modules = modules
        self._optimizers = optimizers
        self._controller = controller
        self._recipe = controller.training.recipe
        self._owner: object = None
        self._before: dict[tuple[str, object], object] = {}
        self._step = -1
        self._steps = 0
        self._counters: dict[str, int] = {}
        self._whole_increments: dict[str, int] = {}

    @unrecorded
    def before_micro_batch(self, owner: object) -> None:
        """``owner`` is the object whose ``training_step`` computes it, if there is one."""
        self._before = {}
        controller = self._controller
        self._owner = owner
        step = controller.counter.current_step
        self._counters = read_counters(owner) if step.bit_count() <= 2 or not step % _LONGEST_PAUSE else {}
        if controller.counter.completed_steps == self._step or controller.training.recipe.micro_batches == 1:
            return
        self._step = controller.counter.completed_steps
        self._steps = self._steps + 1 if controller.training.recipe is self._recipe else 1  # (of this training)
        self._recipe = controller.training.recipe
        is_due = self._steps.bit_count() == 1 or self._steps % _LONGEST_PAUSE == 0
        if is_due and self._steps > 1 and controller.training.deviation is None:
            self._before = dict(self._read())

    @unrecorded
    def after_micro_batch(self, *, may_go_on: bool = False) -> None:
        """Call it after a micro-batch, to find the state that it has changed.

        ``may_go_on``: whether more of the script's code for this micro-batch follows, and another call.
        """
        is_same_step = self._controller.work.plan is not None and self._controller.counter.completed_steps == self._step
        if self._before and is_same_step:
            changed = (key[0] for key in find_changes(self._before, dict(self._read())) if key in self._before)
            if name := next(changed, None):
                self._controller.training.note_deviation(because(Cause.CHANGES_WITH_MICRO_BATCHES, name))
        if self._counters:
            self._compare_increments()
        if not may_go_on:
            self._before = {}
            self._owner = None

    def _compare_increments(self) -> None:
        """A counter that a slice raises by another number than a whole batch does follows the samples."""
        now = read_counters(self._owner)
        increments = {name: now[name] - old for name, old in self._counters.items() if now.get(name, old) > old}
        self._counters = {}
        if self._controller.work.sliced is None:
            self._whole_increments |= increments
        elif name := next((one for one, x in increments.items() if self._whole_increments.get(one, x) != x), None):
            clause = f"{type(self._owner).__name__}.{name} counts only the samples of a slice"
            self._controller.training.note_deviation(because(Cause.INEXACT_SLICES, clause))

    def _read(self) -> Iterator[tuple[tuple[str, object], object]]:
        for name, number in read_counters(self._owner).items():
            yield (f"{type(self._owner).__name__}.{name}", None), number
        trained = {id(p) for p in parameters_of(self._optimizers) if p.requires_grad}
        for module in self._modules:
            frozen = {name: p for name, p in module.parameters.items() if id(p) not in trained}
            for name, x in (frozen if module.is_norm else frozen | module.buffers).items():
                # FSDP and offloading swap tensors. Only those are compared that have the same form both times.
                if found := fingerprint(x, SAMPLE_NUMEL) if name in frozen else fingerprint(x):
                    yield (f"{module.kind}.{name}", (id(module), type(x), x.shape, x.dtype)), found
