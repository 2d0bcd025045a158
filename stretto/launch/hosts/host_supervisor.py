"""The supervisor of one host: a process of its own, without a terminal, that lasts as long as the run.

* It starts the agents of its host, and restarts them (:mod:`stretto.launch.supervisor`).
* If a script fails, it tells the other hosts, and all end.
* If no agent of any host has the model, the first host in contact begins a new attempt from the checkpoint. Under
  ``stretto join``, it does not start over while a missing host may have the only saved state.
* It says when a host is lost and when it is back, and starts the supervisor there again if ssh lets it.
* While a quorum trains, it stops counting hosts that are lost, and counts them again when they are back.
* SIGTERM means that its machine shuts down. Its agents leave with their work, and the other hosts go on. The same
  happens if the user removes the host.
* In a run with an invitation there is no ssh. The first host begins when the machines have arrived, each supervisor
  speaks to a terminal of its own, and a failure ends only its own host.
* Under ``stretto join``, it does not stay without a process or a training to serve, whatever it is waiting for.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
import sys
import threading
import time
from time import monotonic
from typing import Final

from msgspec.structs import replace

from stretto.core.event_log import EventLog
from stretto.core.redaction import redact
from stretto.core.signals import FOR_SCRIPTS, do_nothing
from stretto.core.user_messages import Detail
from stretto.errors import DataError, NetworkError, ScriptFailed, StrettoError, TurnedAway
from stretto.launch.endings import UNSAVED
from stretto.launch.hosts.admission import Application, takes_over
from stretto.launch.hosts.host_agents import HostAgents
from stretto.launch.hosts.notices import Notices, describe_arrivals, describe_minority, removal_command
from stretto.launch.hosts.peers import LOST_SECONDS, PeerSupervisors, apply
from stretto.launch.hosts.requests import Follow, Update
from stretto.launch.hosts.run import AgentStatus, HostStatus, Message, Outcome, Run, plan_attempt
from stretto.launch.hosts.run_folder import RunFolder
from stretto.launch.hosts.situation import Situation
from stretto.launch.hosts.ssh import HostError, Session
from stretto.launch.hosts.tunnels import Tunnels
from stretto.membership.messages import COORDINATOR_LABEL

_STEP_SECONDS: Final = 0.2
_SETTLE_SECONDS: Final = 3.0
"""How long the model must seem lost. By then the statuses of all hosts are newer than the last death."""
_PRESENT_SECONDS: Final = 5.0
_ABSENT_SECONDS: Final = 30.0
"""How long the hosts wait for a missing one before they begin without it."""
_LAST_HOPE_SECONDS: Final = 300.0
"""The same before a run without checkpoints fails. The missing host may still have the model."""
_FINISH_ALONE_SECONDS: Final = 60.0
"""How long hosts that have finished wait if they are a minority. The others may still be training."""
_ALONE_SECONDS: Final = 24 * 3600.0
"""How long a minority that cannot train waits for the other hosts."""
_UNWATCHED_SECONDS: Final = 3600.0
"""How long an invited machine stays idle if no terminal shows what it waits for."""
_ARRIVAL_SECONDS: Final = 20.0
"""How long enough invited machines wait for the next one, before they begin without the rest."""
_REVIVE_INTERVAL: Final = 10.0
_OFFER_INTERVAL: Final = 2.0
"""Between two calls at the address of an invited machine that is missing."""


class HostSupervisor:
    """The supervisor of host ``index`` of a run."""

    def __init__(self, folder: RunFolder, index: int, peers: PeerSupervisors, events: EventLog) -> None:
        self._folder, self._index, self._peers, self._events = folder, index, peers, events
        self._saved: Run | None = None
        self._since: dict[str, float] = {}
        self._attempt_began = 0.0
        self._lost: frozenset[int] = frozenset()
        """The hosts whose loss is confirmed. One that is cut off itself confirms none."""
        self._present: frozenset[int] = frozenset()
        self._had_quorum, self._cannot_save = True, False
        self._revivers: dict[int, threading.Thread] = {}
        self._tunnels = Tunnels(index, self._print)
        self._refusing: set[int] = set()
        """Hosts that do not let this one log in."""
        peers.status = HostStatus(is_new=bool(folder.read_note("new")))
        run = peers.situation().run
        self._is_joined = bool(run.job.command)
        self._identity, self._notices = run.hosts[index].identity, Notices(run, self._print)
        self._has_failed = self._has_named_missing = False
        self._seen: object = None
        self._successor = ""
        """Another run of the same invitation, in which a missing host is now."""

    def run(self) -> None:
        """Return when the run has ended, or when this host has left it."""
        situation = self._peers.situation()
        labels = list(situation.run.labels(self._index))
        self._events.event("host", host=situation.run.hosts[self._index].name, labels=labels)
        with self._tunnels, self._peers:  # (the last messages may need the tunnels)
            while self._run_attempt():
                pass
        if (outcome := self._save().outcome) is not None:
            self._events.event("end", outcome=outcome.kind)
            if outcome.kind == "finished":
                self._notices.on_finish(self._save())
                if self._folder.final_weights.exists():
                    self._folder.remove_saved_state()

    def _run_attempt(self) -> bool:
        """Run the agents of the current attempt. Return whether another one follows."""
        self._since.clear()
        with HostAgents(self._peers.situation(), self._index, self._folder) as agents:
            self._attempt_began = monotonic() if agents.is_new else -math.inf  # (a power cut is no quick death)
            while True:
                self._poll(agents)
                run, situation = self._save(), self._peers.situation()
                self._tunnels.follow(run, situation.lost)
                if reason := self._find_reason_to_go(situation, has_process=agents.has_process):
                    self._print(reason)
                    return False
                if self._is_leaving(agents, run):
                    if self._leave(agents, run):
                        return False
                elif situation.run is not run:
                    continue
                elif run.outcome is not None:
                    if self._end(agents, situation):
                        return False
                elif run.attempt.key != agents.key:
                    return True
                elif run.has_begun:
                    self._act(agents, situation)
                else:
                    self._await_arrivals(situation)

    def _find_reason_to_go(self, situation: Situation, *, has_process: bool) -> str:
        """Return why this supervisor ends although the run has not; empty if it stays."""
        run = situation.run
        if run.hosts[self._index].identity != self._identity:
            return "another machine has taken the place of this one"
        is_idle = self._is_joined and not has_process and not situation.is_training
        if (offer := self._peers.offer) is not None and not run.has_begun:
            self._folder.offer = offer
            self._folder.write_note("successor", offer.name)
            return f"other machines have returned with {offer.display_name}, so that run continues instead of a new one"
        if is_idle and self._successor:
            self._folder.write_note("successor", self._successor)
            return "the other machines have another run with this invitation, so this one leaves its earlier start"
        if self._has_lasted("idle", is_idle, _ALONE_SECONDS):
            self._fail(run, "no machine has trained for a day; start the run again", NetworkError.exit_code)
            return f"{run.display_name} ends. With --resume, the same command continues what it has saved"
        if self._has_lasted("idle", is_idle, _UNWATCHED_SECONDS) and run.is_invited and not self._folder.has_terminal:
            return "this machine has waited for an hour, and has no terminal; the same command returns to the run"
        return ""

    def _await_arrivals(self, situation: Situation) -> None:
        run, count = situation.run, len(situation.statuses)
        is_enough = count >= (run.job.options.min_agents or run.size)
        is_tired = self._has_lasted(f"{count} have arrived", is_enough, _ARRIVAL_SECONDS)
        self._revive_hosts(situation)
        if self._index == 0 and (situation.is_complete or is_tired):
            self._peers.update(replace(run, attempt=plan_attempt(run.hosts, situation.statuses, run.attempt.restarts)))
        elif self._has_lasted("no first", 0 in situation.lost, _LAST_HOPE_SECONDS):
            self._fail(run, "its first machine was lost before it began; start it again", NetworkError.exit_code)

    def _is_leaving(self, agents: HostAgents, run: Run) -> bool:
        return agents.supervisor.signal is not None or self._index in run.removed or self._has_failed

    def _leave(self, agents: HostAgents, run: Run) -> bool:
        """Let the agents save and exit while the run goes on. Return whether they have."""
        agents.supervisor.stop()
        self._folder.has_left = True
        if agents.has_process:
            self._give_up_vote()
            return False
        name = run.hosts[self._index].name
        if run.is_invited:
            self._note_exit(agents, run)
            if self._stay_as_relay(agents):
                return False
        elif run.outcome is None and self._index not in run.removed:
            self._print(f"{name} has left the run on a signal. It returns after a reboot, or with stretto add {name}")
        self._give_up_vote()
        self._peers.status = HostStatus(has_left=True)
        return True

    def _give_up_vote(self) -> None:
        """The others may go on as if this host had never been there. So it must not count when it returns."""
        if self._peers.status.is_leaving:
            return
        self._peers.status = replace(self._peers.status, is_leaving=True)
        run = self._peers.situation().run
        if run.has_begun and run.outcome is None and self._peers.has_company:
            self._peers.update(run.with_away([self._index]))

    def _note_exit(self, agents: HostAgents, run: Run) -> None:
        number = agents.supervisor.signal
        code = 128 + number if number else (self._has_failed and agents.own_exit_code) or TurnedAway.exit_code
        if self._index in run.removed and not self._folder.read_note("exit"):
            self._print("this machine was removed from the run; stretto invite on a member prints a line to join again")
        self._folder.write_note("exit", str(code))
        if self._index == 0 and not run.has_begun and number == signal.SIGINT:
            self._peers.update(replace(run, outcome=Outcome(kind="stopped", exit_code=code, wall=time.time())))

    def _stay_as_relay(self, agents: HostAgents) -> bool:
        """Return whether other machines train on that may reach each other only through this one."""
        situation = self._peers.situation()
        run, others = situation.run, situation.statuses.keys() - {self._index}
        is_needed = self._peers.gateway.relays_data or not any(run.hosts[index].is_hub for index in others)
        if len(others) < 2 or not is_needed or not situation.is_training or self._index in run.removed:
            return False
        self._peers.status = HostStatus(attempt=agents.key, agents=(AgentStatus(self._index, "dead"),))
        if self._has_lasted("relay", True, _SETTLE_SECONDS) and not self._folder.read_note("relays"):
            self._print(f"this machine relays for {run.names(others)} until they end; stretto stop ends them now")
            self._folder.write_note("relays", "yes")
        return True

    def _poll(self, agents: HostAgents) -> None:
        """Attend to the processes for a moment, and publish what has become of them."""
        until = monotonic() + _STEP_SECONDS
        agents.supervisor.poll()
        while not self._pop_news(agents) and monotonic() < until:
            agents.supervisor.poll()
        run = self._peers.situation().run
        name = run.hosts[self._index].name
        if self._is_joined:
            self._folder.write_note("bar", agents.supervisor.unfinished_line or describe_arrivals(run))
        if run.is_invited:
            self._notices.on_arrivals(run)
            if run.outcome is None and not self._is_leaving(agents, run):
                self._has_failed = self._counts_as_failure(agents.own_exit_code, self._peers.situation())
        if run.outcome is None and (failure := agents.failure(name)) is not None:
            self._peers.update(replace(run, outcome=failure))
        if (error := agents.supervisor.saving_error) is not None and not self._is_leaving(agents, run):
            self._peers.update(replace(run, saving_error=f"on {name}, {error}"))
        if not self._is_leaving(agents, run):  # a script that exits on the signal has not finished the training
            self._peers.status = status = agents.status()
            succeeded = frozenset(agent.label for agent in status.agents if agent.state == "finished")
            self._peers.update(replace(run, succeeded=succeeded, voters=agents.voters))
        self._peers.dial_new_hosts()

    def _counts_as_failure(self, code: int | None, situation: Situation) -> bool:
        """A machine that has come too late stays to learn who has the result. The statuses of the others may lag."""
        if code != TurnedAway.exit_code:
            return code is not None
        is_settled = self._has_lasted("turned away", True, _SETTLE_SECONDS)
        return not situation.is_ending and (is_settled or not situation.is_training)

    def _pop_news(self, agents: HostAgents) -> bool:
        """Return whether something has changed while no agent runs here. A start and an end take several such turns."""
        before = self._seen
        if agents.has_process:
            self._seen = None
            return False
        situation = self._peers.situation()
        self._seen = agents.key, situation.run, dict(situation.statuses)
        return self._seen != before

    def _save(self) -> Run:
        run = self._peers.situation().run
        if run != self._saved:
            with contextlib.suppress(OSError):  # a full disk; the other hosts have their copies
                self._folder.save(run)
                self._saved = run
        return run

    def _end(self, agents: HostAgents, situation: Situation) -> bool:
        """End the agents as the outcome requires. Return whether no host needs this one any more."""
        run, supervisor = situation.run, agents.supervisor
        assert run.outcome is not None
        others = {agent.state for status in situation.statuses.values() for agent in status.agents}
        if not self._cannot_save and not self._had_quorum and not situation.has_quorum and "blocked" in others:
            self._cannot_save = True
            if run.outcome.kind == "stopped" and run.job.options.checkpoint is not None:
                own = run.hosts[self._index].name
                self._print(
                    f"{own} cannot save while it waits for other hosts; a new start resumes from the last checkpoint"
                )
        can_save = bool(run.job.command) or not self._cannot_save
        is_saving = run.outcome.kind == "stopped" and not run.ends_at_once and can_save
        if is_saving:
            supervisor.stop(run.outcome.exit_code - 128)
        elif run.outcome.kind != "finished" or not any(one.is_running and one.has_left for one in supervisor.agents):
            supervisor.terminate()
        serves = supervisor.has_coordinator or run.hosts[self._index].is_hub
        is_needed = is_saving and serves and others & {"training", "leaving"}
        return not agents.has_process and not is_needed

    def _act(self, agents: HostAgents, situation: Situation) -> None:
        run = situation.run
        try:
            agents.follow(situation)
        except StrettoError as e:
            self._fail(run, f"on {run.hosts[self._index].name}, {e}", e.exit_code)
        for index in range(len(run.hosts)):
            status = situation.statuses.get(index)
            is_absent = self._has_lasted(f"absent {index}", status is None or not status.agents)
            if situation.has_quorum and (is_absent or index not in run.attempt.founders):
                agents.begin_without(run.labels(index))
        self._report_hosts(situation)
        self._update_present(situation)
        if run.job.command:
            self._notices.on_situation(situation)
        self._revive_hosts(situation)
        self._decide(situation)

    def _update_present(self, situation: Situation) -> None:
        """Propose a list of present hosts, and put it in force once a quorum of the former list knows it.

        A host that is cut off misses the others one by one. For a moment, it seems to have a quorum without some.
        """
        run, present, before = situation.run, situation.present, self._present
        self._present = present
        own = situation.statuses[self._index]
        if own.is_new and (situation.has_quorum or any(agent.state == "training" for agent in own.agents)):
            self._folder.write_note("new", "")
        is_due = self._has_lasted(
            "present", before == present != run.present, _PRESENT_SECONDS * bool(run.present - present)
        )
        if run.agreed != run.comings_and_goings:
            if situation.is_list_agreed:
                self._peers.update(replace(run, agreed=run.comings_and_goings))
        elif is_due and self._index == min(situation.statuses):
            self._peers.update(run.with_present(present))

    def _has_lasted(self, name: str, holds: bool, seconds: float = _ABSENT_SECONDS) -> bool:
        """Return whether a condition has held at every call for ``seconds`` seconds."""
        if not holds:
            self._since.pop(name, None)
        return holds and monotonic() - self._since.setdefault(name, monotonic()) >= seconds

    def _decide(self, situation: Situation) -> None:
        """End the run, or begin the next attempt, if it is time."""
        run, has_quorum = situation.run, situation.has_quorum
        patience = _ABSENT_SECONDS if run.job.options.checkpoint else _LAST_HOPE_SECONDS
        is_first = self._index == min(situation.statuses)
        states = {agent.state for status in situation.statuses.values() for agent in status.agents}
        is_waiting = not has_quorum and ("blocked" in states or "training" not in states)
        is_finished = self._has_lasted("finished", situation.is_finished, 0 if has_quorum else _FINISH_ALONE_SECONDS)
        is_lost = self._has_lasted("lost", has_quorum and situation.is_model_lost, _SETTLE_SECONDS)
        is_complete = situation.is_complete or situation.is_refilled
        is_tired = self._has_lasted("patience", is_lost, 0 if is_complete else patience)
        is_tired &= not situation.possible_savers
        if run.job.command and is_lost and not is_tired:
            self._name_missing(situation)
        if is_finished and situation.open_failure and not run.is_invited:
            self._fail(run, situation.open_failure)
        elif is_finished:
            self._finish(situation)
        elif is_tired and is_first:
            self._restart(situation)
        elif self._has_lasted("alone", is_waiting, _ALONE_SECONDS):
            reason = (
                f"{run.names(situation.lost & situation.awaited)} did not come back within a day; start the run again"
            )
            self._fail(run, reason, NetworkError.exit_code)

    def _name_missing(self, situation: Situation) -> None:
        run, savers = situation.run, situation.possible_savers
        missing = situation.lost & (savers or situation.awaited)
        if not missing or self._has_named_missing:
            return
        self._has_named_missing = True
        if savers:
            self._print(
                f"the run waits for {run.names(savers)}, since no other host has a saved state. To begin again at the "
                f"first step, run: {removal_command(run, savers)}"
            )
        else:
            self._print(
                f"the run waits up to {_LAST_HOPE_SECONDS / 60:g} minutes for {run.names(missing)}, which may have a "
                f"later state or the final model. To continue now, run: {removal_command(run, missing)}"
            )

    def _finish(self, situation: Situation) -> None:
        """End a run whose training has finished. It fails if the script that has to save the model does not end."""
        run, first = situation.run, situation.unfinished_first_agent
        if run.job.command:
            self._finish_joined(situation)
        elif first is None:
            outcome = Outcome(kind="finished", exit_code=0, wall=time.time(), first_host=situation.first_host)
            self._peers.update(replace(run, outcome=outcome))
        elif situation.has_died(first) or self._has_lasted("finished", True):
            host = run.names(index for index in range(len(run.hosts)) if first in run.labels(index))
            fate = "failed" if situation.has_died(first) else "was lost"
            self._fail(run, f"agent {first} on {host} had rank 0 at the last step, and then {fate}: {UNSAVED}")

    def _finish_joined(self, situation: Situation) -> None:
        """A run of ``stretto join`` has finished only if a host in contact has its result."""
        run, statuses = situation.run, situation.statuses
        if (holder := situation.first_host) is not None:
            is_flawed = any(status.is_flawed for status in statuses.values())
            flaw = f"its model has the flaw that its last lines name. The result is on {run.hosts[holder].name}"
            outcome = Outcome(
                kind="finished",
                exit_code=DataError.exit_code if is_flawed else 0,
                reason=flaw if is_flawed else "",
                wall=time.time(),
                first_host=holder,
                files=statuses[holder].files,
                is_delivered=any(status.is_delivered for status in statuses.values()),
            )
            self._peers.update(replace(run, outcome=outcome))
        elif self._has_lasted("finished", True):
            lost = run.names(situation.lost - run.removed - run.vacant)
            where = f"look for it on {lost}, or " if lost else ""
            reason = f"no host in contact has the result of the run; {where}repeat the command to train the end again"
            self._fail(run, reason, DataError.exit_code)

    def _restart(self, situation: Situation) -> None:
        run = situation.run
        restarts = run.attempt.restarts.after_death(monotonic() - self._attempt_began - _SETTLE_SECONDS)
        lost = f"no remaining {run.words(self._index).agent} has the model"
        if run.job.options.checkpoint is None and not run.job.command:
            self._fail(run, f"{lost}; start the run again, with --checkpoint so that it can resume by itself")
        elif restarts.refusal is not None:
            self._fail(run, f"{lost}, and {restarts.refusal}; see stretto logs, and start the run again")
        else:
            founders = situation.statuses.keys() - run.removed
            counted = run.with_present(run.present)  # (all may have left together)
            self._peers.update(replace(counted, attempt=plan_attempt(run.hosts, founders, restarts)))

    def _fail(self, run: Run, reason: str, exit_code: int = ScriptFailed.exit_code) -> None:
        outcome = Outcome(kind="failed", exit_code=exit_code, wall=time.time(), reason=reason)
        self._peers.update(replace(run, outcome=outcome))

    def _print(self, text: Detail | str, kind: str = "err") -> None:
        self._folder.write_line("quiet-err" if isinstance(text, Detail) else kind, f"stretto: {text}")

    def _report_hosts(self, situation: Situation) -> None:
        """Say which hosts are lost or back. The first host in contact speaks for all."""
        run, own = situation.run, situation.run.hosts[self._index].name
        lost, awaited = situation.lost - run.removed - run.vacant, situation.awaited
        back = self._lost & situation.statuses.keys()
        is_speaker = run.is_invited or self._index == min(situation.statuses.keys() - back)
        confirmed = self._confirm_losses(situation, lost)
        if is_speaker:
            for index in sorted((confirmed - self._lost) & awaited):
                text = f"{run.hosts[index].name} is lost: {own} has not heard from it for {LOST_SECONDS:g} s"
                self._print(text, self._choose_kind(situation, index))
                self._events.event("host lost", host=run.hosts[index].name, by=own)
            for index in sorted(back):
                self._print(f"{run.hosts[index].name} is back", self._choose_kind(situation, index))
                self._events.event("host back", host=run.hosts[index].name, by=own)
        is_cut_off = self._has_lasted("cut off", bool(lost & awaited) and not situation.has_quorum, LOST_SECONDS)
        if is_speaker and is_cut_off and self._had_quorum:
            self._print(
                describe_minority(situation, self._index) if run.is_invited else self._describe_waiting(situation),
                "waiting",
            )
        self._lost = (self._lost & lost) | confirmed
        self._had_quorum = not is_cut_off

    def _confirm_losses(self, situation: Situation, lost: frozenset[int]) -> frozenset[int]:
        """Return the hosts that have stayed lost. One that is cut off misses and finds the others one by one."""
        missed = lost if 2 * len(situation.statuses) >= len(situation.awaited) else frozenset()
        indices = range(len(situation.run.hosts))
        return frozenset(i for i in indices if self._has_lasted(f"lost {i}", i in missed, _SETTLE_SECONDS))

    def _choose_kind(self, situation: Situation, index: int) -> str:
        """Return the kind of line for a loss or a return. Joined machines that train report these themselves."""
        is_told = self._is_joined and situation.is_training and situation.run.hosts[index].agents
        return "quiet-err" if is_told else "err"

    def _describe_waiting(self, situation: Situation) -> str:
        run, missing = situation.run, situation.missing_hubs or situation.lost & situation.awaited
        ways = {run.address_of(index, self._index): run.hosts[index].address for index in sorted(missing)}
        tried = ", ".join(way if way == address else "the ssh tunnel" for way, address in ways.items() if way)
        waits = f"{run.hosts[self._index].name} waits for {run.names(missing)}"
        waits += f" (no answer through {tried})" if tried else ""
        if situation.missing_hubs and len(situation.awaited) > len(missing) + 1:
            place = run.job.options.checkpoint
            return (
                f"{waits}, which relays the traffic of all hosts. Bring it back, and run stretto attach; or run "
                "stretto stop, and start again with another reachable host"
                f"{f' to resume from {redact(place)}' if place else ''}"
            )
        removal = removal_command(run, missing) if run.job.command else "stretto remove HOST"
        return f"{waits}, because training may be continuing there. If a host is gone for good, use {removal}"

    def _revive_hosts(self, situation: Situation) -> None:
        target, missing = self._revive, situation.missing_hubs or situation.lost
        if situation.run.is_invited:  # (the first machine must hear of this run before it begins another one)
            target, missing = self._look_for_successor, frozenset({0, *missing}.difference(situation.statuses))
        for index in missing - situation.run.removed - self._refusing:
            if index not in self._revivers or not self._revivers[index].is_alive():
                self._revivers[index] = threading.Thread(target=target, args=(situation, index), daemon=True)
                self._revivers[index].start()

    def _look_for_successor(self, situation: Situation, index: int) -> None:
        """If a missing host is in another run of this invitation, one of the two runs gives way."""
        run = situation.run
        if address := run.address_of(index, self._index):
            with contextlib.suppress(NetworkError):
                other = apply(address, run.invitation, Application(offer=run)).run
                if not situation.is_training and takes_over(other, run, is_first=index == 0):
                    self._successor = other.name
        time.sleep(_OFFER_INTERVAL if index == 0 else _REVIVE_INTERVAL)

    def _revive(self, situation: Situation, index: int) -> None:
        """Start the supervisor of a lost host, or learn from its files that the run has ended."""
        run = situation.run
        try:
            with Session.of_run(run, index) as session:
                request = Follow(Message(run), index, starts=True, creates=situation.is_training, is_late=True)
                self._peers.update(session.ask(request, Update).message.run)
        except HostError as e:
            if e.is_refusal:  # more attempts could get this machine banned
                self._refusing.add(index)
                effect = "brings it back" if self._is_joined else "starts its agents again"
                self._print(
                    f"{run.hosts[self._index].name} cannot log in to {run.hosts[index].name} ({e.reason}); if that has "
                    f"rebooted, stretto attach {effect}",
                    "quiet-err",
                )
        time.sleep(_REVIVE_INTERVAL)


def main(name: str, index: int) -> None:
    """Supervise a host. The parent has saved the run, and has passed the lock on to this process."""
    for number in (signal.SIGHUP, *FOR_SCRIPTS):
        signal.signal(number, do_nothing)
    folder = RunFolder(name, index)
    run = folder.load()
    assert run is not None
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    folder.write_note("pid", str(os.getpid()))
    if not run.is_invited or "STRETTO_TRACE" not in os.environ:
        os.environ["STRETTO_TRACE"] = str(folder.path / "events.jsonl")
    try:
        with EventLog(folder.path / "events.jsonl", COORDINATOR_LABEL) as events:
            HostSupervisor(folder, index, PeerSupervisors(run, index, folder.count_starts()), events).run()
    except StrettoError as e:
        folder.write_line("err", f"stretto: the supervisor of {run.hosts[index].name} has ended: {e}")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
