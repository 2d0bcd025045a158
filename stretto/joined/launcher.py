"""Starts the machine processes of ``stretto join`` on this machine: imitated ones, or the one of an invitation."""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

import msgspec

from stretto.errors import ScriptFailed
from stretto.joined.invitation import Invitation
from stretto.joined.launch import LABEL_FILE, Launch
from stretto.launch.agent_process import Outcome, ProcessRun, RestartPolicy
from stretto.launch.local import LaunchOptions, agent_environment
from stretto.launch.output import print_line
from stretto.launch.process_poller import ProcessPoller
from stretto.launch.supervisor import SAME_SIGNAL_SECONDS, Supervisor
from stretto.membership.coordinator_process import CoordinatorOptions
from stretto.transport.secret import new_secret

MACHINE_MODULE: Final = "stretto.joined.machine"
STOP_NOTICE: Final = "stopping; the command gets the signal, and only what it saves is kept (stop again to kill it)"


def encode(launch: Launch) -> str:
    """Return the argument of the machine process."""
    return msgspec.json.encode(launch).decode()


def _machine_command(launch: Launch) -> list[str]:
    return [sys.executable, "-P", "-m", MACHINE_MODULE, encode(launch)]


def run_imitated(launch: Launch, machines: int, options: LaunchOptions, environ: Mapping[str, str]) -> int:
    """Run all machines here, and return the exit code."""
    secret = new_secret()
    with Supervisor(
        print_line, piped=True, restarts=options.restarts, stop_notice=STOP_NOTICE, passes_signal=True
    ) as run:
        request = CoordinatorOptions(
            num_agents=machines, secret=secret, host="127.0.0.1", port=0, min_agents=options.min_agents
        )
        address = run.start_coordinator(request)
        common = agent_environment(environ, address, machines, 0, secret, "tcp", None, run.folder, options)
        common["OMP_NUM_THREADS"] = launch.threads or "1"
        for label in range(machines):
            run.start(label, _machine_command(launch), common | {"STRETTO_RANK": str(label), "STRETTO_LOCAL_RANK": "0"})
        try:
            return run.wait()
        except ScriptFailed:
            codes = [agent.run.exit_code for agent in run.agents if agent.run.outcome is Outcome.FAILED]
            if not codes:
                raise
            return codes[0] or ScriptFailed.exit_code  # (the machine has said why)


class InvitedMachine:
    """Runs the one machine process of this machine, and restarts it if it is killed. The output is not redirected.

    Args:
        label: its number; None for the lowest free one.
        on_joining: called once, when the machine process is about to take its number.
    """

    def __init__(
        self,
        launch: Launch,
        invitation: Invitation,
        label: int | None,
        options: LaunchOptions,
        environ: Mapping[str, str],
        on_joining: Callable[[], None] | None = None,
    ) -> None:
        self._launch, self._invitation, self._label = launch, invitation, label
        self._options, self._environ, self._on_joining = options, environ, on_joining
        self._poller = ProcessPoller(print_line, self._on_signal)
        self._run: ProcessRun | None = None
        self._signal: int | None = None
        self._signaled_at = 0.0

    def run(self) -> int:
        """Return the exit code."""
        restarts = RestartPolicy(self._options.restarts)
        with self._poller:
            while True:
                run = self._run_once()
                assert run.exit_code is not None
                if self._signal is not None:
                    return 128 + self._signal
                if run.exit_code >= 0:
                    return run.exit_code
                restarts = restarts.after_death(run.ended_at - run.started_at)
                event = f"the process of Stretto on this machine {run.description}"
                if restarts.refusal is not None:
                    raise ScriptFailed(f"{event}; {restarts.refusal}")
                print_line(f"stretto: {event}; {restarts}", True)
                time.sleep(restarts.delay)

    def _run_once(self) -> ProcessRun:
        invitation, folder = self._invitation, self._poller.folder
        with suppress(OSError, ValueError):
            self._label = int((folder / LABEL_FILE).read_bytes())
        environ = agent_environment(
            self._environ,
            invitation.addresses,
            max(invitation.machines, (self._label or 0) + 1),  # (a spare has a higher number)
            0,
            invitation.secret,
            "tcp",
            None,
            folder,
            self._options,
        )
        environ |= {"STRETTO_RANK": "" if self._label is None else str(self._label), "STRETTO_LOCAL_RANK": "0"}
        run = self._run = self._poller.start(_machine_command(self._launch), environ, piped=False)
        while run.is_running:
            self._poller.poll()
            if self._on_joining is not None and (folder / LABEL_FILE).exists():
                on_joining, self._on_joining = self._on_joining, None
                on_joining()
        self._poller.kill(run)
        return run

    def _on_signal(self, number: int) -> None:
        run, now = self._run, time.monotonic()
        if self._signal is None:
            self._signal, self._signaled_at = number, now
            print_line(f"stretto: {STOP_NOTICE}", True)
            if run is not None and run.is_running:
                os.kill(run.group.pgid, number)
        elif run is not None and (number == signal.SIGINT or now - self._signaled_at > SAME_SIGNAL_SECONDS):
            run.group.send_signal(signal.SIGKILL)
