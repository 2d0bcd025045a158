"""The gradients of a step, in the memory that a machine process shares with the ranks of its script."""

from __future__ import annotations

from typing import Final

import torch

from stretto.agent.agent import Agent
from stretto.hooks.gradient_messages import Gradients
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.protocol.ports import Script

_CALL: Final = "the gradients of stretto join"


class GradientBuffer:
    """Implements :class:`stretto.joined.protocol.ports.GradientBuffer`."""

    def __init__(self, agent: Agent, memory: SharedMemory) -> None:
        self._agent = agent
        self._memory = memory

    def all_reduce(self, script: Script | None, layout: Gradients, factor: float) -> list[int]:
        """Compute the mean over all machines times this factor, and return where it is for each rank.

        A machine without a script adds zeros. The result is right only if no machine is lost meanwhile.
        """
        like = torch.empty(layout.numel, dtype=torch.float64 if layout.is_double else torch.float32, device="meta")
        vectors = dict(self._memory.scratch([like] * layout.ranks))
        for x in vectors.values() if script is None or layout.ranks > 1 else ():  # (shards differ in length)
            x.zero_()
        if script is not None:
            script.copy_gradients(list(vectors), writes=True)
        self._agent.loop.peers_for(_CALL).average_tensors(list(vectors.values()))
        for x in vectors.values():
            x.mul_(factor)
        return list(vectors)
