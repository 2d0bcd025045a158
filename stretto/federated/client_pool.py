"""The clients of a federated training as the server knows them: who is there, who is free, and how long they take."""

from __future__ import annotations

import random
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from statistics import median_low
from typing import Final

from stretto.errors import Disagreement

_PATIENCE: Final = 3.0
"""A client is late after this many times the usual time."""
_MIN_DEADLINE: Final = 5.0
_FIRST_DEADLINE: Final = 3600.0
"""How long clients may take before any has finished, and with ``private_mean``."""
_REMEMBERED: Final = 200
"""The usual time is the median of this many updates."""


class NameInUse(Disagreement):
    """A client of this name is connected, or the server has not noticed yet that it has gone."""


@dataclass(slots=True)
class ClientRecord:
    """What the server knows of a client.

    Attributes:
        present: whether it is connected.
        task: the round that it trains for; None if it is free.
        since: when it began.
        seconds: how long it took last time.
        turns: how many updates it has sent.
        has_lasting_name: whether it has the same name when it is started again.
        is_spent: whether it has left since its privacy budget is spent.
        is_revoked: whether it was disconnected since its key is revoked.
    """

    present: bool = False
    task: int | None = None
    since: float = 0.0
    seconds: float | None = None
    turns: int = 0
    has_lasting_name: bool = True
    is_spent: bool = False
    is_revoked: bool = False


class ClientPool:
    """All clients that have ever been there, by name.

    Attributes:
        num_present: how many are connected.
        num_spent: how many have left since their privacy budget is spent.
        contributors: those with an update that is in the model.
    """

    def __init__(self) -> None:
        self.contributors: set[str] = set()
        self.num_present = self.num_spent = 0
        self._records: dict[str, ClientRecord] = {}
        self._durations: list[float] = []

    def __len__(self) -> int:
        return len(self._records)

    def __getitem__(self, name: str) -> ClientRecord:
        return self._records[name]

    def check_absent(self, name: str) -> None:
        """Raise NameInUse if a client of this name is connected."""
        if name in self._records and self._records[name].present:
            raise NameInUse(f"another client is here under the name {name!r}: give each client its own name or key")

    def enter(self, name: str, *, has_lasting_name: bool = True) -> None:
        """A client has connected."""
        client = self._records.setdefault(name, ClientRecord())
        self.num_spent -= client.is_spent
        client.present, client.has_lasting_name = True, has_lasting_name
        client.is_spent = client.is_revoked = False
        self.num_present += 1

    def leave(self, name: str, *, is_spent: bool = False, is_revoked: bool = False) -> None:
        """A client has gone."""
        self._records[name].is_spent, self._records[name].is_revoked = is_spent, is_revoked
        self.num_spent += is_spent
        self._records[name].present, self._records[name].task = False, None
        self.num_present -= 1

    @property
    def num_remaining(self) -> int:
        """How many are connected or may return."""
        return sum(not client.is_spent and not client.is_revoked for client in self._records.values())

    @property
    def present(self) -> list[str]:
        """The names of all that are connected, sorted."""
        return sorted(name for name, client in self._records.items() if client.present)

    @property
    def gone_for_good(self) -> list[str]:
        """Those that are not connected, and would get another name if they were started again."""
        return [name for name, client in self._records.items() if not client.present and not client.has_lasting_name]

    def free(self, excluded: Collection[str] = ()) -> list[str]:
        """Return the names of all that can train now, sorted."""
        return sorted(
            name
            for name, client in self._records.items()
            if client.present and client.task is None and name not in excluded
        )

    def choose(self, free: list[str], count: int, generator: random.Random, *, by_speed: bool) -> list[str]:
        """Return ``count`` of the free clients.

        Args:
            by_speed: a client that takes half as long as another one is chosen with twice its probability. One that has
                not trained yet counts as usual. Otherwise all have the same probability.
        """
        count = min(count, len(free))
        if not by_speed or not self._durations:
            return generator.sample(free, count)
        usual = median_low(self._durations)
        seconds = (self._records[name].seconds for name in free)
        # Sampling without replacement with weights: Efraimidis and Spirakis, 2006, algorithm A.
        waits = [generator.expovariate(1.0) * max(usual if one is None else one, 1e-3) for one in seconds]
        return [name for _, name in sorted(zip(waits, free, strict=True))[:count]]

    def record_time(self, name: str, seconds: float) -> None:
        """A client has trained for so long."""
        self._records[name].seconds = seconds
        self._durations = [*self._durations[1 - _REMEMBERED :], seconds]

    def late(self, names: Iterable[str], now: float, *, by_others: bool = True) -> set[str]:
        """Return which of these clients take too long.

        Args:
            by_others: compare them with the usual time. Otherwise each has a fixed time, whatever the others do.
        """
        deadline = _FIRST_DEADLINE
        if self._durations and by_others:
            deadline = max(_PATIENCE * median_low(self._durations), _MIN_DEADLINE)
        return {name for name in names if now - self._records[name].since > deadline}

    @property
    def tasks(self) -> set[int | None]:
        """The rounds that clients train for."""
        return {client.task for client in self._records.values()}

    def state(self) -> dict[str, object]:
        """Return what a new server needs to know, as plain values."""
        return {
            "clients": {name: (client.seconds, client.turns) for name, client in self._records.items()},
            "durations": self._durations,
            "contributors": sorted(self.contributors),
            "spent": [name for name, client in self._records.items() if client.is_spent],
        }

    def load(self, state: Mapping[str, object], *, keep_spent: bool) -> None:
        """Continue from a state of another server, to which no client is connected yet.

        Args:
            state: from :meth:`state`.
            keep_spent: whether clients whose budget was spent still count as spent.
        """
        clients, durations = state["clients"], state["durations"]
        spent = state["spent"] if keep_spent else []
        assert isinstance(clients, dict) and isinstance(durations, list) and isinstance(spent, list)
        self._records = {name: ClientRecord(seconds=seconds, turns=turns) for name, (seconds, turns) in clients.items()}
        senders = [name for name, client in self._records.items() if client.turns]
        contributors = state.get("contributors", senders)  # (earlier versions did not save whose updates were used)
        assert isinstance(contributors, list)
        self.contributors = set(contributors)
        for name in spent:
            self._records[name].is_spent = True
        self._durations, self.num_present, self.num_spent = list(durations), 0, len(spent)
