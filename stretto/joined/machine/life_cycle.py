"""The state of a machine's script, and when its command starts again. The simulator uses the same rules."""

from __future__ import annotations

from collections.abc import Callable

from stretto.joined.protocol.status import State
from stretto.launch.agent_process import RestartPolicy


class LifeCycle:
    """Follows the starts and the ends of one command.

    Attributes:
        exit_code: of the latest start, if it has ended.
    """

    def __init__(self, machine: int, max_restarts: int | None, now: Callable[[], float]) -> None:
        self._machine = machine
        self._now = now
        self._restarts = RestartPolicy(max_restarts)
        self.is_given_up = False
        self._failed_at = -1
        self._seen_heartbeat = 0
        self.on_start()

    def on_start(self) -> None:
        self._started_at = self._active_at = self._now()
        self._restart_at: float | None = None
        self._seen_steps = 0
        self.exit_code: int | None = None

    def on_release(self, steps: int = 0) -> None:
        """The ranks go on, and have made this number of steps since their last sync point."""
        self._seen_steps = steps
        self._active_at = self._now()

    def see_steps(self, steps: int) -> None:
        if steps != self._seen_steps:
            self.on_release(steps)

    def see_heartbeat(self, heartbeat: int) -> None:
        if heartbeat != self._seen_heartbeat:
            self._seen_heartbeat = heartbeat
            self._active_at = self._now()

    def on_exit(self, exit_code: int) -> None:
        self.exit_code = exit_code
        self._active_at = self._now()

    def find_state(self, *, has_arrived: bool, has_report: bool, have_ranks_ended: bool) -> State:
        """A restarted command that ends without a step has not finished the training."""
        if self.exit_code is not None and self._restart_at is None:
            return "failed" if self.exit_code or (self._restarts.deaths and not has_arrived) else "finished"
        if has_report:
            return "waiting"
        if self._restart_at is not None or not has_arrived:
            return "starting"
        return "ending" if have_ranks_ended else "stepping"

    @property
    def quiet_seconds(self) -> float:
        """For how long the script has shown no sign of life, or has been ended."""
        return self._now() - self._active_at

    @property
    def is_first_failure(self) -> bool:
        return not (self._restarts.deaths or self.is_given_up)

    @property
    def is_start_due(self) -> bool:
        return self._restart_at is not None and self._now() >= self._restart_at

    def plan_restart(self, global_step: int) -> str:
        """If the command has just failed in this step, decide whether it starts again, and return the warning."""
        if not self.exit_code or self.is_given_up or self._restart_at is not None:
            return ""
        is_stuck = global_step <= self._failed_at
        self._failed_at = max(self._failed_at, global_step)
        self._restarts = self._restarts.after_death(self._now() - self._started_at, by_error=is_stuck)
        event = f"the command of machine {self._machine} ended with exit code {self.exit_code}"
        if refusal := self._restarts.refusal:
            self.give_up()
            return f"{event}; {refusal}, and the others continue without it"
        self._restart_at = self._now() + self._restarts.delay
        return f"{event}; {self._restarts}"

    def give_up(self) -> None:
        """Never start the command again. Any thread may call this."""
        self.is_given_up = True
        self._restart_at = None
