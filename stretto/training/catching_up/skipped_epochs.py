"""Lets what a script does after an epoch, such as a step of its scheduler, take effect once.

A script that is resumed runs through the trained epochs without batches, and repeats what follows each of them. That is
undone, except after the last one: a checkpoint holds the state from before it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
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
        self._before_skipping: _Snapshot | None = None
        self._saved_random_state: dict[str, Any] = {}
        self._at_end_of_loop: tuple[list[Stateful], list[nn.Module], _Snapshot] | None = None
        """Schedulers and averages as they were when a loop ended, until the next batch or epoch begins."""

    @property
    def in_progress(self) -> bool:
        """Whether the last epoch has yielded no batches."""
        return self._before_skipping is not None

    def begin(self, whole: bool = True) -> None:
        """An epoch yields no batches. Save the state, to restore it before the next batch.

        Args:
            whole: whether the script had already finished what it does after that epoch. If not, its effect is kept.
        """
        if not whole:
            self.end()
        elif self._before_skipping is None:
            self._saved_random_state = random_state.capture()
            self._before_skipping = _Snapshot(self._state.stateful, self._untrained_models())
            self._position.on_trained_part_reached()

    def end(self) -> None:
        """The next batch is about to be drawn: restore the saved state."""
        saved, self._before_skipping, self._at_end_of_loop = self._before_skipping, None, None
        if saved is not None:
            self._position.on_caught_up()
            saved.restore()
            random_state.restore(self._saved_random_state)

    def on_loop_ended(self) -> None:
        """A loop over a loader has ended, in a run with checkpoints. The script may end before another batch."""
        if not self._state.is_split:  # (only its first process learns of that)
            parts: list[Stateful] = [x for x in self._state.stateful if isinstance(x, Optimizer | LRScheduler)]
            averages: list[nn.Module] = [x for x in self._untrained_models() if isinstance(x, AveragedModel)]
            self._at_end_of_loop = parts, averages, _Snapshot(parts, averages)

    @contextmanager
    def as_at_end_of_loop(self) -> Iterator[None]:
        """Undo what has followed the last loop, for the last checkpoint. A resumed script will do it again."""
        if self._at_end_of_loop is None:
            yield
            return
        (parts, averages, earlier), self._at_end_of_loop = self._at_end_of_loop, None
        present = _Snapshot(parts, averages)
        earlier.restore()
        try:
            yield
        finally:
            present.restore()

    def _untrained_models(self) -> list[nn.Module]:
        """Return the models of which no parameter is exchanged."""
        exchanged = {key for models in self._state.exchanged_models for key in models.exchanged}
        models = [] if self._state.is_split else [*self._state.models, *self._state.followers]
        return [model for model in models if not any(id(p) in exchanged for p in model.parameters())]


class _Snapshot:
    """A copy of what a script can change in these objects without an optimizer step. That of models is on the CPU."""

    def __init__(self, parts: Sequence[Stateful], models: Sequence[nn.Module]) -> None:
        self._states = [(part, _get_changeable_state(part)) for part in parts]
        tensors = [x for model in models for x in (*model.parameters(), *model.buffers())]
        self._tensors = [(x, x.detach().to("cpu", copy=True)) for x in tensors if _is_plain(x)]

    @torch.no_grad()
    def restore(self) -> None:
        for part, saved in self._states:
            if isinstance(part, Optimizer):
                for group, values in zip(part.param_groups, saved, strict=False):
                    group.update(values)
            else:
                load_local_state_dict(part, saved)
        for x, copy in self._tensors:
            x.copy_(copy)


def _is_plain(x: Tensor) -> bool:
    return type(x.data) is Tensor and not x.is_meta


def _get_changeable_state(part: Stateful) -> Any:
    if isinstance(part, Optimizer):
        return [deepcopy({key: x for key, x in group.items() if key != "params"}) for group in part.param_groups]
    return deepcopy(local_state_dict(part))
