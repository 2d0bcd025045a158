"""The current participants of a run: agents and servers, with their ranks, machines and ids."""

from __future__ import annotations

from dataclasses import dataclass

COORDINATOR_LABEL = -1
"""The label of a coordinator that is a separate process."""
UNNAMED = -3
"""The label of a process that has not been given one."""
FIRST_SERVER = 1 << 16
"""Label of the first server; server k has ``FIRST_SERVER + k``. Agents have lower labels."""


def name_of(label: int) -> str:
    """Return the name of a process for messages.

    >>> name_of(3), name_of(FIRST_SERVER)
    ('agent 3', 'server 0')
    """
    return f"agent {label}" if label < FIRST_SERVER else f"server {label - FIRST_SERVER}"


@dataclass(frozen=True, slots=True)
class Member:
    """One participating process.

    Attributes:
        rank: its rank in the world.
        host: identifies its machine.
        pid: its process id.
        addresses: where it can be reached; tried in order.
        uid: unique id of this process; a restarted process gets a new one.
        label: its number in the launch, which a restart keeps and messages show.
        healed: False if it still needs the model from the others.
        serves: True for a parameter server, which does not train.
    """

    rank: int
    host: str
    pid: int
    addresses: tuple[str, ...]
    uid: int = 0
    label: int = UNNAMED
    healed: bool = True
    serves: bool = False

    def __post_init__(self) -> None:
        if not self.uid:
            object.__setattr__(self, "uid", self.rank + 1)
        if self.label == UNNAMED:
            object.__setattr__(self, "label", self.rank)

    @property
    def name(self) -> str:
        return name_of(self.label)


@dataclass(frozen=True, slots=True)
class World:
    """The participants between two changes of the membership. Servers come after the agents."""

    number: int
    members: tuple[Member, ...]

    @property
    def agents(self) -> World:
        """The same world without its servers."""
        if not self.members or not self.members[-1].serves:
            return self
        return World(self.number, tuple(m for m in self.members if not m.serves))

    @property
    def size(self) -> int:
        return len(self.members)

    @property
    def hosts(self) -> tuple[int, ...]:
        """The machine number of each rank, in order of first appearance."""
        seen: dict[str, int] = {}
        return tuple(seen.setdefault(m.host, len(seen)) for m in self.members)

    @property
    def uids(self) -> tuple[int, ...]:
        return tuple(m.uid for m in self.members)

    @property
    def labels(self) -> tuple[int, ...]:
        return tuple(m.label for m in self.members)
