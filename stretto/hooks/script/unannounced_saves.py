"""Gives all machines one model when a plain loop with shared steps evaluates, saves or exits inside an epoch.

No framework announces that, and a script may do it alone, as by its clock. So the scripts first ask each other.
"""

from __future__ import annotations

import atexit
import os
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor

from ..data.random_streams import is_main_thread
from ..intercept import points
from ..intercept.patch import Function, assigned
from ..shared.features import Feature
from ..shared.torch_internals import local_tensor
from ..shared.unrecorded import unrecorded
from ..step.controller import StepController
from .link.leader import Leader
from .model.tensors import TrainedTensors

_ROUTINE_STEPS: Final = 8
"""A script that reads its model more often does so for its training, as for a moving average."""
_SAMPLED_WEIGHTS: Final = 16


class UnannouncedSaves:
    """The handlers that let a script with one rank make a full sync point, by ``sync``, before it uses its model.

    ``on_place`` is called wherever that could happen, also if the script trains alone.
    """

    def __init__(
        self,
        controller: StepController,
        leader: Leader,
        tensors: TrainedTensors,
        sync: Callable[[], None],
        on_place: Callable[[], None],
    ) -> None:
        self._on_place = on_place
        self._controller = controller
        self._leader = leader
        self._tensors = tensors
        self._sync = sync
        self.is_syncing = False
        self._pid = os.getpid()
        self._read_at = -_ROUTINE_STEPS
        self._after_step: tuple[int, Tensor] | None = None
        """None once this step has had its question."""
        atexit.register(self._before_exit)
        points.EVAL.set(Feature.ONE_MODEL, partial(_call_first, self.before_read))
        points.STATE_DICT.set(Feature.ONE_MODEL, partial(_call_first, self.before_read))
        points.SAVE.set(Feature.ONE_MODEL, partial(_call_first, self.before_save))

    def after_step(self) -> None:
        training = self._controller.training
        is_plain = not (training.recipe.framework or training.is_run_by_trainer)
        is_shared = training.division.is_in_lockstep and self._controller.syncs.has_synced and not training.is_alone
        may_ask = is_plain and is_shared and self._controller.orders.may_save
        self._after_step = self._sample_weights() if may_ask else None

    def before_backward(self) -> None:
        """The next step has begun, so the machines are no longer at the same place."""
        self._after_step = None

    def before_read(self) -> None:
        """Call it before ``eval()`` or ``state_dict()`` of a module."""
        step = self._controller.counter.global_step
        is_routine = step - self._read_at < _ROUTINE_STEPS
        self._read_at = step
        if not is_routine:
            self.before_save()

    @unrecorded
    def before_save(self) -> None:
        controller = self._controller
        if os.getpid() != self._pid or not is_main_thread():
            return
        self._on_place()
        if self._after_step is None:
            return
        count, sample = self._after_step
        self._after_step = None
        if not (controller.syncs.is_due_before_save and controller.counter.is_step_complete):
            return
        if self._has_weights(count, sample) and self._are_all_machines_here():
            with assigned(self, "is_syncing", True):
                self._sync()

    def _are_all_machines_here(self) -> bool:
        here = self._leader.gather(f"save after step {self._controller.counter.global_step}", "here")
        return here.keys() >= self._controller.orders.working_machines

    def _before_exit(self) -> None:
        """After local steps, an exchange would hide that the script has used other weights for its results."""
        if self._controller.all_reduce.is_enabled and not hasattr(sys, "last_value"):
            self.before_save()

    def _has_weights(self, count: int, sample: Tensor) -> bool:
        """Return False if the script has since dropped, converted or swapped them, as for their moving average."""
        if (now := self._sample_weights()) is None:
            return False
        return (now[0], now[1].dtype, now[1].device) == (count, sample.dtype, sample.device) and now[1].equal(sample)

    def _sample_weights(self) -> tuple[int, Tensor] | None:
        """Return the number of trained tensors, and some elements of the last one."""
        if not (living := list(self._tensors.living.values())):
            return None
        return len(living), local_tensor(living[-1]).detach().flatten()[:_SAMPLED_WEIGHTS].clone()


def _call_first(callback: Callable[[], None], proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
    if not torch.compiler.is_compiling():
        callback()
    return proceed(*args, **kwargs)
