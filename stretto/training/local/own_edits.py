"""Finds out whether an agent is about to evaluate or save weights that its script has written, and others lack."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from stretto.core.logging import logger
from stretto.hooks.shared.checksum import checksum
from stretto.hooks.shared.edit_history import Habit
from stretto.hooks.shared.manual_edits import ManualEdits
from stretto.training.peers import Peers

_NOT_AVERAGED: Final = (
    "the script has written weights since its last step, and they differ between agents. So the weights are not "
    "averaged here, and each agent evaluates or saves its own"
)


def any_agent_has_own_edits(detectors: Sequence[ManualEdits], peers: Peers, call: str, *, tells: bool) -> bool:
    """Return whether one-time edits since the last step differ between agents. All agents call it together.

    If so, no weights may be exchanged, not even unedited ones: a script that has merged an adapter into its base model
    takes it out again with the same adapter.

    Args:
        tells: whether this agent says so, the first time.
    """
    own = {(n, index): habit for n, edits in enumerate(detectors) for index, habit in edits.find_untrained().items()}
    gathered = peers.gather([[*key, int(habit)] for key, habit in own.items()], call)
    reports = [{(number, index): habit for number, index, habit in found} for found in gathered]
    edited = sorted(key for key in set().union(*reports) if not _is_training([found.get(key) for found in reports]))
    if not edited:
        return False
    checksums = peers.gather([checksum(detectors[number].parameters[index].detach()) for number, index in edited], call)
    if any(other != checksums[0] for other in checksums):
        if tells and not detectors[0].has_told:
            detectors[0].has_told = True
            logger.info(_NOT_AVERAGED)
        return True
    for number, index in set(edited).difference(
        own
    ):  # (the agent that has saved a checkpoint loads it without any change)
        detectors[number].mark([index])
    return False


def _is_training(habits: Sequence[int | None]) -> bool:
    """Whether an edit is a part of the training, given its habit on each agent; None where it was not made.

    A periodic edit must be made by all agents. One of them may have joined too recently to know that it is periodic.
    """
    if None in habits:
        return all(habit in (None, Habit.ROUTINE) for habit in habits)
    return Habit.OUTSIZED not in habits and any(habit != Habit.ONE_TIME for habit in habits)
