"""Undoes what a script does after epochs that were already trained.

A script that is resumed runs through these epochs without batches. But it may still step a scheduler after each of
them, which would then be ahead.
"""

from __future__ import annotations

from copy import deepcopy
from typing import Any

from torch.optim import Optimizer

from stretto.checkpoint.state_dict import Stateful, load_local_state_dict, local_state_dict
from stretto.core import random_state
from stretto.training.position import Position
from stretto.training.state import TrainingState


class SkippedEpochs:
    """Saves the state at the first empty epoch, and restores it before the next batch."""

    def __init__(self, position: Position, state: TrainingState) -> None:
        self._position, self._state = position, state
        self._saved_states: list[Any] | None = None
        self._saved_random_state: dict[str, Any] = {}

    @property
    def in_progress(self) -> bool:
        """Whether the last epoch has yielded no batches."""
        return self._saved_states is not None

    def begin(self, whole: bool = True) -> None:
        """An epoch yields no batches. Save the state, to restore it before the next batch.

        Args:
            whole: whether the script had already finished what it does after that epoch. If not, its effect is kept.
        """
        if not whole:
            self.end()
        elif self._saved_states is None:
            self._saved_random_state = random_state.capture()
            self._saved_states = [_get_changeable_state(part) for part in self._state.stateful]
            self._position.on_trained_part_reached()

    def end(self) -> None:
        """The next batch is about to be drawn: restore the saved state."""
        saved_states, self._saved_states = self._saved_states, None
        if saved_states is None:
            return
        self._position.on_caught_up()
        for part, saved in zip(self._state.stateful, saved_states, strict=False):
            if isinstance(part, Optimizer):
                for group, values in zip(part.param_groups, saved, strict=False):
                    group.update(values)
            else:
                load_local_state_dict(part, saved)
        random_state.restore(self._saved_random_state)


def _get_changeable_state(part: Stateful) -> Any:
    """Return what a script can change without an optimizer step."""
    if isinstance(part, Optimizer):
        return [deepcopy({key: x for key, x in group.items() if key != "params"}) for group in part.param_groups]
    return deepcopy(local_state_dict(part))
