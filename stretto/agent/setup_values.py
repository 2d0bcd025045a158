"""Repeats for a restarted script what the first agent has broadcast before the training, such as a run's name."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import torch

from stretto.checkpoint import packing
from stretto.communicator import Communicator
from stretto.training.position import Position

_MAX_BYTES: Final = 1 << 18
"""The record ends with the last value that fits."""


class SetupValues:
    """The broadcast values in the order of the calls. The communicator keeps them for other agents."""

    def __init__(self, position: Position, communicator: Communicator | None) -> None:
        self._position, self._communicator = position, communicator
        self._values: list[Any] | None = None if position.is_waiting else []
        self._is_recording, self._calls = not position.is_waiting, 0

    def agree[T](self, own: T, broadcast: Callable[[], T]) -> T:
        """Return ``broadcast()``. An agent that waits to join gets the result that the same call had at the start."""
        if self._communicator is None:
            return broadcast()
        if self._values is None:
            record = self._communicator.fetch_setup_record()
            self._values = packing.unpack(torch.frombuffer(bytearray(record), dtype=torch.uint8)) if record else []
        index, self._calls = self._calls, self._calls + 1
        if self._position.is_waiting and index < len(self._values):
            recorded: T = self._values[index]
            return recorded if own is None or type(recorded) is type(own) else own
        value = broadcast()
        self._is_recording &= not self._position.optimizer_steps
        if self._is_recording:
            record = packing.pack_new([*self._values, value]).numpy().tobytes()
            self._is_recording = len(record) <= _MAX_BYTES
            if self._is_recording:
                self._values.append(value)
                self._communicator.keep_setup_record(record)
        return value
