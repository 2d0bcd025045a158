"""The supervisor of the agents of one launch, which restarts them, or ends all together.

* An agent that is killed is restarted with the same number, while the others train and keep the model for it.
* So is an agent whose environment has failed in reinforcement learning (its error is an ``ActingFailed``).
* So is an agent that lost the others (its error is a ``NetworkError``), unless within a moment another agent turns out
  to be the cause.
* If all agents with the model die, or leave on a signal, before a restarted one has joined them, the run ends.
* An agent whose script failed ends the run, because the others would fail for the same reason. Its traceback is shown,
  those of the others are not. All process groups, with communicators and data loaders, get SIGTERM, and SIGKILL a
  moment later.
* In a restarted agent such a failure may be due to the restart alone (for example because a file exists already): the
  traceback is shown, and it counts as one more death. If the others make no step after it, and the agent never
  succeeds, the run fails at its end, since the script may have failed to save the model.
* The run also fails at its end if the agent with rank 0 dies after the last step: no other script saves the model.
* An agent that the others have turned away is not restarted. The others need no vote of an agent that is not restarted.
* When an agent ends, its communicator has a moment to say goodbye to the others.
* SIGINT or SIGTERM stops the run. Each training process gets SIGTERM, and time to save a checkpoint, for which it needs
  its communicator, its data loaders and the servers. A second signal kills all at once.

Servers are supervised like agents. They end by themselves when all agents have left; if no agent was left to tell them,
they are terminated here.
"""

from __future__ import annotations

import contextlib
import copy
import math
import os
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, Self

from stretto.core.linux import handles_signal
from stretto.core.user_messages import ModelLost, TrainingWaits
from stretto.core.words import Words
from stretto.core.world import FIRST_SERVER, name_of
from stretto.errors import DataError, NetworkError, ScriptFailed, TurnedAway
from stretto.launch.agent_process import AgentProcess, Outcome, ProcessRun, RestartPolicy
from stretto.launch.endings import UNSAVED, OpenFailure, save_ending, unfinished_first_agent
from stretto.launch.output import StopFilter, message_of
from stretto.launch.process_poller import LineHandler, ProcessPoller
from stretto.launch.roles import RoleFile, Selection
from stretto.membership.coordinator_process import CoordinatorHandle, CoordinatorOptions, with_import_path
from stretto.membership.standing import save_given_up, save_standing

_CAUSE_SECONDS: Final = 1.0
"""How long to wait for the cause when the first agent to fail only lost another one."""
_SAME_FAULT_SECONDS: Final = 3.0
"""Delay of a restart after an environment has failed. If all agents fail within it, the run ends instead."""
_TERMINATE_SECONDS: Final = 1.2
"""Time between SIGTERM and SIGKILL; everything ends within 2 s."""
_SAVE_SECONDS: Final = 300.0
"""How long agents may take to save a checkpoint when the run is stopped."""
SAME_SIGNAL_SECONDS: Final = 1.0
"""Schedulers and ``timeout`` may send SIGTERM twice within this time, to the process and to its group."""
_WAITING_NOTICE_SECONDS: Final = 3.0
"""Delay of a line that says for whom the training waits. It is dropped if the training goes on meanwhile, or if an
error turns out to be the cause.
"""
_HOLD_ELSEWHERE_SECONDS: Final = 8.0
"""Further delay of tracebacks and of these lines, if agents elsewhere may be failing."""
_HOLD_FAILING_SECONDS: Final = 30.0
"""The same while a script here has failed, and has yet to exit."""
_IDLE_SERVER_SECONDS: Final = 15.0
"""How long servers may run after all agents have ended."""
_LATE_RESTART_SECONDS: Final = 60.0
"""How long an agent may run that has not joined when the others finish; by then it should have ended."""


class NobodyLeft(ScriptFailed):
    """No agent has the model any more; ``what`` happened to the last one."""

    def __init__(self, what: str, next_step: str) -> None:
        super().__init__(f"{what}{next_step}")
        self.what = what


class Supervisor:
    """The agents of one launch. A context manager; nothing is left running when it ends.

    Args:
        show: called with every line, and whether it is from standard error.
        piped: whether the launcher reads what agents print.
        agents_elsewhere: whether other launchers run agents of the same run.
        servers_elsewhere: whether other launchers run servers of it.
        restarts: how often an agent may be restarted; None for no limit.
        stop_notice: what to tell the user when a signal stops the run.
        runs_commands: whether the agents are joined machines. They get the signal that has stopped the run instead of
            SIGTERM, and their exit codes say nothing about checkpoints.
        keep_hidden: called with each line that is not shown, because another failure explains it.
        set_aside: if given, ``show`` gets only the lines that :mod:`~stretto.launch.roles` selects, and this gets the
            others, after their kind.

    Attributes:
        signal: the signal that has stopped the run, if one has.
        is_model_lost: whether the leader has reported that all agents with the model have died.
        unsaved: an agent that has finished its training, and could not write its last checkpoint.
    """

    def __init__(
        self,
        show: LineHandler,
        *,
        piped: bool,
        agents_elsewhere: bool = False,
        servers_elsewhere: bool = False,
        restarts: int | None = None,
        stop_notice: str = "",
        runs_commands: bool = False,
        keep_hidden: Callable[[str], None] = lambda _: None,
        set_aside: Callable[[str, str], None] | None = None,
    ) -> None:
        self._show, self._poller = show, ProcessPoller(self._on_line, self._on_signal, keep_hidden)
        self.words = Words(is_joined=runs_commands)
        self._set_aside = set_aside
        self.is_model_lost = False
        self.signal: int | None = None
        self._signaled_at = 0.0
        self._stop_notice, self._runs_commands = stop_notice, runs_commands
        self._waiting_notices: list[tuple[float, int, str]] = []
        self.unsaved: AgentProcess | None = None
        self._last_death: AgentProcess | None = None
        self._piped = piped
        self._agents_elsewhere = agents_elsewhere
        self._run_is_shared = agents_elsewhere or servers_elsewhere
        self._restarts = RestartPolicy(restarts)
        self._agents: list[AgentProcess] = []
        self._disconnected: list[AgentProcess] = []
        self._given_up: set[int] = set()
        self._failed_agent: AgentProcess | None = None
        self._ended_with_it: list[AgentProcess] = []
        self._coordinator: ProcessRun | None = None
        self._coordinator_handle = CoordinatorHandle()
        self._is_ending = self._is_saving = False
        self._kill_at = math.inf
        self._servers_terminated = False
        self._stack = contextlib.ExitStack()

    def __enter__(self) -> Self:
        self._stack.enter_context(self._coordinator_handle)
        self._stack.enter_context(self._poller)
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    @property
    def words(self) -> Words:
        """The words of all messages. Set them again when the hosts change."""
        return self._poller.words

    @words.setter
    def words(self, words: Words) -> None:
        self._poller.words = words

    @property
    def folder(self) -> Path:
        """A folder that is private to this launch, and removed with it."""
        return self._poller.folder

    @property
    def agents(self) -> Sequence[AgentProcess]:
        """The agents and servers."""
        return self._agents

    @property
    def unfinished_line(self) -> str:
        """The progress bar of an agent whose output is shown."""
        shown = (agent.run for agent in self._agents if agent.is_running and agent.run.is_shown)
        return max((pipe.unfinished_line for run in shown for pipe in run.pipes), key=len, default="")

    @property
    def has_coordinator(self) -> bool:
        """Whether the coordinator was started here, and is still running."""
        return self._coordinator is not None and self._coordinator.is_running

    @property
    def error(self) -> ScriptFailed | None:
        """The failure for which all agents are ended, if there is one."""
        return None if self._failed_agent is None else self._failure_error(self._failed_agent)

    @property
    def failure_description(self) -> str:
        """How the process behind :attr:`error` has ended, as the words that follow its name."""
        return "" if self._failed_agent is None else self._failed_agent.run.description

    @property
    def failed_exit_code(self) -> int:
        """The exit code of the script whose failure is :attr:`error`; that of ``ScriptFailed`` after a signal."""
        code = self._failed_agent.run.exit_code if self._failed_agent is not None else None
        return code if code is not None and 0 < code < 128 else ScriptFailed.exit_code

    @property
    def open_failure(self) -> OpenFailure | None:
        """The latest failure of a script that had joined late, unless a later process of that agent has succeeded."""
        return max((agent.open_failure for agent in self._agents if agent.open_failure), default=None)

    @property
    def saving_error(self) -> DataError | None:
        """The error for :attr:`unsaved`."""
        return (
            None
            if self.unsaved is None
            else DataError(f"{self._name(self.unsaved)} could not save its last checkpoint")
        )

    def start_coordinator(self, request: CoordinatorOptions, *, guarded: bool = False) -> str:
        """Start a coordinator and return its address. If agents elsewhere need it, it runs on even if this launcher is
        killed, unless it is ``guarded``.

        Raises:
            UsageError: its port is in use, or its address is not this machine's.
        """
        handle = self._coordinator_handle
        self._coordinator = self._poller.start(
            handle.command(),
            with_import_path(os.environ),
            guarded=guarded or not self._run_is_shared,
            descriptors=[handle.child_descriptor],
        )
        return handle.configure(request)

    def start(
        self, label: int, command: Sequence[str], environ: Mapping[str, str], *, joins_late: bool = False
    ) -> None:
        """Start an agent, or a server (:data:`stretto.core.FIRST_SERVER`).

        An agent that ``joins_late`` is treated like one that was restarted.
        """
        run = self._start_process(label, command, environ)
        self._agents.append(AgentProcess(label, command, environ, run, self._restarts, joins_late=joins_late))

    def begin_without(self, label: int) -> None:
        """Tell the coordinator not to wait for an agent that will not come."""
        self._coordinator_handle.begin_without(label)

    def has_given_up(self, agent: AgentProcess) -> bool:
        """Return whether an agent has ended, and is not restarted."""
        return not agent.is_running and agent.restart_at is None and agent not in self._disconnected

    def poll(self) -> None:
        """Wait briefly for output and for exits, and do what is due."""
        for run in self._poller.poll():
            if self._is_saving:
                self._on_exit_while_saving(run)
            elif not self._is_ending:
                self._on_exit(run)
        now = time.monotonic()
        self._poller.extra_hold_seconds = self._extra_hold_seconds()
        self._poller.check_timeouts(now)
        self._check_timeouts(now)

    def stop(self, number: int = signal.SIGTERM) -> None:
        """Let the agents save a checkpoint and exit. ``number`` is the signal that has stopped the run."""
        if self._is_ending:
            return
        self._begin_to_end(_SAVE_SECONDS)
        self._is_saving = True
        self._poller.stop_filter = StopFilter() if self._runs_commands else None
        for agent in self._training_agents:
            if agent.is_running:
                pid = agent.run.group.pgid
                # A machine that is still importing has no handlers, and SIGINT would make it print a traceback.
                passes_on = self._runs_commands and handles_signal(pid, signal.SIGTERM)
                os.kill(pid, number if passes_on else signal.SIGTERM)

    def terminate(self) -> None:
        """End all processes within a moment, without showing their errors."""
        if self._is_saving or not self._is_ending:
            self._begin_to_end(_TERMINATE_SECONDS)
            self._is_saving, self._poller.hide_errors = False, True
            self._signal_all(signal.SIGTERM)

    def wait(self, after_poll: Callable[[], None] = lambda: None) -> int:
        """Wait until all agents, and those elsewhere that need our coordinator, have ended; return the exit code."""
        while not self._is_over():
            self.poll()
            after_poll()
        self._show_held_lines_of_machines()
        self._report_ended_agents()
        if self.saving_error is not None and self.error is None:
            raise self.saving_error
        if self.signal is not None:
            return 128 + self.signal
        if self.error is not None:
            raise self.error
        endings = [agent.ending for agent in self._agents if agent.has_succeeded]
        if self.open_failure and self.open_failure.counts(endings):
            raise ScriptFailed(self.open_failure.text)
        self._check_first_agent()
        return self._code_if_stopped()

    def _code_if_stopped(self) -> int:
        """Return the exit code of an agent that a signal has stopped, if no agent here has finished; else 0.

        The agents elsewhere may have been stopped as well, and then the training is not complete.
        """
        last = self._last_death
        if last is None or any(agent.has_succeeded for agent in self._training_agents):
            return 0
        if (code := last.run.exit_code or 0) - 128 not in (signal.SIGINT, signal.SIGTERM):
            return 0
        self._print(
            f"{self._name(last)} {last.run.description}, and found no run to rejoin. If the other "
            f"{self.words.agents} were stopped too, start the command again on all machines to resume"
        )
        return code

    def _check_first_agent(self) -> None:
        succeeded = {agent.label: agent.ending for agent in self._training_agents if agent.has_succeeded}
        first = unfinished_first_agent(succeeded.values(), succeeded)
        if first is not None and any(agent.label == first for agent in self._training_agents):
            raise ScriptFailed(f"{self.words.name(first)} had rank 0 at the last step, and then failed: {UNSAVED}")

    def _extra_hold_seconds(self) -> float:
        """Return how much longer than usual lines wait for a failure that may explain them."""
        is_holding = self._waiting_notices or any(agent.run.held_traceback.held_since for agent in self._agents)
        if is_holding and any(agent.is_failing for agent in self._agents):
            return _HOLD_FAILING_SECONDS
        return _HOLD_ELSEWHERE_SECONDS * self._agents_elsewhere

    def _is_over(self) -> bool:
        if not all(agent.is_over for agent in self._agents):
            return False
        if self._is_ending or not self._run_is_shared or self._coordinator is None:
            return True
        self._coordinator_handle.release()
        return self._coordinator.is_gone

    def _start_process(self, label: int, command: Sequence[str], environ: Mapping[str, str]) -> ProcessRun:
        speaker = name_of(label) if label >= FIRST_SERVER else label
        prefix = f"{speaker}| " if self._piped else ""
        save_standing(Path(environ["STRETTO_STATE"]), label, None)
        save_ending(Path(environ["STRETTO_STATE"]), label, None)
        role = RoleFile(Path(environ["STRETTO_STATE"]), label)
        selection = None if self._set_aside is None else Selection(role, self._set_aside)
        return self._poller.start(command, environ, prefix=prefix, piped=self._piped, selection=selection)

    @property
    def _training_agents(self) -> list[AgentProcess]:
        return [agent for agent in self._agents if not agent.is_server]

    def _name(self, agent: AgentProcess) -> str:
        if agent.run.machine is None:
            return self.words.name(agent.label)
        return f"machine {agent.run.machine}" + (f" ({self.words.own_host})" if self.words.own_host else "")

    def _print(self, line: str) -> None:
        self._poller.show(f"stretto: {line}", True)

    def _on_line(self, line: str, is_error: bool) -> None:
        message = message_of(line)
        if isinstance(message, ModelLost) and (self._agents_elsewhere or self._last_death is not None):
            self.is_model_lost = True
            if self._agents_elsewhere:
                self._waiting_notices.append((time.monotonic(), self._latest_view(), line))
        elif isinstance(message, TrainingWaits):
            self._waiting_notices.append((time.monotonic(), self._latest_view(), line))
        else:
            self._show(line, is_error)

    def _show_waiting_notices(self, now: float) -> None:
        if any(agent.is_running and agent.run.held_traceback.held_since is not None for agent in self._agents):
            return
        delay = _WAITING_NOTICE_SECONDS + self._poller.extra_hold_seconds
        while self._waiting_notices and now - self._waiting_notices[0][0] > delay:
            _, view, line = self._waiting_notices.pop(0)
            if self._latest_view() <= view:
                self._show(line, True)

    def _latest_view(self) -> int:
        return max((standing.view for agent in self._agents if (standing := agent.standing) is not None), default=0)

    def _on_exit_while_saving(self, run: ProcessRun) -> None:
        if run.outcome is Outcome.FAILED or self._runs_commands:  # (what follows a KeyboardInterrupt is held too)
            self._poller.show_traceback(run)
        if run.exit_code == DataError.exit_code and not self._runs_commands:
            self.unsaved = next((agent for agent in self._training_agents if agent.run is run), self.unsaved)

    def _on_exit(self, run: ProcessRun) -> None:
        if run is self._coordinator:
            self._on_coordinator_exit(run)
            return
        agent = next(agent for agent in self._agents if agent.run is run)
        match run.outcome:
            case Outcome.SUCCEEDED:
                agent.open_failure = None
            case Outcome.KILLED:
                self._on_killed(agent)
            case Outcome.DISCONNECTED:
                self._disconnected.append(agent)
            case Outcome.FAILED if agent.is_server and run.exit_code == NetworkError.exit_code:
                self._disconnected.append(agent)
            case Outcome.FAILED if run.exit_code == DataError.exit_code and agent.has_left:
                self._on_data_error(agent)
            case Outcome.FAILED if agent.is_latecomer and run.exit_code == TurnedAway.exit_code:
                self._poller.show_traceback(run)
                self._give_up(agent)
                if not self._no_agent_runs() and agent.has_joined:
                    self._print(f"{self._name(agent)} is not restarted")
                if self._no_agent_runs() and not self._others_have_finished() and self._last_death is not None:
                    self._end_with_failure(self._last_death)  # the others have left, but none has finished
            case Outcome.FAILED if agent.is_latecomer or run.has_failed_to_act:
                if agent.has_joined and not agent.is_server and not run.has_failed_to_act:
                    error = run.held_traceback.last_error() or f"exit code {run.exit_code}"
                    text = f"the others have finished, but the script of {self._name(agent)} failed: {error}"
                    agent.open_failure = OpenFailure(agent.ending.steps if agent.ending else sys.maxsize, text)
                self._poller.show_traceback(run)
                self._handle_death(agent)
            case Outcome.FAILED:
                self._end_with_failure(agent)

    def _on_killed(self, agent: AgentProcess) -> None:
        if self._runs_commands:  # (the command may have failed before its machine was killed)
            self._poller.show_traceback(agent.run)
        agent.run.group.send_signal(signal.SIGKILL)  # end its communicator and data loaders too
        self._handle_death(agent)

    def _on_data_error(self, agent: AgentProcess) -> None:
        if self._runs_commands:
            self._end_with_failure(agent)
        else:
            self.unsaved = agent  # the others may still save the model

    def _on_coordinator_exit(self, run: ProcessRun) -> None:
        self._poller.show_traceback(run)
        if run.outcome is not Outcome.SUCCEEDED:
            self._print(f"the coordinator {run.description}; {self.words.an_agent} takes its place")

    def _handle_death(self, agent: AgentProcess) -> None:
        run = agent.run
        agent.restarts = agent.restarts.after_death(
            run.ended_at - run.started_at, by_error=run.outcome is Outcome.FAILED
        )
        event = f"{self._name(agent)} {run.description}"
        if self._others_have_finished():
            self._print(f"{event}; it is not restarted, because the others have finished")
        elif not agent.is_server and (self._no_agent_runs() or self._was_last_to_leave(agent)):
            self._end_with_failure(agent)
        elif (refusal := agent.restarts.refusal) is not None:
            self._print(f"{event}; {refusal}, and the others continue without it")
            if not agent.is_server:
                self.begin_without(agent.label)
            self._give_up(agent)
        else:
            self._print(f"{event}; {agent.restarts}")
            agent.restart_at = run.ended_at + max(agent.restarts.delay, _SAME_FAULT_SECONDS * run.has_failed_to_act)
            self._last_death = self._last_death if agent.is_server else copy.copy(agent)

    def _give_up(self, agent: AgentProcess) -> None:
        """Let the others continue without the vote of an agent that is not restarted. Hosts decide that together."""
        if not self._agents_elsewhere:
            self._given_up.add(agent.label)
            save_given_up(Path(agent.environ["STRETTO_STATE"]), self._given_up)

    def _no_agent_runs(self) -> bool:
        """Whether no agent, here or elsewhere, can have the model."""
        return not self._agents_elsewhere and not any(agent.is_running for agent in self._training_agents)

    def _was_last_to_leave(self, agent: AgentProcess) -> bool:
        """Whether all agents have left without finishing. Those that were restarted meanwhile have nobody to join."""
        if self._agents_elsewhere or not agent.has_left:
            return False
        return not any(one.has_succeeded or (one.is_running and one.has_joined) for one in self._training_agents)

    def _others_have_finished(self) -> bool:
        return self._no_agent_runs() and any(agent.has_succeeded for agent in self._training_agents)

    def _check_timeouts(self, now: float) -> None:
        """Do what is due by now."""
        if not self._is_ending:
            self._handle_disconnected(now)
        if not self._is_ending and self.is_model_lost and not self._agents_elsewhere and self._last_death is not None:
            self._end_with_failure(self._last_death)
            self._ended_with_it = []  # (they had no model, and only waited)
        if not self._is_ending:
            self._show_waiting_notices(now)
            self._restart_agents(now)
            self._kill_late_agents(now)
            self._end_idle_servers(now)
        elif now >= self._kill_at:
            self._signal_all(signal.SIGKILL)
        elif self._is_saving and all(agent.is_over for agent in self._training_agents):
            self.terminate()

    def _handle_disconnected(self, now: float) -> None:
        """Treat an agent that lost the others as dead after a moment, unless the failure of another agent ended the run
        before.
        """
        while self._disconnected and (
            self._no_agent_runs() or now - self._disconnected[0].run.ended_at > _CAUSE_SECONDS
        ):
            self._handle_death(self._disconnected[0])
            if self._is_ending:
                return
            del self._disconnected[0]

    def _restart_agents(self, now: float) -> None:
        finished = self._others_have_finished()
        for agent in self._agents:
            if agent.restart_at is None:
                continue
            if finished:
                agent.restart_at = None
                self._print(f"{self._name(agent)} is not restarted, because the others have finished")
            elif agent.run.is_gone and now >= agent.restart_at:
                agent.restart_at = None
                agent.run = self._start_process(agent.label, agent.command, agent.environ)

    def _kill_late_agents(self, now: float) -> None:
        """Kill a restarted agent that hangs, and can never join, because the others have finished."""
        finished = [agent.run.ended_at for agent in self._training_agents if agent.has_succeeded]
        running = [agent for agent in self._training_agents if agent.is_running]
        if (
            self._agents_elsewhere
            or not finished
            or not all(agent.is_latecomer and not agent.has_joined for agent in running)
        ):
            return
        for agent in running:
            if now - max(*finished, agent.run.started_at) > _LATE_RESTART_SECONDS:
                self._print(f"{self._name(agent)} was restarted, but hangs without joining the others; killing it")
                self._poller.kill(agent.run)

    def _end_idle_servers(self, now: float) -> None:
        """End servers that were not told that all agents have left."""
        if self._agents_elsewhere or not all(agent.is_over for agent in self._training_agents):
            return
        idle = now - max((agent.run.ended_at for agent in self._training_agents), default=now)
        for server in self._agents:
            if not server.is_server or not server.is_running:
                continue
            if idle > 2 * _IDLE_SERVER_SECONDS:
                self._poller.kill(server.run)
            elif idle > _IDLE_SERVER_SECONDS and not self._servers_terminated:
                server.run.group.send_signal(signal.SIGTERM)
        self._servers_terminated |= idle > _IDLE_SERVER_SECONDS

    def _end_with_failure(self, failed_agent: AgentProcess) -> None:
        """End all agents because one has failed."""
        self._failed_agent = failed_agent
        self._ended_with_it = [
            a for a in self._agents if a is not failed_agent and (a.is_running or a in self._disconnected)
        ]
        error = failed_agent.run.held_traceback.last_error()
        if failed_agent.run.outcome is Outcome.FAILED and error and not self._runs_commands:  # (a machine says more)
            self._print(f"{self._name(failed_agent)} failed: {error.removeprefix('stretto.errors.')}")
        self._poller.show_traceback(failed_agent.run)
        self.terminate()

    def _show_held_lines_of_machines(self) -> None:
        """Show what the leader has printed since its traceback, which includes its advice to the user.

        All machines exit after a command fails, and any may be the first. If that one had no error, the lines of all
        machines are shown.
        """
        if not self._runs_commands or self._failed_agent is None:
            return
        is_error_shown = self._failed_agent.run.held_traceback.last_error() is not None
        for agent in self._agents:
            if agent.run.is_shown or not is_error_shown:
                self._poller.show_traceback(agent.run)

    def _report_ended_agents(self) -> None:
        """Print which agents were ended. Known only at the end, because an agent may have finished just when the signal
        came.
        """
        labels = [agent.label for agent in self._ended_with_it if not agent.has_succeeded]
        if labels and self._failed_agent is not None and self._failed_agent.run.outcome is not Outcome.DISCONNECTED:
            run = self._failed_agent.run
            is_stopped = (run.exit_code or 0) - 128 in (signal.SIGINT, signal.SIGTERM)
            # Joined machines name a failed command themselves, and the first one to exit need not be the cause.
            if is_stopped or not self._runs_commands or run.outcome is not Outcome.FAILED:
                event = run.description if is_stopped else "failed"
                self._print(f"{self.words.names(labels)} ended because {self._name(self._failed_agent)} {event}")

    def _on_signal(self, number: int) -> None:
        now = time.monotonic()
        if self.signal is None:
            self.signal, self._signaled_at = number, now
            if self._stop_notice and not self._is_ending:
                self._print(self._stop_notice)
            self.stop(number)
        elif number == signal.SIGINT or (now - self._signaled_at > SAME_SIGNAL_SECONDS and not self._runs_commands):
            # (a scheduler may send SIGTERM to one process after the other, and again at the time limit)
            self._kill_at = now

    def _begin_to_end(self, seconds: float) -> None:
        """Restart nobody from now on, and kill what is left after ``seconds``."""
        self._is_ending = True
        self._kill_at = min(self._kill_at, time.monotonic() + seconds)
        for agent in self._agents:
            agent.restart_at = None

    def _signal_all(self, number: signal.Signals) -> None:
        for agent in self._agents:
            if not agent.run.is_gone:
                agent.run.group.send_signal(number)

    def _failure_error(self, agent: AgentProcess) -> ScriptFailed:
        what = f"{self._name(agent)} {agent.run.description}"
        if agent.run.outcome is Outcome.FAILED:
            return ScriptFailed(what)
        if len(self._training_agents) > 1:
            what += f", and no remaining {self.words.agent} has the model"
        memory = ", and check whether the machine ran out of memory" if agent.run.exit_code == -signal.SIGKILL else ""
        return NobodyLeft(what, f"; start the run again{memory}")
