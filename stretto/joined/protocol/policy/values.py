"""What the policy is given, and what it returns. All times are in seconds."""

from __future__ import annotations

import math
from typing import Final, Literal

from msgspec import Struct

from stretto.hooks.shared.tiles import EXACT

type Way = Literal["alone", "steps", "turns"]
"""One machine trains; all share each step, as micro-batches or as slices; or they take turns."""
LEAST_BITS: Final = 4
ALL_BITS: Final = (EXACT, 8, LEAST_BITS)
LOCAL_STEPS: Final = 0
"""Stands for them among numbers of bits."""


class Candidate(Struct, frozen=True):
    """A way to divide the work, and the bits of its gradients."""

    way: Way = "alone"
    bits: int = EXACT

    @property
    def has_local_steps(self) -> bool:
        return self.bits == LOCAL_STEPS

    @property
    def needs_permission(self) -> bool:
        """Whether it changes the script's batches, steps or optimizer."""
        return self.way == "turns" or self.has_local_steps


class Permissions(Struct, frozen=True, kw_only=True):
    """What the options of a run allow: a ``way`` and ``bits`` that they name, and another model than the script's."""

    way: Way | None = None
    bits: int | None = None
    may_change_model: bool = False

    @property
    def wants_fastest(self) -> bool:
        return self.may_change_model and self.way is None


class UpdateWork(Struct, frozen=True, kw_only=True):
    """What the busiest machine does for one update.

    Attributes:
        hidden: the time of a backward pass in which gradients can travel.
        per_step: the updates for each step of the script.
        efficiency: how much of a step's progress it keeps, by the gradient noise.
        excess: how much longer than predicted a step has taken, if the run has been divided in this way.
    """

    computing: float
    all_reduces: int = 1
    hidden: float = 0.0
    per_step: float = 1.0
    efficiency: float = 1.0
    excess: float = 0.0


class Measurements(Struct, frozen=True, kw_only=True):
    """A script on its machines and their link. A run measures these, and a forecast assumes the link.

    Attributes:
        alone: a step on the fastest machine.
        work: for the other ways that the script supports.
        sizes: the bytes of the gradients, for each number of bits that their optimizer tolerates.
        rate: how many of these bytes all machines sum in a second.
        last_step: 0 if it is not known.
        slices_batch_norm, is_slice_timed: whether shared steps would, and whether their ``computing`` is no guess.
        has_spares: whether the other machines have stopped their scripts.
        is_noisy: whether the gradients are known to be noisy enough for turns.
        suits_epochs: whether divided epochs are better advice than local steps.
    """

    alone: float
    work: dict[Way, UpdateWork]
    sizes: dict[int, int]
    rate: float = math.inf
    latency: float = 0.0
    step: int = 0
    steps_left: int
    last_step: int = 0
    slices_batch_norm: bool = False
    is_slice_timed: bool = True
    has_spares: bool = False
    has_taken_turns: bool = False
    is_noisy: bool = False
    suits_epochs: bool = False


class DivisionDecision(Struct, frozen=True, kw_only=True):
    """The choice after a ``step``, with the figures that explain it.

    Attributes:
        seconds: predicted for a step; 0 before the first choice.
        otherwise: the same for the best other way that keeps the model; 0 if there is none.
        gain_of_fastest: the most that this option could speed up a long run; 0 if the run has it, or would not use it.
        needs_noise: whether turns would pay, now or earlier, if the gradients were noisy enough.
        lost: what a better candidate would have saved, while the run waits whether that lasts.
    """

    candidate: Candidate = Candidate()
    step: int = 0
    seconds: float = 0.0
    otherwise: float = 0.0
    gain_of_fastest: float = 0.0
    needs_noise: bool = False
    lost: float = 0.0
