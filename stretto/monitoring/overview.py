"""A run of ``stretto join`` at one moment, as one of its machines sees it."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

type _Count = Annotated[int, Meta(ge=0, le=1 << 53)]
type _Number = Annotated[float, Meta(ge=-1e300, le=1e300)]

type MachineState = Literal[
    "absent",
    "starting",
    "training",
    "catching up",
    "spare",
    "stalled",
    "ending",
    "finished",
    "stopped",
    "failed",
    "lost",
    "unknown",
]
"""``absent``: the observer has never seen it; ``stalled``: the others no longer wait for its script."""

type Fidelity = Literal["exact", "rounded", "unchecked", "deviation", "local steps"]
"""How the model compares with the one that the script trains alone."""
_VERDICTS: Final[dict[Fidelity, str]] = {
    "exact": "the script's own model",
    "rounded": "close to the script's own model",
    "unchecked": "perhaps the script's own model",
    "deviation": "not quite the script's own model",
    "local steps": "not the script's own model",
}


class Evaluation(Struct, frozen=True):
    """The loss that the leader's framework has measured; None if it is not finite."""

    step: _Count
    loss: _Number | None


class MachineRow(Struct, frozen=True, kw_only=True):
    """One share of the data, and the machine that has it or had it last.

    Attributes:
        label: its number as an agent.
        share: its part of the data, from 0 to 1.
        speed: units per second while its script makes steps.
        waiting: the part of its time that its script has spent in exchanges, or waiting for them.
        sent: the bytes that it has sent to other machines.
    """

    number: _Count
    state: MachineState = "absent"
    label: int | None = None
    host: str = ""
    share: _Number = 0.0
    step: _Count = 0
    speed: _Number | None = None
    waiting: _Number | None = None
    sent: _Count = 0

    @property
    def name(self) -> str:
        return f"{self.number} ({self.host})" if self.host else str(self.number)


class Overview(Struct, frozen=True, kw_only=True):
    """All machines, and how far they are. What is not known is None.

    Attributes:
        epoch: the epochs that are trained, with the part of the present one.
        unit: ``samples`` or ``batches`` of the divided loader; ``steps`` if there is none.
        trained, speed: in that unit, by all machines; in all, and per second lately.
        seconds_left: until ``last_step``, or else until the end of the epoch.
        epoch_seconds: what a whole epoch takes at the recent speed.
        speedup: the estimated time of the fastest machine alone, divided by the time since the first round.
        loss: the mean of the steps that scripts have reported since the last overview.
        has_nonfinite_loss: whether one of them was not finite. The mean leaves it out.
        evaluation: the latest one.
        fidelity, fidelity_reason: of all steps so far.
        rate: the learning rate with which the leader has last updated its first parameter group.
        sent, sent_per_hour: the bytes that all machines have sent; in all, and in an hour at the recent pace.
        pause: the seconds for which no further overview is due.
        age: if another machine has passed it on, the seconds since it was made.
        follows_saved_state: whether it is the first one since the run has continued from its saved state.
        last_lines: what the run has said of its ``outcome``.
    """

    machines: list[MachineRow] = []
    spares: _Count = 0
    leader: int | None = None
    shares_steps: bool = False
    is_imitated: bool = False
    is_resumed: bool = False
    follows_saved_state: bool = False
    round: _Count = 0
    step: _Count = 0
    last_step: _Count | None = None
    epoch: _Number | None = None
    unit: str = "samples"
    trained: _Count | None = None
    speed: _Number = 0.0
    seconds_left: _Number | None = None
    epoch_seconds: _Number | None = None
    speedup: _Number | None = None
    loss: _Number | None = None
    has_nonfinite_loss: bool = False
    evaluation: Evaluation | None = None
    fidelity: Fidelity | None = None
    fidelity_reason: str = ""
    rate: _Number | None = None
    sent: _Count = 0
    sent_per_hour: _Number | None = None
    strategy: str = ""
    advice: str = ""
    pause: _Number = 0.0
    age: Annotated[float, Meta(ge=0, le=1e9)] | None = None
    outcome: Literal["", "finished", "failed"] = ""
    last_lines: list[str] = []

    @property
    def roles(self) -> tuple[int | None, list[MachineState]]:
        """What the timeline shows."""
        return self.leader, [row.state for row in self.machines]

    def describe_speedup(self) -> str:
        if self.speedup is None:
            return ""
        fastest = "one of these copies alone" if self.is_imitated else "the fastest machine alone"
        text = f"about {self.speedup:.1f} times as fast as {fastest}" + " since the run resumed" * self.is_resumed
        if not self.shares_steps and (self.last_step or self.trained is None):
            return f"{text}, counted in samples: each script makes all its steps"
        return text

    def describe_fidelity(self) -> tuple[str, str]:
        """Return the verdict, and its reason unless the last lines have that."""
        if self.fidelity is None:
            return "", ""
        reason = "" if self.outcome == "finished" else f"So far {self.fidelity_reason}"
        return f"{_VERDICTS[self.fidelity]} ({self.fidelity})", reason

    def describe_traffic(self) -> str:
        if not self.sent:
            return ""
        text = f"the machines have sent {format_bytes(self.sent)} in all" + " since the run resumed" * self.is_resumed
        return f"{text}, lately {format_bytes(self.sent_per_hour)} an hour" if self.sent_per_hour else text


def format_bytes(nbytes: float) -> str:
    """Return an amount of traffic in the units of a provider's bill.

    >>> [format_bytes(nbytes) for nbytes in (52_000, 3e6, 1.5e12)]
    ['52 kB', '3.0 MB', '1,500.0 GB']
    """
    if nbytes >= 1e9:
        return f"{nbytes / 1e9:,.1f} GB"
    return f"{nbytes / 1e6:.1f} MB" if nbytes >= 1e6 else f"{nbytes / 1e3:.0f} kB"
