"""The replay buffer of one agent, for checkpoints."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from stable_baselines3 import HerReplayBuffer
from stable_baselines3.common.buffers import ReplayBuffer

from stretto.errors import Disagreement, UsageError


class Experience:
    """The state of a replay buffer. Each agent has its own.

    Args:
        get_buffer: returns the buffer, which ``model.load_replay_buffer()`` replaces.

    Raises:
        UsageError: the buffer cannot be saved.
    """

    def __init__(self, get_buffer: Callable[[], ReplayBuffer]) -> None:
        self._get_buffer = get_buffer
        if getattr(self._buffer, "copy_info_dict", False):
            raise UsageError(
                "save_replay_buffer=True: checkpoints cannot hold the dictionaries of copy_info_dict=True: save the "
                "buffer with model.save_replay_buffer()"
            )

    @property
    def _buffer(self) -> ReplayBuffer:
        return self._get_buffer()

    def state_dict(self) -> dict[str, Any]:
        """Return the transitions that are stored, as tensors."""
        filled = self._buffer.size()
        arrays = {name: torch.from_numpy(x[:filled].copy()) for name, x in self._arrays.items()}
        return {"position": self._buffer.pos, "full": self._buffer.full, "arrays": arrays}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load what :meth:`state_dict` returned.

        Raises:
            Disagreement: the buffer is of another size or kind.
        """
        own = self._arrays
        if different := own.keys() ^ state["arrays"].keys():
            raise Disagreement(
                f"only one of the replay buffers of the run and of this agent has {min(different)}: use the same kind "
                "of buffer as before"
            )
        for name, x in state["arrays"].items():
            fits = len(x) == len(own[name]) or (len(x) < len(own[name]) and not state["full"])
            if not fits or x.shape[1:] != own[name].shape[1:]:
                raise Disagreement(
                    f"the replay buffer of the run has {name} of shape {list(x.shape)}, and that of this agent "
                    f"{list(own[name].shape)}: give each agent as many environments, and a buffer as large, as before"
                )
            own[name][: len(x)] = x.numpy()
        self._buffer.pos, self._buffer.full = state["position"], state["full"]
        if isinstance(self._buffer, HerReplayBuffer):  # (episodes that were interrupted are not continued)
            self._buffer._current_ep_start[:] = self._buffer.pos

    @property
    def _arrays(self) -> dict[str, np.ndarray[Any, Any]]:
        """The arrays with one row for each step. Observations that are dictionaries have one for each key."""
        size, found = self._buffer.buffer_size, dict[str, Any]()
        for name, value in vars(self._buffer).items():
            found |= {f"{name}[{key}]": x for key, x in value.items()} if isinstance(value, dict) else {name: value}
        return {
            name: x
            for name, x in found.items()
            if isinstance(x, np.ndarray) and x.dtype != object and x.ndim and len(x) == size
        }
