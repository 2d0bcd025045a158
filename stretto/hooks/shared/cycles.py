"""Which machine trains which batch while the machines take turns. All machines compute the same.

The steps are grouped into *cycles*, in which each machine has its number of turns. All machines compute in the same
step of a cycle, so that they all-reduce together, and update with the same learning rate. A faster machine has its
further turns just before that. With two turns for machine 0 and one for machines 1 and 2::

    step         11     12         13         14
    machine 0    idle   batch 11   batch 14   idle
    machine 1    idle   idle       batch 12   idle
    machine 2    idle   idle       batch 13   idle
                                   update

The update moves about from cycle to cycle. Otherwise a penalty of every fourth step would count always, or never.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final, NamedTuple

from .assignments import Assignment

COMMON_STEPS: Final = 3
"""All machines compute the first two steps of an epoch, which show how the loop draws, and the last, which is short."""
LEAST_STEPS: Final = 8
"""A shorter epoch has no turns."""
LEAD: Final = 2
"""A loop may have drawn the batches of so many further steps."""
MOST_BATCHES: Final = 8
"""The settings of an optimizer can make up for so many in one update. More were not measured."""
_GOLDEN: Final = 0.618033988749895


class Turn(NamedTuple):
    """What a machine does in one step of a cycle.

    Attributes:
        batch: the step whose batch it trains; None in another machine's turn.
        earlier, own: its turns in this cycle: before this step, and in all.
        length: the steps of the cycle.
        has_update: whether the machines all-reduce the cycle's gradients in this step, unless they make local steps.
    """

    batch: int | None
    earlier: int
    own: int
    length: int
    has_update: bool


def find_cycle(assignment: Assignment, step: int) -> range:
    """Return the steps of the whole cycle of this step. The ends of an epoch may shorten it."""
    first = step - (step - assignment.start) % assignment.cycle_length
    return range(first, first + assignment.cycle_length)


def find_turn(assignment: Assignment, machine: int, step: int, cycle: range) -> Turn:
    """Return what a machine does in this step of this cycle.

    >>> assignment = Assignment.of_turns(3, (2, 1, 1))
    >>> [find_turn(assignment, 0, step, range(7, 11)).batch for step in range(7, 11)]
    [None, 7, 10, None]
    """
    owners = _list_owners(assignment.turns)[: len(cycle)]
    batches = [batch for batch, owner in zip(cycle, owners, strict=True) if owner == machine]
    places = cycle[owners.count(owners[0]) - 1 :]
    update = places[int(cycle.start // assignment.cycle_length * _GOLDEN % 1 * len(places))]
    earlier = step - update + len(batches) - 1
    batch = batches[earlier] if 0 <= earlier < len(batches) else None
    return Turn(batch, min(max(0, earlier), len(batches)), len(batches), len(cycle), step == update)


def find_turn_in_order(assignment: Assignment, machine: int, step: int) -> Turn:
    """Return what a machine does in a loop whose batches stay in their steps. Each cycle then ends with its update."""
    owners = _list_owners(assignment.turns)
    place = find_cycle(assignment, step).index(step)
    batch = step if owners[place] == machine else None
    return Turn(batch, owners[:place].count(machine), owners.count(machine), len(owners), place + 1 == len(owners))


@lru_cache(16)
def _list_owners(turns: tuple[int, ...]) -> list[int]:
    """Return the machine of each batch. Any beginning of the list is balanced, and its first machine has the most."""
    due = ((number / count, -count, machine) for machine, count in enumerate(turns) for number in range(count))
    return [machine for *_, machine in sorted(due)]
