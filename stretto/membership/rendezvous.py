"""The coordinator's list of processes that have arrived before the first view."""

from __future__ import annotations

from dataclasses import dataclass, field

from msgspec.structs import replace

from stretto.core.words import own_words
from stretto.core.world import FIRST_SERVER
from stretto.membership.messages import COORDINATOR_LABEL, UNASSIGNED_LABEL, Hello, Participant


@dataclass(slots=True)
class Rendezvous:
    """Collects the members of the first view.

    Attributes:
        num_agents: The number of agents to wait for.
        num_servers: The number of servers to wait for. More may come.
        absent: Labels of agents that will not come.
        present: The processes that are connected now, by uid.
        refused: Which process was refused last, and why.
        training: The leader of a training that the processes belong to, if there is one.
        patience: Seconds after an arrival in which the next process must come; 0 if there is no limit.
        resumes: Whether agents may begin without the others then, because there is a checkpoint to continue from.
        num_arrivals: How many processes have joined, including those that are gone.
        is_complete: Whether to begin with the processes that are present.
    """

    num_agents: int
    num_servers: int = 0
    absent: set[int] = field(default_factory=set)
    present: dict[int, Participant] = field(default_factory=dict)
    refused: str = ""
    training: Participant | None = None
    patience: float = 0.0
    resumes: bool = False
    num_arrivals: int = 0
    is_complete: bool = False

    def rejection_reason(self, hello: Hello) -> str | None:
        """Returns why a process cannot join, or None if it can."""
        participant = hello.participant
        label, is_server = participant.label, participant.is_server
        words = own_words()
        name = words.name(label, is_server=is_server)
        if hello.num_agents != self.num_agents:
            return (
                f"{name} expects {hello.num_agents} {words.agents}, but the coordinator expects {self.num_agents}; "
                "start all with the same number"
            )
        if not is_server and (label >= self.num_agents or label == COORDINATOR_LABEL):
            return f"{name} is not one of {self.num_agents} {words.agents}; ranks are 0 to {self.num_agents - 1}"
        for other in self.present.values():
            if label != UNASSIGNED_LABEL and other.label == label and other.uid != participant.uid:
                return label_taken(other)
        is_new = participant.uid not in self.present
        if not is_server and is_new and len(self._present_of_kind(is_server=False)) == self.num_agents:
            return (
                f"all {self.num_agents} {words.agents} are connected and wait for "
                f"{words.names(self.missing_labels())}; join when training has started"
            )
        return None

    def add(self, participant: Participant) -> None:
        """Registers a process that can join."""
        self.num_arrivals += participant.uid not in self.present
        self.present[participant.uid] = participant

    def begin_without_missing_agents(self) -> bool:
        """Begins with the agents that are present, if they may. Returns whether they do."""
        self.is_complete = (
            self.resumes and bool(self._present_of_kind(is_server=False)) and not self._missing_of_kind(is_server=True)
        )
        return self.is_complete

    def missing_labels(self) -> tuple[int, ...]:
        """Returns the labels that are still missing. Processes without a label count as the lowest free ones."""
        if self.is_complete:
            return ()
        return (*self._missing_of_kind(is_server=False), *self._missing_of_kind(is_server=True))

    def assign_labels(self) -> list[Participant] | None:
        """Returns all processes with their labels, or None if some are still missing."""
        if self.missing_labels():
            return None
        free = {is_server: iter(self._free_labels(is_server=is_server)) for is_server in (False, True)}
        return [
            replace(participant, label=next(free[participant.is_server]))
            if participant.label == UNASSIGNED_LABEL
            else participant
            for participant in self.present.values()
        ]

    def _missing_of_kind(self, *, is_server: bool) -> list[int]:
        present, expected = self._present_of_kind(is_server=is_server), self._expected_labels(is_server=is_server)
        unassigned = sum(participant.label == UNASSIGNED_LABEL for participant in present)
        free = [label for label in self._free_labels(is_server=is_server) if label not in self.absent]
        return [label for label in free[unassigned:] if label in expected]

    def _free_labels(self, *, is_server: bool) -> list[int]:
        """Returns labels that no process has: the expected ones, and enough others for additional processes."""
        present, expected = self._present_of_kind(is_server=is_server), self._expected_labels(is_server=is_server)
        taken = {participant.label for participant in present}
        return [label for label in range(expected.start, expected.stop + len(present)) if label not in taken]

    def _expected_labels(self, *, is_server: bool) -> range:
        return range(FIRST_SERVER, FIRST_SERVER + self.num_servers) if is_server else range(self.num_agents)

    def _present_of_kind(self, *, is_server: bool) -> list[Participant]:
        return [participant for participant in self.present.values() if participant.is_server == is_server]


def label_taken(other: Participant) -> str:
    """Returns the error message for a process that has the same label as ``other``."""
    words = own_words()
    kind, number = ("server", "number") if other.is_server else (words.agent, "rank")
    article = "an" if kind == "agent" else "a"
    return (
        f"there is {article} {words.name(other.label)} already (process {other.pid}); give every {kind} its own "
        f"{number}"
    )
