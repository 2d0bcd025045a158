"""Tells the user for whom the machines wait, and what else deserves a look. Nothing here ends a run."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from stretto.joined.protocol.plan import Training
from stretto.joined.protocol.status import Status

_FIRST_NOTICE_SECONDS: Final = 120.0
_SLOW_FACTOR, _SLOW_ROUNDS = 1.5, 5
"""A machine is slow if its steps take this many times as long as another's, in this number of rounds in a row."""


class Notices:
    """``say`` shows a line."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._next_notice = _FIRST_NOTICE_SECONDS
        self._slow_rounds: dict[int, int] = {}
        self._said: set[object] = set()
        self._present: dict[int, Status] | None = None

    def on_statuses(self, statuses: Sequence[Status]) -> None:
        """Say which shares of the data have lost their machine, and which have got one."""
        before, self._present = self._present, {s.machine: s for s in statuses if s.machine is not None}
        if before is None:
            return
        for machine in before.keys() - self._present.keys():
            self._say(
                f"machine {before[machine].name} has left the run or is lost. Its share of the data is not trained "
                "until it returns, or until another machine joins"
            )
        for machine in self._present.keys() - before.keys():
            self._say(f"machine {self._present[machine].name} has joined the run")

    def on_waiting(self, awaited: Sequence[Status]) -> None:
        """Some scripts wait in an optimizer step for those of these machines."""
        last = max(awaited, key=lambda status: status.quiet_seconds)
        if last.quiet_seconds > self._next_notice:
            self._next_notice = 2 * last.quiet_seconds
            self._say(
                f"the others wait for machine {last.machine}, which has made no step for {last.quiet_seconds:.0f} s"
            )

    def on_round(self, training: Sequence[Training]) -> None:
        self._next_notice = _FIRST_NOTICE_SECONDS
        self._find_slow_machines(training)
        self._find_separate_models([one for one in training if one.report.steps > 1])

    def _find_slow_machines(self, training: Sequence[Training]) -> None:
        fastest = min(training, key=lambda one: one.report.step_seconds)
        for one in training:
            factor = one.report.step_seconds / max(fastest.report.step_seconds, 1e-3)
            rounds = self._slow_rounds[one.machine] = self._slow_rounds.get(one.machine, 0) + 1
            if factor < _SLOW_FACTOR:
                del self._slow_rounds[one.machine]
            elif rounds >= _SLOW_ROUNDS:
                self._say_once(
                    one.machine,
                    f"a step takes {factor:.1f} times as long on machine {one.machine} as on machine "
                    f"{fastest.machine}, which waits for it. Train without that machine, or give it smaller batches "
                    "and fewer files with --data own",
                )

    def _find_separate_models(self, training: Sequence[Training]) -> None:
        for other in training[1:]:
            if training[0].report.optimizers.isdisjoint(other.report.optimizers):
                self._say_once(
                    "separate",
                    f"machines {training[0].machine} and {other.machine} train the parameters of different optimizers, "
                    "so they do not learn from each other now. That happens if only one script creates its model anew",
                )

    def _say_once(self, key: object, text: str) -> None:
        if key not in self._said:
            self._said.add(key)
            self._say(text)
