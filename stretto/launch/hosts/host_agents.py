"""The processes of one attempt on one host."""

from __future__ import annotations

import math
import os
import sys
import time
from typing import Final, Self

from stretto.core.decoding import decode_json
from stretto.core.redaction import redact
from stretto.core.user_messages import TrainingWaits
from stretto.errors import Disagreement
from stretto.launch.agent_process import AgentProcess
from stretto.launch.hosts.run import AgentState, AgentStatus, HostStatus, Outcome, Run, Voters
from stretto.launch.hosts.run_folder import HOST_VARIABLE, RUN_VARIABLE, THREADS_VARIABLE, RunFolder, host_folders
from stretto.launch.hosts.script_files import changed_files
from stretto.launch.hosts.situation import Situation
from stretto.launch.local import agent_environment
from stretto.launch.output import kind_of, message_of
from stretto.launch.supervisor import NobodyLeft, Supervisor
from stretto.membership.coordinator_process import CoordinatorOptions
from stretto.membership.standing import expect_waiting, save_gateways, save_given_up
from stretto.membership.vote_file import load_vote

_MAX_CAUSE_LINES: Final = 200
_REJOIN_SECONDS: Final = 30.0
"""Agents that were cut off may still wait for so long after their host is back."""
_STATES: Final[dict[str, AgentState]] = {
    "member": "training",
    "blocked": "blocked",
    "outside": "joining",
    "left": "leaving",
}


class HostAgents:
    """The agents of host ``index`` in the current attempt, and its coordinator. A context manager.

    Attributes:
        key: identifies the attempt.
        is_new: whether no earlier supervisor of this host has taken part in it.
        supervisor: starts and restarts the processes.
    """

    def __init__(self, situation: Situation, index: int, folder: RunFolder) -> None:
        self._run = run = situation.run
        self._gateways: list[str] = []
        self._index, self._folder, self.key = index, folder, run.attempt.key
        self._votes, self.is_new = folder.begin_attempt(self.key)
        if run.job.command:
            expect_waiting(self._votes)
        self._is_founder = self.is_new and index in run.attempt.founders
        self._is_started = False
        self._cause: list[str] = []
        self._given_up: frozenset[int] | None = None
        self._absent: set[int] = set()
        self._missed_hosts_at = -math.inf
        self.supervisor = Supervisor(
            self._write_line,
            piped=True,
            agents_elsewhere=run.size > 1,
            restarts=run.job.options.restarts,
            runs_commands=bool(run.job.command),
            keep_hidden=self._keep_hidden,
            set_aside=folder.write_line if run.job.command and not run.is_invited else None,
        )
        self.supervisor.words = run.words(index)

    def __enter__(self) -> Self:
        self.supervisor.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        self.supervisor.__exit__()

    def follow(self, situation: Situation) -> None:
        """Start the agents when there are others to train with, and tell them about the other hosts."""
        if situation.run.hosts != self._run.hosts:
            self.supervisor.words = situation.run.words(self._index)
        self._run = situation.run
        if (gateways := situation.gateways(self._index)) != self._gateways:
            self._gateways = gateways
            save_gateways(self._votes, gateways)
        if not self._is_started:
            self._start_if_possible(situation)
        if situation.lost & situation.awaited:
            self._missed_hosts_at = time.monotonic()
        if situation.given_up != self._given_up:
            self._given_up = situation.given_up
            save_given_up(self._votes, self._given_up)

    def begin_without(self, labels: range) -> None:
        """Tell the coordinator, if it is here, not to wait for these agents."""
        if self.supervisor.has_coordinator:
            for label in set(labels) - self._absent:
                self._absent.add(label)
                self.supervisor.begin_without(label)

    def status(self) -> HostStatus:
        return HostStatus(
            attempt=self.key,
            agents=tuple(self._agent_status(agent) for agent in self.supervisor.agents),
            coordinates=self.supervisor.has_coordinator,
            is_model_lost=self.supervisor.is_model_lost,
            open_failure=self.supervisor.open_failure,
            is_new=bool(self._folder.read_note("new")),
            has_save=self._has_save,
            has_result=bool(self._folder.read_note("result")),
            files=self._folder.read_note("copy"),
            is_delivered=bool(self._folder.read_note("delivered")),
            is_flawed=bool(self._folder.read_note("flawed")),
        )

    @property
    def _has_save(self) -> bool:
        earlier = (folder for name in self._run.job.resumes for folder in host_folders(name).values())
        return self._folder.has_saved_state or self._folder.backup.exists() or any(x.has_saved_state for x in earlier)

    @property
    def voters(self) -> Voters:
        """Those of the latest view that an agent has seen here."""
        standings = filter(None, (agent.standing for agent in self.supervisor.agents))
        return max((Voters(self.key, one.view, one.voters) for one in standings if one.view), default=Voters())

    def failure(self, host: str) -> Outcome | None:
        """Return the end of the run if a script has failed here."""
        error = self.supervisor.error
        if not self.has_process and (changed := self._folder.read_note("changed")):
            return Outcome(
                kind="failed",
                exit_code=Disagreement.exit_code,
                wall=time.time(),
                reason="the script did not begin as it did at the first start of the run",
                cause=tuple(self._cause[-_MAX_CAUSE_LINES:]),
                is_before_training=True,
                changed=decode_json(changed, tuple[str, ...]),
            )
        if error is None or isinstance(error, NobodyLeft) or self._run.is_invited:
            return None
        cause = self._cause[:1] + self._cause[1:][-_MAX_CAUSE_LINES:]
        code = self.supervisor.failed_exit_code if self._run.job.command else error.exit_code
        text = f"the run {self.supervisor.failure_description}" if self._run.job.command else error
        return Outcome(
            kind="failed",
            exit_code=code,
            wall=time.time(),
            reason=f"on {host}, {text}",
            cause=tuple(cause),
            is_before_training=bool(self._folder.read_note("untrained")),
        )

    @property
    def own_exit_code(self) -> int | None:
        """The exit code of an invited machine whose process has failed for good. The others go on without it."""
        for agent in self.supervisor.agents if self._run.is_invited else ():
            if self.supervisor.has_given_up(agent) and (code := agent.run.exit_code):
                return code if code > 0 else 128 - code
        return None

    @property
    def has_process(self) -> bool:
        return not all(agent.is_over for agent in self.supervisor.agents)

    def _write_line(self, line: str, is_error: bool) -> None:
        misses_hosts = time.monotonic() - self._missed_hosts_at < _REJOIN_SECONDS
        if isinstance(message_of(line), TrainingWaits) and (self._run.is_invited or misses_hosts):
            return  # The supervisor names the lost hosts. The advice of an agent, --min-agents, would split the run.
        kind = kind_of(line, is_error)
        error = self.supervisor.error
        if self._run.is_invited:
            line = line.removeprefix(f"{self._index}| ")
        elif kind in ("err", "common") and error is not None and not isinstance(error, NobodyLeft):
            kind = "cause"
            self._cause.append(line[:1000])
        self._folder.write_line(kind, line)

    def _keep_hidden(self, line: str) -> None:
        """Keep a line for ``stretto logs``. A launcher shows only the cause that has ended the run."""
        if self._run.is_invited:
            self._write_line(line, True)
        else:
            self._folder.write_line("cause", line)

    def _start_if_possible(self, situation: Situation) -> None:
        run = situation.run
        if situation.is_training:
            self._start(situation, joins_late=True)
        elif self._is_founder and run.attempt.first == self._index:
            self._start_coordinator(situation)
            self._start(situation, joins_late=False)
        elif self._is_founder and (situation.has_coordinator or run.is_invited):
            self._start(situation, joins_late=False)

    def _start_coordinator(self, situation: Situation) -> None:
        run = situation.run
        if run.attempt.restarts.deaths and not run.job.command:
            place = redact(run.job.options.checkpoint or "")
            self._write_line(
                f"stretto: no remaining agent has the model; all are {run.attempt.restarts}, to continue from the "
                f"checkpoint {place}",
                True,
            )
        request = CoordinatorOptions(
            num_agents=run.attempt.size,
            secret=run.agent_secret,
            host="127.0.0.1",  # (other hosts reach it through the gateways)
            port=0,
            min_agents=run.job.options.min_agents,
            folder=str(self._votes),
        )
        self.supervisor.start_coordinator(request, guarded=True)

    def _start(self, situation: Situation, *, joins_late: bool) -> None:
        run, self._is_started = situation.run, True
        job, labels = run.job, run.labels(self._index)
        command = [
            sys.executable,
            *job.launcher,
            *["-P"] * run.is_invited,
            *["-m"] * job.is_module,
            job.script,
            *job.arguments,
        ]
        size = max(run.attempt.size, labels.stop)
        extra = {"STRETTO_SUMMARY": "1", "STRETTO_ADDRESS": run.hosts[self._index].address}
        if job.command:
            extra |= {RUN_VARIABLE: run.name, THREADS_VARIABLE: os.environ.get("OMP_NUM_THREADS", "")}
            extra[HOST_VARIABLE] = run.hosts[self._index].name
        if job.command and (changed := changed_files(run.files)):
            self._write_line(f"stretto: changed since the run began: {', '.join(changed)}", True)
        first = self._first_address(run)
        common = agent_environment(extra, first, size, 0, run.agent_secret, job.link, None, self._votes, job.options)
        for local_rank, label in enumerate(labels):
            own = {"STRETTO_RANK": str(label), "STRETTO_LOCAL_RANK": str(local_rank)}
            self.supervisor.start(label, command, common | own, joins_late=joins_late)

    def _first_address(self, run: Run) -> str:
        """Return the address of the coordinator's host. Process groups meet there, so all hosts need the same one."""
        is_own = run.attempt.first == self._index and len(run.hosts) > 1
        outer = run.hosts[run.attempt.first].address
        return outer if outer and (run.job.launcher or is_own) else self._gateways[0]

    def _agent_status(self, agent: AgentProcess) -> AgentStatus:
        standing = agent.standing
        view = standing.view if standing is not None else 0
        if agent.has_succeeded or agent is self.supervisor.unsaved:
            return AgentStatus(agent.label, "finished", view, agent.ending)
        if not agent.is_running:
            return AgentStatus(agent.label, "dead" if self.supervisor.has_given_up(agent) else "joining")
        if standing is None and not agent.is_latecomer:
            return AgentStatus(agent.label, "starting")
        state = "joining" if standing is None else _STATES[standing.state]
        lacks_vote = state == "joining" and load_vote(self._votes, agent.label) is None
        return AgentStatus(agent.label, state, view, lacks_vote=lacks_vote)
