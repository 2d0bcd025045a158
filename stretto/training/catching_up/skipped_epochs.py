"""Lets what a script does after an epoch, such as a step of its scheduler, take effect once.

A script that is resumed runs through the trained epochs without batches, and repeats what follows each of them. That is
undone, except after the last one. A finished script has done that already, so its checkpoint also holds the state from
the end of its last loop, to which the resumed script returns first.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.swa_utils import AveragedModel

from stretto.checkpoint.state_dict import Stateful, load_local_state_dict, local_state_dict
from stretto.core import random_state
from stretto.training.position import Position
from stretto.training.state import TrainingState


class SkippedEpochs:
    """Saves the state at the first empty epoch, and restores it before the next batch."""

    def __init__(self, position: Position, state: TrainingState) -> None:
        self._position, self._state = position, state
        self._before_skipping: list[Any] | None = None
        self._skipped_models: list[nn.Module] = []
        """The models whose tensors it has. The script may unfreeze one meanwhile."""
        self._saved_random_state: dict[str, Any] = {}

    @property
    def in_progress(self) -> bool:
        """Whether the last epoch has yielded no batches."""
        return self._before_skipping is not None

    def begin(self, whole: bool = True) -> None:
        """An epoch yields no batches. Save the state, to restore it before the next batch.

        Args:
            whole: whether the run has trained a later epoch. If not, what the script does after this one is kept.
        """
        if not whole:
            self.end()
            if self._state.at_end_of_loop is not None:
                _restore(*self._schedulers_and_averages(), self._state.at_end_of_loop)
        elif self._before_skipping is None:
            self._saved_random_state = random_state.capture()
            self._skipped_models = self._untrained_models()
            self._before_skipping = _copy(self._state.stateful, self._skipped_models)
            self._position.on_trained_part_reached()

    def end(self) -> None:
        """The next batch is about to be drawn: restore the saved state."""
        saved, self._before_skipping = self._before_skipping, None
        if saved is not None:
            self._position.on_caught_up()
            _restore(self._state.stateful, self._skipped_models, saved)
            random_state.restore(self._saved_random_state)

    def before_batch(self) -> None:
        """The script asks for a batch, so it has passed all trained epochs."""
        if self._position.has_taken_back:  # (the script repeats the end of its last loop, and what follows that loop)
            self.begin(whole=False)
        self.end()
        self._state.at_end_of_loop = None

    def on_loop_ended(self) -> None:
        """A loop over a loader has ended, in a run with checkpoints. The script may end before another batch."""
        if not self._state.is_split:  # (only its first process learns of that)
            self._state.at_end_of_loop = _copy(*self._schedulers_and_averages())

    def forget_loop(self) -> None:
        """The script goes on to another epoch of ``agent.epochs()``."""
        self._state.at_end_of_loop = None

    def _schedulers_and_averages(self) -> tuple[list[Stateful], list[nn.Module]]:
        parts: list[Stateful] = [part for part in self._state.stateful if isinstance(part, Optimizer | LRScheduler)]
        return parts, [model for model in self._untrained_models() if isinstance(model, AveragedModel)]

    def _untrained_models(self) -> list[nn.Module]:
        """Return the models of which no parameter is exchanged."""
        exchanged = {key for models in self._state.exchanged_models for key in models.exchanged}
        models = [] if self._state.is_split else [*self._state.models, *self._state.followers]
        return [model for model in models if not any(id(p) in exchanged for p in model.parameters())]


def _copy(parts: Sequence[Stateful], models: Sequence[nn.Module]) -> list[Any]:
    """Return what a script can change in these objects without an optimizer step. Tensors of models go to the CPU."""
    return [[*map(_get_changeable_state, parts)], [x.detach().to("cpu", copy=True) for x in _tensors(models)]]


@torch.no_grad()
def _restore(parts: Sequence[Stateful], models: Sequence[nn.Module], copied: Sequence[Any]) -> None:
    states, tensors = copied
    for part, saved in zip(parts, deepcopy(states), strict=False):
        if isinstance(part, Optimizer):
            for group, values in zip(part.param_groups, saved, strict=False):
                group.update(values)
        else:
            load_local_state_dict(part, saved)
    for x, saved in zip(_tensors(models), tensors, strict=False):
        x.copy_(saved)


def _tensors(models: Sequence[nn.Module]) -> list[Tensor]:
    tensors = [x for model in models for x in (*model.parameters(), *model.buffers())]
    return [x for x in tensors if type(x.data) is Tensor and not x.is_meta]


def _get_changeable_state(part: Stateful) -> Any:
    if isinstance(part, Optimizer):
        return [deepcopy({key: x for key, x in group.items() if key != "params"}) for group in part.param_groups]
    return deepcopy(local_state_dict(part))
