"""The words of a command: ``stretto run`` speaks of agents, and ``stretto join`` of machines."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from stretto.core.world import COORDINATOR_LABEL, FIRST_SERVER

COMMAND_VARIABLE: Final = "STRETTO_COMMAND"
_MAX_LISTED: Final = 8


@dataclass(frozen=True, slots=True)
class Words:
    """What a command calls the processes of its run. The default is the vocabulary of the library and its event log.

    >>> Words().names([3, 1, FIRST_SERVER]), Words(is_joined=True).name(3)
    ('agents 1, 3 and server 0', 'machine 3')

    Attributes:
        is_joined: whether the command is ``stretto join``.
        hosts: the host of each label, if known. A label need not be a machine's number, so machines go by these.
        own_host: the host that speaks, if its lines are shown among those of others.
    """

    is_joined: bool = False
    hosts: Mapping[int, str] = field(default_factory=dict)
    own_host: str = ""

    @property
    def agent(self) -> str:
        return "machine" if self.is_joined else "agent"

    @property
    def agents(self) -> str:
        return f"{self.agent}s"

    @property
    def an_agent(self) -> str:
        return "a machine" if self.is_joined else "an agent"

    @property
    def min_agents_option(self) -> str:
        return "--min-machines" if self.is_joined else "--min-agents"

    @property
    def secret(self) -> str:
        return "invitation" if self.is_joined else "STRETTO_SECRET"

    def name(self, label: int, *, is_server: bool = False) -> str:
        """Return the name of a process, which may have no label yet."""
        return self.names([label]) or ("a server" if is_server else self.an_agent)

    def names(self, labels: Collection[int]) -> str:
        """Return the names of several processes."""
        agents = sorted(label for label in labels if 0 <= label < FIRST_SERVER)
        servers = sorted(label - FIRST_SERVER for label in labels if label >= FIRST_SERVER)
        if self.is_joined and all(label in self.hosts for label in agents):
            named = ", ".join(self.hosts[label] for label in agents)
        else:
            named = _list(self.agent, agents)
        coordinator = "the coordinator" if COORDINATOR_LABEL in labels else ""
        return " and ".join(filter(None, (named, _list("server", servers), coordinator)))

    def locate(self, labels: Collection[int]) -> str:
        """Return a remark for the end of a sentence that says on which other hosts these processes are."""
        elsewhere = [label for label in sorted(labels) if self.hosts.get(label, self.own_host) != self.own_host]
        places = ", ".join(f"{self.name(label)} is on {self.hosts[label]}" for label in elsewhere[:_MAX_LISTED])
        return f" ({places})" if places and not self.is_joined else ""


def own_words() -> Words:
    """Return the words of the command that has started this process, for an error or another plain sentence."""
    return Words(is_joined=os.environ.get(COMMAND_VARIABLE) == "join")


def _list(noun: str, numbers: Sequence[int]) -> str:
    if not numbers:
        return ""
    plural = "s" if len(numbers) > 1 else ""
    more = f" and {len(numbers) - _MAX_LISTED} more" if len(numbers) > _MAX_LISTED else ""
    return f"{noun}{plural} {', '.join(map(str, numbers[:_MAX_LISTED]))}{more}"
