"""One agent as the launcher sees it: its command, its current process, and how often it was restarted.

A killed agent is restarted at once, but later and later while it dies soon after each start.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Final

from stretto.core.world import FIRST_SERVER
from stretto.errors import ActingFailed, NetworkError
from stretto.launch.endings import Ending, OpenFailure, load_ending
from stretto.launch.output import HeldTraceback, Pipe
from stretto.launch.process_groups import ProcessGroup
from stretto.launch.roles import Selection
from stretto.membership.standing import Standing, load_standing

QUICK_DEATH_SECONDS: Final = 10.0
"""An agent that dies sooner after its start may do so after every start."""
MAX_QUICK_DEATHS: Final = 5


@dataclass(frozen=True, slots=True)
class RestartPolicy:
    """The rule for whether and when an agent is restarted, given its deaths so far.

    >>> policy = RestartPolicy()
    >>> [(policy := policy.after_death(lifetime=0.5)).delay for _ in range(4)]
    [0.0, 1.0, 2.0, 4.0]

    Attributes:
        max_restarts: how often it may be restarted; None for no limit.
        deaths: how often it has died.
        quick_deaths: how often in a row it died within :data:`QUICK_DEATH_SECONDS`, or by an error of its script.
        errors: how many of these deaths were such errors.
    """

    max_restarts: int | None = None
    deaths: int = 0
    quick_deaths: int = 0
    errors: int = 0

    def after_death(self, lifetime: float, *, by_error: bool = False) -> RestartPolicy:
        """Return the policy after one more death, of a process that ran for ``lifetime`` seconds."""
        if lifetime >= QUICK_DEATH_SECONDS and not by_error:
            return RestartPolicy(self.max_restarts, self.deaths + 1)
        return RestartPolicy(self.max_restarts, self.deaths + 1, self.quick_deaths + 1, self.errors + by_error)

    @property
    def delay(self) -> float:
        """Seconds until the next start."""
        return 2.0 ** (self.quick_deaths - 2) if self.quick_deaths > 1 else 0.0

    @property
    def refusal(self) -> str | None:
        """The reason why the agent is not restarted; None if it is."""
        if self.quick_deaths >= MAX_QUICK_DEATHS:
            causes = ["by an error"] if self.errors else []
            causes += [f"within {QUICK_DEATH_SECONDS:g} s of its start"] if self.errors < self.quick_deaths else []
            return f"it failed {self.quick_deaths} times in a row {' or '.join(causes)}"
        if self.max_restarts is not None and self.deaths > self.max_restarts:
            return f"the limit is --restarts {self.max_restarts}" if self.max_restarts else "restarts are turned off"
        return None

    def __str__(self) -> str:
        """Return when the agent is restarted, for the log."""
        later = f" in {self.delay:g} s" if self.delay else ""
        return f"restarted{later} ({_ordinal(self.deaths)} time)"


def _ordinal(number: int) -> str:
    ending = "th" if number // 10 % 10 == 1 else {1: "st", 2: "nd", 3: "rd"}.get(number % 10, "th")
    return f"{number}{ending}"


_NETWORK_ERRORS: Final[tuple[type[NetworkError], ...]] = (NetworkError, *NetworkError.__subclasses__())
_NETWORK_ERROR_LINE: Final = re.compile(
    rf"(?:[\w.]*\.)?(?:{'|'.join(kind.__name__ for kind in _NETWORK_ERRORS)})(?::|$)"
)


class Outcome(Enum):
    """How a process ended."""

    SUCCEEDED = "with exit code 0"
    KILLED = "by a signal"
    DISCONNECTED = "because it lost the others"
    FAILED = "because its script failed"


class ProcessRun:
    """One process of an agent.

    It runs until the leader of its process group (the training process) exits; then other processes of the group may
    remain for a moment, until it ``is_gone``.
    """

    def __init__(
        self, group: ProcessGroup, prefix: str, now: float, selection: Selection | None, messages: Pipe | None
    ) -> None:
        self.messages = messages
        self.selection = selection
        self.group, self.prefix = group, prefix
        leader = group.leader
        self.out = Pipe(leader.stdout, prefix) if leader.stdout else None
        self.err = Pipe(leader.stderr, prefix) if leader.stderr else None
        self.held_traceback = HeldTraceback()
        self.started_at = now
        self.ended_at = 0.0
        self.exit_code: int | None = None
        self.outcome = Outcome.SUCCEEDED
        self.description = "has not ended"
        self.is_gone = False

    @property
    def pipes(self) -> list[Pipe]:
        return [pipe for pipe in (self.out, self.err, self.messages) if pipe is not None]

    @property
    def is_running(self) -> bool:
        return self.exit_code is None

    @property
    def is_shown(self) -> bool:
        return self.selection is None or self.selection.role.is_shown

    @property
    def machine(self) -> int | None:
        """Under ``stretto join``, its number in the run, if that is known."""
        return None if self.selection is None else self.selection.role.machine

    def set_prefix(self, prefix: str) -> None:
        self.prefix = prefix
        for pipe in filter(None, (self.out, self.err)):
            pipe.prefix = prefix

    @property
    def has_failed_to_act(self) -> bool:
        """Whether the script has ended with ``ActingFailed``: its environment or policy has failed."""
        return (self.held_traceback.last_error() or "").startswith(f"{ActingFailed.__module__}.{ActingFailed.__name__}")

    def set_exit_code(self, code: int, now: float) -> None:
        """Record that the leader has exited, and that its output was read to the end."""
        self.exit_code, self.ended_at = code, now
        self.description = f"ended with exit code {code}"
        if code < 0:
            self.outcome, self.description = Outcome.KILLED, f"was killed by {signal.Signals(-code).name}"
        elif code - 128 in (signal.SIGINT, signal.SIGTERM):  # it has saved a checkpoint first
            self.outcome, self.description = Outcome.KILLED, f"was stopped by {signal.Signals(code - 128).name}"
        elif code > 0:
            error = self.held_traceback.first_error() or ""
            self.outcome = Outcome.DISCONNECTED if _NETWORK_ERROR_LINE.match(error) else Outcome.FAILED
            if self.outcome is Outcome.DISCONNECTED:
                self.description = f"lost the others ({error})"


@dataclass(slots=True)
class AgentProcess:
    """One agent or server of a launch, across its restarts.

    Attributes:
        run: its current, or latest, process.
        restarts: its restart policy.
        restart_at: when it is to be restarted, if it is.
        joins_late: whether the others were training already when it was first started.
        open_failure: how its script has failed after it had joined late, unless a later process of it has succeeded.
    """

    label: int
    command: Sequence[str]
    environ: Mapping[str, str]
    run: ProcessRun
    restarts: RestartPolicy
    restart_at: float | None = None
    joins_late: bool = False
    open_failure: OpenFailure | None = None

    @property
    def is_latecomer(self) -> bool:
        """Whether its current process has to receive the model from the others, or has done so after a pause."""
        ending = self.ending
        return self.joins_late or self.restarts.deaths > 0 or (ending is not None and ending.joined_late)

    @property
    def standing(self) -> Standing | None:
        """What the membership of its current process has reported last."""
        return load_standing(Path(self.environ["STRETTO_STATE"]), self.label)

    @property
    def ending(self) -> Ending | None:
        """How the script of its current process has left the training, if it has."""
        return load_ending(Path(self.environ["STRETTO_STATE"]), self.label)

    @property
    def is_failing(self) -> bool:
        """Whether its script has left the training with an error, and has yet to exit."""
        return self.is_running and (ending := self.ending) is not None and ending.failed

    @property
    def has_joined(self) -> bool:
        """Whether its current process takes part in the training, or has done so until its end."""
        standing = self.standing
        return standing is not None and standing.state != "outside"

    @property
    def has_left(self) -> bool:
        """Whether its current process has left the training in good order."""
        standing = self.standing
        return standing is not None and standing.state == "left"

    @property
    def is_server(self) -> bool:
        return self.label >= FIRST_SERVER

    @property
    def is_running(self) -> bool:
        return self.run.is_running

    @property
    def has_succeeded(self) -> bool:
        return self.run.exit_code == 0

    @property
    def is_over(self) -> bool:
        """Whether no process of it is left, and none will be started."""
        return self.run.is_gone and self.restart_at is None
