"""What a supervisor of ``stretto join`` says about arrivals and majorities. Pure logic without clock or I/O."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable

from stretto.core.user_messages import Detail
from stretto.launch.hosts.run import Run
from stretto.launch.hosts.situation import Situation


def removal_command(run: Run, indices: Iterable[int]) -> str:
    """Return the command after which the run no longer waits for these hosts."""
    names = ",".join(run.hosts[index].name for index in sorted(indices))
    return shlex.join(["stretto", "remove", names, run.display_name])


def describe_minority(situation: Situation, index: int) -> str:
    run, missing = situation.run, situation.lost & situation.awaited
    return (
        f"{run.hosts[index].name} has no majority, and waits for {run.names(missing)}. A machine that has rebooted "
        "returns with its same command. If the run has finished there, take that result. To continue from the state "
        f"here instead, run: {removal_command(run, missing)}"
    )


def describe_arrivals(run: Run) -> str:
    """Return the terminal's changing line while invited machines are awaited."""
    is_waiting = run.is_invited and not run.has_begun and run.size > 1
    return f"{len(run.hosts) - len(run.vacant)} of {len(run.hosts)} machines have arrived" if is_waiting else ""


class Notices:
    """Says each thing once."""

    def __init__(self, run: Run, say: Callable[[Detail | str], None]) -> None:
        self._say, self._known = say, {host.identity for host in run.hosts}
        self._majority: frozenset[int] = frozenset()
        """The hosts that were lost when this part had no majority, and have not come back."""
        self._is_apart = False
        self._had_begun = run.has_begun

    def on_arrivals(self, run: Run) -> None:
        """Before the start, these are details, since :func:`describe_arrivals` counts them."""
        if new := [host for host in run.hosts if host.identity not in self._known]:
            self._known.update(host.identity for host in new)
            line = f"{', '.join(host.name for host in new)} {'have' if new[1:] else 'has'} arrived"
            self._say(line if self._had_begun else Detail(line))
        self._had_begun = run.has_begun

    def on_situation(self, situation: Situation) -> None:
        if not situation.has_majority:
            self._majority |= (situation.lost & situation.awaited) - situation.run.vacant
        elif self._majority & situation.statuses.keys():
            self._majority, self._is_apart = frozenset(), False
        if self._majority and situation.has_quorum and situation.is_training and not self._is_apart:
            self._is_apart = True
            self._say(self._describe_part(situation.run, "goes"))

    def on_finish(self, run: Run) -> None:
        if self._is_apart:
            self._say(self._describe_part(run, "went"))

    def _describe_part(self, run: Run, verb: str) -> str:
        return (
            f"this part of the run {verb} on alone, without a majority. There may be a separate model on "
            f"{run.names(self._majority)}"
        )
