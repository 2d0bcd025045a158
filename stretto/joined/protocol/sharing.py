"""What all machines know of their shared steps."""

from __future__ import annotations

from msgspec import Struct

from stretto.hooks.shared.deals import Deal


class Sharing(Struct, frozen=True, kw_only=True):
    """The parts of the steps, and how much of them the shared weights have.

    Attributes:
        deals: the earliest one first. Empty before the first round.
        machines: how many have got a number.
        first: the step after which the run has begun.
        ended_pass: the step of the latest round after which a script could evaluate or save.
        settled: for each machine, the step up to which its part is in the shared weights, or counted as missed.
        missed: in steps.
        samples: of a step on average; 0 if that is not known.
        epoch: how many the leader has trained.
        origin: a checksum of the weights with which a script begins whose count of steps is the run's.
        speeds: the steps that each machine would make in a second, with the step in which that was measured.
        returned: the machines whose scripts have caught up.
        seeds: for those of them that have another order of the data, their own epoch and the leader's seed for it.
        is_rough: whether a script has had another order, or another count of the steps.
    """

    deals: tuple[Deal, ...] = ()
    machines: int = 0
    first: int = 0
    ended_pass: int = 0
    settled: dict[int, int] = {}
    missed: float = 0.0
    samples: float = 0.0
    epoch: float | None = None
    origin: int = 0
    speeds: dict[int, tuple[float, int]] = {}
    returned: frozenset[int] = frozenset()
    seeds: dict[int, tuple[int, int]] = {}
    is_rough: bool = False

    def work(self, machine: int, after: int, until: int) -> float:
        """Return the sum of a machine's parts of these steps."""
        total = 0.0
        for deal in reversed(self.deals):
            before = after if deal is self.deals[0] else max(after, deal.start - 1)
            total += deal.part_of(machine) * max(0, until - before)
            until = min(until, before)
        return total


class Timing(Struct, frozen=True):
    """The seconds of one sum of gradients, and those that each machine has computed for it."""

    exchange: float
    computing: dict[int, float]


class Sums(Struct, frozen=True, kw_only=True):
    """The sums of gradients.

    Attributes:
        timings: the latest ones.
        obstacle: why the next round changes to local steps, or why an earlier one has.
        until: the last step with a sum, after that change.
        flaw: the first reason why the model is not the one that a single machine would train.
        are_apart: whether the optimizers may have different states.
        step: the latest one with a sum.
        short_step: the latest one that lacked a part.
    """

    timings: tuple[Timing, ...] = ()
    obstacle: str = ""
    until: int | None = None
    flaw: str = ""
    are_apart: bool = False
    step: int = 0
    short_step: int = 0
