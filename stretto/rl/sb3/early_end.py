"""Ends ``model.learn()`` on all agents after the same update, when a callback of one of them asks for it.

Callbacks such as ``StopTrainingOnRewardThreshold`` see the episodes of their own agent. If only this agent ended its
training, the others would train on without it, and its next call would meet one of theirs.
"""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor, nn

from stretto.agent.agent import Agent

_ROUNDING: Final = 1e-4
"""Less than one wish among the agents of any run."""


class EarlyEnd(nn.Module):
    """The wishes of all agents to end the training.

    They travel with the next average over all agents, as a model buffer, so that all learn of them after the same step.

    Attributes:
        has_asked: whether this agent had a wish in the present training.
    """

    wishes: Tensor

    def __init__(self, agent: Agent) -> None:
        super().__init__()
        self._agent, self.has_asked = agent, False
        self.register_buffer("wishes", torch.zeros(()))

    def ask(self) -> None:
        """A callback of this agent has ended the training."""
        self.wishes += 1
        self.has_asked = True
        self._agent.loop.request_full_synchronization()  # (gossip has no exchange with all agents before the end)

    @property
    def is_asking(self) -> bool:
        """Whether this agent has a wish that the others do not know of."""
        return float(self.wishes) > self._common + _ROUNDING

    def is_agreed(self, before: float) -> bool:
        """Whether all agents know of a wish. ``before``: what :meth:`forget` has returned last; 0 at first."""
        return self._common > before + _ROUNDING

    def forget(self) -> float:
        """The training has ended on all agents. Wishes that they do not know of are dropped."""
        self.wishes.fill_(self._common)
        self.has_asked = False
        return self._common

    @property
    def _common(self) -> float:
        """The wishes that were exchanged, divided by the number of agents."""
        common = self._agent.loop.common_value(self.wishes)
        return 0.0 if common is None else float(common)
