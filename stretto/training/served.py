"""All that the step knows of a strategy in which servers hold the weights and hand out the samples.

:mod:`stretto.parameter_server` implements it.
"""

from __future__ import annotations

from abc import ABC, abstractmethod

import msgspec

from stretto.data import Ledger
from stretto.training.synchronizer import Synchronizer


class TrainingStatus(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What agents are told at a barrier.

    Attributes:
        ledger: the committed samples.
        staleness: how many pushes to partition 0 had which staleness.
        has_open_pass: whether the pass has ended, and some of its leases still wait for an optimizer step.
    """

    ledger: Ledger | None
    staleness: dict[int, int]
    has_open_pass: bool = False


class ServedSynchronizer(Synchronizer, ABC):
    """A synchronizer whose agents meet only at barriers, and learn there which samples are trained.

    Attributes:
        steps_per_batch: of all agents, between the last two synchronizations. Below 1 if scripts accumulate gradients.
    """

    uses_servers = True
    saves_within_step = True
    steps_per_batch = 1.0

    @property
    @abstractmethod
    def finished(self) -> bool:
        """Whether all samples of all epochs are trained."""

    @property
    @abstractmethod
    def open_batches(self) -> int:
        """How many batches this agent has drawn for an optimizer step that is still to come."""
