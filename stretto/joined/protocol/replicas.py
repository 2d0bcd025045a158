"""The states of a replica, which is one machine's script, and the table of their transitions.

With shared steps, a script that crashes and starts again usually takes this path::

    ACTIVE ─RESTARTED─► JOINING ─MISSED_STEP─► FAST_FORWARDING ─ADMITTED─► ACTIVE ─EXITED─► DONE

With divided epochs, no replica needs to be at the step of the others. Each round admits all who report, and one that
lags is ``ACTIVE``, with its lag in :attr:`ReplicaProgress.missed`.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

FIRST_STEPS: Final = 2
"""Every script makes this many steps before its first round. They show what it trains."""


class ReplicaState(Enum):
    JOINING = auto()
    """Its script starts, or has failed and will start again. Only the first round of a run waits for it."""
    ACTIVE = auto()
    """It has the run's weights and work, so the others wait for it, even while it fast-forwards its last steps."""
    STALLED = auto()
    """It has shown no heartbeat for too long, so the others no longer wait for it."""
    FAST_FORWARDING = auto()
    """The run has made steps without it. It must go through those without training, and gets no work until then."""
    STALLED_BEHIND = auto()
    """It is stalled, and must fast-forward if it wakes up."""
    SPARE = auto()
    """It has caught up, but a step has no work for it. It keeps fast-forwarding close behind the run."""
    DONE = auto()
    """Its ranks have ended while it was active. Only a launcher such as torchrun may start them again."""


class ReplicaEvent(Enum):
    # The statuses show these; see attendance.py.
    RESTARTED = auto()
    """Its script has failed, or is a new process."""
    EXITED = auto()
    """Its ranks have ended, and its command has not failed so far."""
    TIMED_OUT = auto()
    """The others have waited long enough for it."""

    # An all-reduce or a round decides these.
    MISSED_STEP = auto()
    """It was absent from an all-reduce, or from a round of shared steps."""
    REPORTED_BEHIND = auto()
    """It has come to a round, but cannot be admitted yet."""
    NOT_NEEDED = auto()
    """It has come to a round near the run's step, and gets no work."""
    ADMITTED = auto()
    """It has come to a round, and trains on from its weights. An active replica is admitted in each round."""


# What a round decides about a replica that is present does not depend on the state that it had.
_IN_A_ROUND: Final = {
    ReplicaEvent.ADMITTED: ReplicaState.ACTIVE,
    ReplicaEvent.NOT_NEEDED: ReplicaState.SPARE,
    ReplicaEvent.REPORTED_BEHIND: ReplicaState.FAST_FORWARDING,
}
TRANSITIONS: Final[dict[ReplicaState, dict[ReplicaEvent, ReplicaState]]] = {
    ReplicaState.JOINING: {
        **_IN_A_ROUND,
        ReplicaEvent.MISSED_STEP: ReplicaState.FAST_FORWARDING,
        ReplicaEvent.TIMED_OUT: ReplicaState.STALLED,
        ReplicaEvent.EXITED: ReplicaState.DONE,
    },
    ReplicaState.ACTIVE: {
        **_IN_A_ROUND,
        ReplicaEvent.RESTARTED: ReplicaState.JOINING,
        ReplicaEvent.MISSED_STEP: ReplicaState.FAST_FORWARDING,
        ReplicaEvent.TIMED_OUT: ReplicaState.STALLED,
        ReplicaEvent.EXITED: ReplicaState.DONE,
    },
    ReplicaState.STALLED: {
        **_IN_A_ROUND,
        ReplicaEvent.MISSED_STEP: ReplicaState.STALLED_BEHIND,
    },
    ReplicaState.FAST_FORWARDING: {
        **_IN_A_ROUND,
        ReplicaEvent.TIMED_OUT: ReplicaState.STALLED_BEHIND,
    },
    ReplicaState.STALLED_BEHIND: _IN_A_ROUND,
    ReplicaState.SPARE: {
        **_IN_A_ROUND,
        ReplicaEvent.RESTARTED: ReplicaState.FAST_FORWARDING,
        ReplicaEvent.TIMED_OUT: ReplicaState.STALLED_BEHIND,
    },
    ReplicaState.DONE: {
        **_IN_A_ROUND,
        ReplicaEvent.RESTARTED: ReplicaState.JOINING,
        ReplicaEvent.MISSED_STEP: ReplicaState.FAST_FORWARDING,
        ReplicaEvent.TIMED_OUT: ReplicaState.STALLED,
    },
}
"""An event that a state does not list changes nothing. So only a round ends a stall or a fast-forward."""


class ReplicaProgress(Struct, frozen=True, kw_only=True):
    """What the run knows of one replica, across the restarts of its script.

    Attributes:
        state: changes only through :meth:`after`.
        round: the last round in which its script got the weights.
        pace: the steps of its script for each step of the run. An epoch of a smaller shard has fewer steps.
        speed: the fraction of these steps that it makes. A slow script with a fixed number of steps makes fewer.
        missed: the steps of the run by which its script lags. With shared steps, 1 stands for any lag.
        reached: the last step of its script that is in all fragments of the model.
        sent: by fragment, the later step that is in this fragment.
        dropped: the steps before ``reached`` that did not get into the model.
        warm_up: the rounds for which its optimizer, which began without a checkpoint, still gets used to the weights.
        follows_rates: whether its script trains with the run's learning rates instead of its own.
        needs_repair: whether its last update was rejected, and its script has yet to get the shared weights.
        was_stalled: whether it has timed out since its script started.
        admitted_at: the shared step in which it has last caught up; 0 if it never had to.
    """

    state: ReplicaState = ReplicaState.JOINING
    round: int = -1
    pace: float = 1.0
    speed: float = 1.0
    missed: int = 0
    reached: int = 0
    sent: dict[int, int] = {}
    dropped: int = 0
    warm_up: int = 0
    follows_rates: bool = False
    needs_repair: bool = False
    was_stalled: bool = False
    admitted_at: int = 0

    def after(self, event: ReplicaEvent) -> ReplicaProgress:
        return replace(
            self,
            state=TRANSITIONS[self.state].get(event, self.state),
            was_stalled=self.was_stalled or event is ReplicaEvent.TIMED_OUT,
        )

    @property
    def is_stalled(self) -> bool:
        return self.state in (ReplicaState.STALLED, ReplicaState.STALLED_BEHIND)

    @property
    def is_behind(self) -> bool:
        """Whether it must be admitted before it trains again."""
        return self.state in (ReplicaState.FAST_FORWARDING, ReplicaState.SPARE, ReplicaState.STALLED_BEHIND)

    @property
    def steps_per_step(self) -> float:
        return self.pace * self.speed

    def in_run(self, global_step: int) -> int:
        """Return the step of the run at which its script has made this number of steps."""
        return global_step if global_step <= FIRST_STEPS else round(global_step / self.pace)


def state_after_resume(*, is_stalled: bool, is_behind: bool) -> ReplicaState:
    """Return the state of a replica of a saved run, whose scripts all start again."""
    if is_behind:
        return ReplicaState.STALLED_BEHIND if is_stalled else ReplicaState.FAST_FORWARDING
    return ReplicaState.STALLED if is_stalled else ReplicaState.JOINING
