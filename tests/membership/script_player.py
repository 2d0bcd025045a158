"""Plays golden scripts: state machines whose messages are delivered when the script says so."""

from __future__ import annotations

import re
from collections import deque

import msgspec

from stretto.core import Network
from stretto.core.world import FIRST_SERVER
from stretto.membership.effects import (
    AgentsFinished,
    ContactLeader,
    Dial,
    Disconnect,
    Effect,
    Freeze,
    HoldAtBarrier,
    Install,
    Log,
    Rejected,
    Removed,
    SaveVote,
    Send,
    StartTimer,
    StopServer,
    Suspected,
)
from stretto.membership.messages import (
    COORDINATOR_LABEL,
    Ballot,
    Decide,
    Hello,
    Message,
    Participant,
    Report,
    View,
    Vote,
)
from stretto.membership.state_machine import MembershipStateMachine

_KINDS = "fabcst"


class ScriptPlayer:
    """The processes of one script, by name, and the messages between them that are not delivered yet."""

    def __init__(self) -> None:
        self._uids: dict[str, int] = {}
        self._machines: dict[str, MembershipStateMachine] = {}
        self._saved_votes: dict[int, Vote | None] = {}
        self._num_agents = 0
        self._min_agents: int | None = None
        self._messages: deque[tuple[str, str, Message]] = deque()
        self._output: list[str] = []

    def play(self, paragraph: str) -> str:
        """Runs the commands of a paragraph. Returns the paragraph with their output."""
        commands = paragraph.partition("\n----")[0].strip("\n")
        self._output = []
        for line in commands.splitlines():
            if not line.startswith("#"):
                self._run_command(line.split())
        return commands + ("\n----\n" + "\n".join(self._output) if self._output else "") + "\n"

    # Commands

    def _run_command(self, words: list[str]) -> None:
        match words:
            case ["run", num_agents, *rest]:
                self._num_agents = int(num_agents)
                num_servers = int(rest[1]) if rest[:1] == ["servers"] else 0
                self._min_agents = int(rest[-1]) if len(rest) % 2 else None
                self._machines["f"] = MembershipStateMachine.for_coordinator(
                    self._participant("f"), self._num_agents, Network(), self._min_agents, num_servers=num_servers
                )
                self._carry_out("f", self._machines["f"].start())
            case [name, "joins", *rest]:
                vote = self._saved_votes.get(self._participant(name).label) if "vote" in rest else None
                hello = Hello(self._participant(name), self._num_agents, 0, vote)
                self._send_event(rest[0] if rest and rest[0] != "vote" else "f", "on_hello", hello)
            case ["deliver", *without]:
                self._deliver({word.removeprefix("-") for word in without})
            case [name, event, *arguments]:
                self._run_event(name, event, arguments)
            case _:
                raise AssertionError(f"unknown command: {' '.join(words)}")

    def _run_event(self, name: str, event: str, arguments: list[str]) -> None:
        match [event, *arguments]:
            case ["lost", other, *reason]:
                text = " ".join(reason) or "its connection was closed"
                self._send_event(name, "on_disconnected", self._uid(other), text)
            case ["connects_to", other]:
                self._send_event(other, "on_hello", self._machines[name].hello)
                self._send_event(name, "on_connected", self._uid(other))
            case ["reports_lost", other, *reason]:
                self._send_event(name, "report_lost_peer", self._uid(other), " ".join(reason))
            case ["frozen", view_number, round, finished, *flags]:
                buckets = bytes(int(digit) for digit in finished.strip("-"))
                report = Report(
                    self._uid(name),
                    int(round),
                    bool(buckets),
                    buckets,
                    at_barrier="barrier" in flags,
                    has_model="without_model" not in flags,
                    setup_checksum="m",
                )
                self._send_event(name, "report_frozen", int(view_number), report)
            case ["timer", *timer]:
                self._send_event(name, "on_timer", " ".join(timer))
            case ["requests_view", *reason]:
                self._send_event(name, "request_new_view", " ".join(reason))
            case ["ready", *setup_checksum]:
                self._send_event(name, "request_to_join", " ".join(setup_checksum) or "m")
            case ["at_barrier", round]:
                self._send_event(name, "waiting_at_barrier", int(round))
            case ["gives_up", *others]:
                self._send_event(name, "give_up", frozenset(self._participant(other).label for other in others))
            case ["leaves"]:
                self._send_event(name, "leave")
            case _:
                raise AssertionError(f"unknown command: {name} {event} {' '.join(arguments)}")

    def _deliver(self, without: set[str]) -> None:
        while self._messages:
            source, destination, message = self._messages.popleft()
            if source in without or destination in without:
                continue
            if destination in self._machines:
                self._send_event(destination, "on_message", self._uid(source), message)
            elif isinstance(message, Decide):
                self._start(destination, source, message.view)

    def _start(self, name: str, leader: str, view: View) -> None:
        """Starts the state machine of a process that has received its first view."""
        participant = next((m for m in view.members if m.uid == self._uid(name)), self._participant(name))
        vote = self._saved_votes.get(participant.label) if participant.uid not in view.voters else None
        self._machines[name] = MembershipStateMachine.for_participant(
            participant, view, self._uid(leader), vote=vote, min_agents=self._min_agents
        )
        self._carry_out(name, self._machines[name].start())

    def _send_event(self, name: str, event: str, *arguments: object) -> None:
        self._carry_out(name, getattr(self._machines[name], event)(*arguments))

    # Effects

    def _carry_out(self, name: str, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                self._messages.append((name, self._name(effect.uid), effect.message))
            if isinstance(effect, SaveVote):
                self._saved_votes[self._participant(name).label] = effect.vote
                continue
            self._output.append(f"{name}: {self._describe_effect(effect)}")

    def _describe_effect(self, effect: Effect) -> str:
        match effect:
            case Send(uid, message):
                return f"to {self._name(uid)} {self._describe_message(message)}"
            case Dial(participant):
                return f"dial {self._name(participant.uid)}"
            case Disconnect(uid):
                return f"disconnect {self._name(uid)}"
            case Freeze(number):
                return f"freeze view {number}"
            case Install(view):
                return f"install {self._describe(view)}"
            case StartTimer(name, seconds):
                return f"timer {name} in {seconds:g} s"
            case Suspected(uid, _, kind, reason):
                return f"suspect {self._name(uid)} ({kind}: {reason})"
            case Log(text):
                return f"log {text}"
            case Removed(reason) | Rejected(reason):
                return f"{type(effect).__name__.lower()}: {reason}"
            case HoldAtBarrier() | ContactLeader() | AgentsFinished() | StopServer():
                return re.sub(r"(?<=[a-z])(?=[A-Z])", " ", type(effect).__name__).lower()
            case _:
                raise AssertionError(f"unknown effect: {effect}")

    def _describe_message(self, message: Message) -> str:
        fields = (self._describe(getattr(message, name)) for name in message.__struct_fields__)
        return " ".join([type(message).__name__, *(field for field in fields if field)])

    def _describe(self, value: object) -> str:
        """Returns a short description of a field."""
        match value:
            case None | ():
                return ""
            case View():
                members = " ".join(self._name(m.uid) + ("" if m.has_model else "*") for m in value.members)
                voters = " ".join(map(self._name, value.voters))
                return (
                    f"view {value.number} [{members}] of {self._name(value.leader)}, voters {voters}, "
                    f"join round {value.join_round} ({value.reason})"
                )
            case Ballot():
                return f"{value.turn}.{self._name(value.uid)}"
            case Participant():
                return self._name(value.uid)
            case Vote():
                return f"<{self._name(value.uid)} accepted {self._describe(value.accepted) or 'nothing'}>"
            case Report():
                finished = "".join(map(str, value.finished_buckets)) or "-"
                flags = " barrier" * value.at_barrier + " without_model" * (not value.has_model)
                return f"(round {value.round} finished {finished}{flags})"
            case msgspec.Struct():
                return self._describe_message(value)  # type: ignore[arg-type]
            case int() if value > 10_000:
                return self._name(value)
            case _:
                return str(value)

    # Names

    def _uid(self, name: str) -> int:
        if name not in self._uids:
            self._uids[name] = 10_001 + 100 * (_KINDS.index(name[0])) + int(name[1:] or 0)
        return self._uids[name]

    def _name(self, uid: int) -> str:
        kind, number = divmod(uid - 10_001, 100)
        return "f" if kind == 0 else f"{_KINDS[kind]}{number}"

    def _participant(self, name: str) -> Participant:
        is_server = name[0] in "st"
        label = COORDINATOR_LABEL if name == "f" else int(name[1:]) + FIRST_SERVER * is_server
        uid = self._uid(name)
        return Participant(uid, label, "here", uid, (), (f"at:{name}",), is_server=is_server)
