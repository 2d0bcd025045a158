"""Who counts what is spent of privacy: the server for all clients, and each client for itself."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import msgspec

from stretto.core.decoding import decode_json
from stretto.core.registry import parse
from stretto.errors import Disagreement, UsageError
from stretto.federated.history import Round
from stretto.federated.ledger import Ledger, Record, Release, accountant, epsilon_of
from stretto.federated.privacy import DELTA, GaussianNoise, PrivateMean, check_delta
from stretto.federated.strategies.base import FederatedStrategy


def _release(mechanism: PrivateMean | GaussianNoise | None, round_number: int, rate: float = 1.0) -> Release:
    """Return what one use of a mechanism spends."""
    if isinstance(mechanism, PrivateMean):  # (an update and no update lie at most ``clip`` apart)
        return Release(round_number, "private_mean", mechanism.noise, rate)
    if mechanism is not None:  # (two updates lie at most twice ``clip`` apart)
        return Release(round_number, "gaussian", mechanism.noise / 2)
    return Release(round_number, "none")


def _central(strategy: FederatedStrategy) -> PrivateMean | None:
    return strategy.aggregation if isinstance(strategy.aggregation, PrivateMean) else None


class ServerAccount:
    """A bound on what any one client has spent.

    With ``private_mean`` every round spends the same for all clients. With ``gaussian`` the ledger follows the client
    that was asked most often. Whoever connects may be that client under another name, and so continues its count.

    Raises:
        UsageError: the ledger cannot be continued with this strategy, or Opacus is not installed.
    """

    def __init__(self, strategy: FederatedStrategy, ledger: Ledger) -> None:
        self._mechanism, self._ledger = _central(strategy) or strategy.noise, ledger
        self._turns: dict[str, int] = {}
        self._most_turns = 0
        self._check_continuation()
        if self._mechanism is not None:
            accountant()

    @property
    def epsilon(self) -> float | None:
        """What was spent so far; None without differential privacy."""
        return None if self._mechanism is None else epsilon_of(self._ledger.record.releases, self._mechanism.delta)

    def enter(self, name: str) -> None:
        """A client has connected."""
        self._turns[name] = self._most_turns

    def before_asking(self, names: Iterable[str], round_number: int) -> None:
        """These clients are about to get a task."""
        if isinstance(self._mechanism, GaussianNoise):
            for name in names:
                if self._turns[name] == self._most_turns:
                    self._ledger.add(_release(self._mechanism, round_number), self._mechanism.delta)
                    self._most_turns += 1
                self._turns[name] += 1

    def before_publishing(self, round_number: int, rate: float) -> None:
        """The weights after a round are about to be computed. Each client was asked with the probability ``rate``."""
        if isinstance(self._mechanism, PrivateMean):
            self._ledger.add(_release(self._mechanism, round_number, rate), self._mechanism.delta)

    def state(self) -> dict[str, Any]:
        """Return a copy of the ledger for a checkpoint, which may be moved without the ledger's file."""
        return {"privacy": msgspec.json.encode(self._ledger.record).decode()}

    def load(self, state: Mapping[str, Any], history: list[Round]) -> None:
        """Continue from a checkpoint. The ledger's file may know of later rounds, and then it counts."""
        saved = decode_json(state.get("privacy", "{}"), Record)
        if not saved.releases:
            saved = _reconstruct(state, history)
        if len(saved.releases) > len(self._ledger.record.releases):
            self._ledger.record = saved
        self._check_continuation()

    def _check_continuation(self) -> None:
        if self._mechanism is None:
            if self._ledger.mechanisms and "none" not in self._ledger.mechanisms:
                raise UsageError(
                    f"earlier rounds of this checkpoint were trained with {self._ledger.mechanisms.pop()}, and one "
                    "round without differential privacy would void their epsilon: continue with their strategy, or "
                    "start over in another checkpoint directory"
                )
            return
        if others := self._ledger.mechanisms - {_release(self._mechanism, 0).mechanism}:
            before = "without differential privacy" if "none" in others else f"with {others.pop()}"
            raise UsageError(
                f"earlier rounds of this checkpoint were trained {before}, so the epsilon of {self._mechanism} would "
                "not hold: continue with their strategy, or start over in another checkpoint directory"
            )
        if self._mechanism.delta > self._ledger.record.delta:
            raise UsageError(
                f"delta={self._mechanism.delta:g} would make the rounds of this checkpoint look cheaper: give "
                f"delta={self._ledger.record.delta:g} or less"
            )


def _reconstruct(state: Mapping[str, Any], history: list[Round]) -> Record:
    """Return what the rounds of a checkpoint without a ledger have spent, if they all had its last strategy.

    Those rounds had a fixed size and a public choice of clients. So the choice gets no credit, and one client can move
    the sum by twice ``clip``.
    """
    try:
        strategy: FederatedStrategy = parse(state["strategy"], "federated")
    except UsageError:  # (a combination that is refused now, since it did not keep its bound)
        return Record((_release(None, len(history)),))
    mechanism = _central(strategy) or strategy.noise
    if mechanism is None:
        return Record((_release(None, len(history)),))
    count = len(history) if strategy.buffer is None else sum(turns for _, turns in state["clients"].values())
    name = _release(mechanism, 0).mechanism
    return Record(tuple(Release(min(i + 1, len(history)), name, mechanism.noise / 2) for i in range(count)))


class ClientAccount:
    """What one client has spent, counted by the client. It takes no credit for the server's choice of clients.

    Args:
        ledger: the client's own record.
        budget: the largest epsilon; None for no limit.
        delta: the delta of this epsilon.
        lock: keeps other processes with the same ledger from charging it.

    Raises:
        UsageError: a number is out of range.
    """

    def __init__(
        self,
        ledger: Ledger,
        budget: float | None = None,
        delta: float = DELTA,
        lock: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        check_delta(delta)
        if budget is not None and not 0 < budget < math.inf:
            raise UsageError(f"budget={budget:g}: give an epsilon above 0")
        self._ledger, self.budget, self._delta, self._lock = ledger, budget, delta, lock

    @property
    def epsilon(self) -> float:
        """What was spent so far; infinity after an update without differential privacy."""
        return self._epsilon_with()

    def check(self, strategy: FederatedStrategy, *, is_named: bool) -> None:
        """Check that the budget allows one update with this strategy.

        Args:
            strategy: the strategy of the server.
            is_named: whether the client's script has named it.

        Raises:
            Disagreement: the budget does not allow it.
        """
        if self.budget is None:
            return
        self._ledger.refresh()
        mechanism = self._next(strategy, 0).mechanism
        if mechanism == "none":
            raise Disagreement(
                f"this client has a privacy budget, and the server's {strategy} has no differential privacy: the "
                "server needs noise=gaussian or aggregation=private_mean"
            )
        if mechanism == "private_mean" and not is_named:
            raise Disagreement(
                "this client has a privacy budget, and with private_mean the server sees its updates without noise: "
                f'if you trust the server, say so with client.prepare(..., strategy="{strategy}")'
            )
        if mechanism == "gaussian" and "private_mean" in self._ledger.mechanisms:
            raise Disagreement(
                "a server has seen updates of this client without noise (private_mean), so no budget holds against "
                "the server: continue with private_mean"
            )
        if not self.can_afford(strategy):
            raise Disagreement(self.why_spent(strategy))

    def can_afford(self, strategy: FederatedStrategy) -> bool:
        """Return whether one more update stays within the budget."""
        return self.budget is None or self._epsilon_after(strategy) <= self.budget

    def why_spent(self, strategy: FederatedStrategy) -> str:
        """Return, for the user, why the client cannot afford one more update."""
        return (
            f"this client has spent epsilon {self.epsilon:.3g} of its budget of {self.budget:g}, and one more update "
            f"would make it {self._epsilon_after(strategy):.3g}"
        )

    def charge(self, strategy: FederatedStrategy, round_number: int) -> None:
        """Record an update that is about to be sent.

        Raises:
            Disagreement: the budget does not allow it.
            DataError: the record cannot be written.
        """
        with self._lock():
            if not self.can_afford(strategy):
                raise Disagreement(self.why_spent(strategy))
            self._ledger.add(self._next(strategy, round_number), self._delta)

    def _epsilon_after(self, strategy: FederatedStrategy) -> float:
        return self._epsilon_with(self._next(strategy, 0))

    def _epsilon_with(self, *further: Release) -> float:
        self._ledger.refresh()
        return epsilon_of((*self._ledger.record.releases, *further), self._delta)

    @staticmethod
    def _next(strategy: FederatedStrategy, round_number: int) -> Release:
        return _release(strategy.noise or _central(strategy), round_number)
