"""The server's part of federated learning, without connections, threads and clocks.

:class:`Federation` knows the weights, which clients are there, and what each of them does. Its owner tells it what
happens and when, and asks for the tasks of clients. So the same code serves real connections and simulations.

With most strategies a round ends when as many updates have arrived as clients were asked for. Clients that leave
are replaced. When the expected time is over, the round ends with the updates that are there, if they are enough.
Otherwise others are asked, and late updates count, too. ``fedbuff`` has no rounds in which clients wait: whoever is
free trains. With ``private_mean`` no client's part in a round depends on another client: each is asked by its own coin,
nobody is replaced, and the round ends with whatever has arrived.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from math import inf
from statistics import fmean
from typing import Any, Final

from torch import Tensor

from stretto.core.logging import logger
from stretto.core.tensor_info import derive_seed
from stretto.errors import Disagreement, UsageError
from stretto.federated.accounts import ServerAccount
from stretto.federated.aggregation import Mean, least_updates
from stretto.federated.audit import AuditLog
from stretto.federated.client_pool import ClientPool
from stretto.federated.common_model import CommonModel
from stretto.federated.evaluation import Evaluation
from stretto.federated.history import Round, Stop, spread_by_metric
from stretto.federated.layout import Layout
from stretto.federated.ledger import Ledger
from stretto.federated.privacy import PrivateMean
from stretto.federated.randomness import SECURE, Randomness
from stretto.federated.strategies.base import FederatedStrategy
from stretto.federated.updates import Task, Update, reason_to_refuse, task_seed
from stretto.federated.weight_files import to_vector

Test = Callable[[dict[str, Tensor]], Mapping[str, float] | None]
"""Evaluates a ``state_dict()``, and returns results by name, or None. A :class:`Stop` ends the training."""
_RECENT_ROUNDS: Final = 10


@dataclass(slots=True)
class _Totals:
    """What has happened since the last round ended.

    Attributes:
        began: when the round began, or when the last one ended.
        tried: clients that were asked in this round and are not asked again, since their update was used or refused.
        retry_at: when refused clients are asked again.
        rate: the probability with which a client that was there has been asked.
        expected: with ``private_mean``, how many clients this rate asks on average.
    """

    began: float
    tried: set[str] = field(default_factory=set)
    retry_at: float = float("inf")
    rate: float = 0.0
    expected: int = 0
    lost: int = 0
    refused: int = 0
    bytes_down: int = 0
    bytes_up: int = 0
    updates: list[tuple[str, Update]] = field(default_factory=list)


class Federation:
    """The state of a federated training.

    Args:
        strategy: the strategy.
        rounds: how many rounds to train.
        min_clients: the least number of updates that end a round. By default half of the strategy's ``clients``.
        min_available: a round begins when this many clients are there, also those that it does not need.
        seed: for the choice of clients, unless privacy rests on that choice.
        test: evaluates the weights after each round.
        gather_seconds: how long to wait for the strategy's number of clients. After that, rounds begin with fewer.
        now: the present time, in seconds.
        on_round: called with each result.
        init: the initial weights; None to take those of the first client.
        ledger: what was spent of privacy; None to begin a new one in memory.
        audit: gets who takes part.
        randomness: for the noise and the choice of clients with ``private_mean``.

    Attributes:
        history: the results of all rounds.
        to_sum: the clients whose updates are to be added by a secure sum; then call :meth:`finish_sum`.
    """

    def __init__(
        self,
        strategy: FederatedStrategy,
        rounds: int,
        *,
        min_clients: int | None = None,
        min_available: int = 1,
        seed: int = 0,
        test: Test | None = None,
        gather_seconds: float = 10.0,
        now: float = 0.0,
        on_round: Callable[[Round], None] = lambda result: None,
        init: Mapping[str, Tensor] | None = None,
        ledger: Ledger | None = None,
        audit: AuditLog | None = None,
        randomness: Randomness = SECURE,
    ) -> None:
        least = max(least_updates(strategy.aggregation) if strategy.buffer is None else 1, 3 if strategy.secure else 1)
        self.min_clients = max(least, strategy.clients // 2) if min_clients is None else min_clients
        if rounds < 1 or not least <= self.min_clients <= strategy.clients:
            raise UsageError(
                f"{rounds} rounds with at least {self.min_clients} of {strategy.clients} clients are not possible: "
                f"give 1 or more rounds. {strategy} needs min_clients from {least} to {strategy.clients}"
            )
        self.strategy, self.rounds, self.seed, self.min_available = strategy, rounds, seed, min_available
        self.history: list[Round] = []
        self.to_sum: list[str] = []
        self._test, self._gather_seconds, self._on_round, self._init = test, gather_seconds, on_round, init
        self._audit, self._randomness = audit or AuditLog(), randomness
        self._account = ServerAccount(strategy, ledger or Ledger())
        self._private = strategy.aggregation if isinstance(strategy.aggregation, PrivateMean) else None
        self._model: CommonModel | None = None
        self._clients = ClientPool()
        self._assigned: list[str] = []
        self._expected: set[str] = set()
        """The clients whose updates are waited for."""
        self._totals = _Totals(now)
        self._running = self._is_stopped = self._lacks_clients = False
        self._short_since = float("inf")
        """Since when fewer clients are there than the strategy wants."""

    @property
    def model(self) -> CommonModel:
        """The common model, once a client has registered or a checkpoint was loaded."""
        assert self._model is not None
        return self._model

    @property
    def weights(self) -> Tensor:
        """The present weights, as a vector."""
        return self.model.weights

    @property
    def round(self) -> int:
        """The number of the present round, from 1."""
        return len(self.history) + 1

    @property
    def is_over(self) -> bool:
        return bool(self.why_over)

    @property
    def why_over(self) -> str:
        """Why the training is over, for the user; empty if it is not."""
        if len(self.history) >= self.rounds:
            return "all rounds are done"
        if self._lacks_clients:
            return "too few clients have privacy budget left"
        return "the test function has stopped it" if self._is_stopped else ""

    @property
    def seconds_left(self) -> float:
        """About how long the last round takes, if it is the present one; infinity in earlier ones."""
        recent = [result.seconds for result in self.history[-_RECENT_ROUNDS:]]
        return fmean(recent) if recent and self.round >= self.rounds else inf

    @property
    def population(self) -> int:
        """How many clients have ever been there."""
        return len(self._clients)

    @property
    def num_contributors(self) -> int:
        """How many clients have sent an update that is in the model."""
        return len(self._clients.contributors)

    def waits_for(self) -> str:
        """Return why no round can begin or end now, for the user; empty if clients train."""
        if self._expected:
            return ""
        needed, present = self._needed_clients, self._clients.num_present
        if present < needed:
            return f"it has {present}, and needs {needed}"
        return f"it has {len(self._free_clients())} free of {present}, and wants {self.strategy.clients}"

    @property
    def _needed_clients(self) -> int:
        """How many different clients a round needs."""
        if self.strategy.buffer is None:
            return max(self.min_clients, self.min_available)
        return max(self.strategy.buffer if self._takes_one_update_each else 1, self.min_available)

    @property
    def _takes_one_update_each(self) -> bool:
        """Whether a client has at most one update in a step. Else a fast client could outvote the others."""
        return self.strategy.buffer is None or self.strategy.aggregation != Mean()

    # Clients

    def check(self, name: str, layout: Layout, weights: Tensor | None = None, *, is_alone: bool = False) -> bool:
        """Check whether a client can take part. Return False if the server needs its weights first.

        The model of the first client becomes that of all. Until a round has ended, it lasts only while a client has it.

        Args:
            name: the name of the client, which no other one has.
            layout: its model.
            weights: its initial weights.
            is_alone: whether no other client has registered a model and is still connected.

        Raises:
            Disagreement: it has another model, or its name is in use.
        """
        self._clients.check_absent(name)
        if self._model is None or (is_alone and not self.history and not self._model.layout.is_like(layout)):
            weights = weights if self._init is None else to_vector(self._init, layout)
            if weights is None:
                return False
            self._audit.write("model", client=name, weights_from="client" if self._init is None else "server")
            self._model, self._clients = CommonModel(self.strategy, layout, weights), ClientPool()
            self._begin_anew(self._totals.began)
        try:
            self._model.layout.check_equal(layout)
        except Disagreement as e:
            advice = (
                "" if self.history else ". If the others' model is the wrong one, end them and start this one again"
            )
            raise Disagreement(f"{e}{advice}") from None
        return True

    def add(
        self, name: str, layout: Layout, now: float, weights: Tensor | None = None, *, has_lasting_name: bool = True
    ) -> None:
        """A client is ready to train, for the first time or again. See :meth:`check` for the arguments."""
        self.check(name, layout, weights)
        self._clients.enter(name, has_lasting_name=has_lasting_name)
        self._account.enter(name)
        self.advance(now)

    def remove(self, name: str, now: float, *, is_spent: bool = False, is_revoked: bool = False) -> None:
        """A client has gone, perhaps since its privacy budget is spent or its key is revoked."""
        self._totals.lost += name in self._expected
        self._expected.discard(name)
        self._clients.leave(name, is_spent=is_spent, is_revoked=is_revoked)
        self.advance(now)

    def take_tasks(self, now: float | None = None) -> list[tuple[str, Task]]:
        """Return the tasks that clients have got since the last call, with the names of the clients.

        Args:
            now: when the clients begin, if that is later than the event that led to the tasks, such as after a test.
        """
        assigned, self._assigned = self._assigned, []
        if not assigned:
            return []
        if now is not None:
            for name in assigned:
                self._clients[name].since = now
        correction = self.model.correction_for(self.round)
        return [
            (
                name,
                Task(
                    round=self.round,
                    weights=self.weights,
                    correction=correction,
                    seed=task_seed(self.seed, self.round, name),
                    training=self.model.training,
                ),
            )
            for name in assigned
            if self._clients[name].task == self.round
        ]

    def receive(self, name: str, update: Update, now: float) -> str:
        """A client has sent its update. Returns why it is not used; an empty text if it is."""
        client = self._clients[name]
        began, client.task = client.task, None
        seconds = now - client.since
        client.turns += 1
        is_late = self.is_over or (self.strategy.buffer is None and (began != self.round or bool(self.to_sum)))
        if not is_late and self._takes_one_update_each:
            self._totals.tried.add(name)
        reason = reason_to_refuse(update, None if self.strategy.secure else self.model.layout.numel)
        if reason:
            self._totals.refused += 1
            self._totals.tried.add(name)
            self._totals.retry_at = now + self._gather_seconds
        else:
            self._clients.record_time(name, seconds)
            if is_late:
                reason = "it came too late: the others have finished the round"
            else:
                self._totals.updates.append((name, replace(update, round=began or self.round, seconds=seconds)))
        if reason:
            self._audit.write("update refused", round=began, client=name, reason=reason)
        self._expected.discard(name)
        self.advance(now)
        return reason

    def count_bytes(self, down: int = 0, up: int = 0) -> None:
        """Bytes were sent to a client, or received."""
        self._totals.bytes_down += down
        self._totals.bytes_up += up

    # Rounds

    def advance(self, now: float) -> None:
        """Begin or end a round, if it is time. Called after each event, and now and then in between."""
        if self._model is None or self.is_over or self.to_sum:
            return
        if self._has_run_out_of_clients():
            self._lacks_clients = True
        elif self.strategy.buffer is not None:
            self._advance_buffered(now, self.strategy.buffer)
        else:
            if self._running:
                self._continue_round(now)
            while not self._running and not self.is_over and self._can_begin_round(now):
                self._begin_round(now)

    def _has_run_out_of_clients(self) -> bool:
        """Return whether too few clients have a budget left to end another round."""
        if not self._clients.num_spent or not self.history or self._expected:
            return False
        can_end = len(self._totals.updates) >= (self.strategy.buffer or self.min_clients)
        return not can_end and self._clients.num_remaining < self._needed_clients

    def _free_clients(self) -> list[str]:
        """Return who can train now, without those whose update was used or refused in this round."""
        return self._clients.free(self._totals.tried)

    def _assign(self, free: list[str], count: int, now: float) -> None:
        """Let ``count`` of the free clients train."""
        generator = random.Random(derive_seed(self.seed, self.round, len(self._totals.updates), self._totals.lost))
        names = self._clients.choose(free, count, generator, by_speed=self.strategy.prefer_fast)
        self._totals.rate = min(1.0, self._totals.rate + len(names) / max(1, len(free)))
        self._ask(names, now)

    def _assign_secretly(self, private: PrivateMean, now: float) -> None:
        """Ask each client with the same probability, whatever it has done before. A busy one misses its turn."""
        present = self._clients.present
        self._totals.expected = min(self.strategy.clients, len(present))
        self._totals.rate = self._totals.expected / len(present)
        chosen = private.sample(present, self._totals.rate, self._randomness)
        self._ask([name for name in chosen if self._clients[name].task is None], now)

    def _ask(self, names: list[str], now: float) -> None:
        if not names:
            return
        self._account.before_asking(names, self.round)
        self._audit.write("asked", round=self.round, clients=sorted(names))
        for name in names:
            self._clients[name].task, self._clients[name].since = self.round, now
        self._expected.update(names)
        self._assigned += names

    def _assign_free_clients(self, count: int, now: float) -> None:
        """Let as many clients train that ``count`` updates are waited for."""
        if now >= self._totals.retry_at:
            self._totals.tried, self._totals.retry_at = {name for name, _ in self._totals.updates}, float("inf")
        if count > len(self._expected):
            self._assign(self._free_clients(), count - len(self._expected), now)

    def _give_up_late_clients(self, now: float) -> None:
        late = self._clients.late(self._expected, now, by_others=self._private is None)
        if late:
            self._audit.write("late", round=self.round, clients=sorted(late))
        self._totals.lost += len(late)
        self._expected -= late

    def _can_begin_round(self, now: float) -> bool:
        if self._clients.num_present < self.min_available:
            return False
        free = len(self._clients.free())
        self._short_since = float("inf") if free >= self.strategy.clients else min(self._short_since, now)
        waited = now - self._short_since >= self._gather_seconds
        return free >= self.strategy.clients or (waited and free >= self.min_clients)

    def _begin_round(self, now: float) -> None:
        self._totals.began, self._running = now, True
        if self._private is None:
            self._assign(self._clients.free(), self.strategy.clients, now)
        else:
            self._assign_secretly(self._private, now)
            self._continue_round(now)  # (perhaps nobody was asked)

    def _continue_round(self, now: float) -> None:
        """End the round if enough updates are there, or ask other clients for those that are missing."""
        self._give_up_late_clients(now)
        arrived = len(self._totals.updates)
        if self._private is not None:
            if not self._expected:
                self._finish_round(now)
        elif arrived >= self.strategy.clients or (arrived >= self.min_clients and not self._expected):
            self._finish_round(now)
        else:
            self._assign_free_clients(self.strategy.clients - arrived, now)

    def _advance_buffered(self, now: float, size: int) -> None:
        if len(self._totals.updates) >= size:
            self._finish_round(now)
        self._give_up_late_clients(now)
        if not self.is_over and self._clients.num_present >= self.min_available:
            self._assign_free_clients(self.strategy.clients, now)

    def _finish_round(self, now: float) -> None:
        """Apply the updates that have arrived, or have them added securely first."""
        if self.strategy.secure:
            self.to_sum = [name for name, _ in self._totals.updates]
        else:
            self._apply_updates(now)

    def finish_sum(self, names: Collection[str], total: Tensor | None, now: float) -> None:
        """The secure sum of the updates is known.

        Args:
            names: the clients whose updates are in it.
            total: the sum of their vectors from :mod:`stretto.federated.outbox`; None if the sum has failed. Then the
                round begins again.
            now: the present time.
        """
        self.to_sum = []
        if total is None:
            self._begin_anew(now)
        else:
            mean, samples = self.model.mean_of_sum(total)
            self._totals.lost += len(self._totals.updates) - len(names)
            self._totals.updates = [
                (name, replace(update, change=mean, samples=samples / len(names)))
                for name, update in self._totals.updates
                if name in names
            ]
            self._apply_updates(now)
        self.advance(now)

    def _begin_anew(self, now: float) -> None:
        """Forget what belongs to one round."""
        self._totals, self._running = _Totals(now), False
        if self.strategy.buffer is None:
            self._expected.clear()

    def _apply_updates(self, now: float) -> None:
        """End the round. The order of the updates does not depend on which came first."""
        model, totals = self.model, self._totals
        arrived = sorted(totals.updates, key=lambda item: item[0])
        updates = [update for _, update in arrived]
        self._account.before_publishing(self.round, totals.rate)
        if self._private is None:
            model.apply(updates, self.round, self.population)
        else:
            model.apply_privately(updates, totals.expected, self._randomness, self.round, self.population)
        self._clients.contributors.update(name for name, _ in arrived)
        model.check_memories(dict(arrived), self._clients.gone_for_good)
        model.forget_rounds(self._clients.tasks)
        tested = self._test(model.layout.to_state_dict(model.weights)) if self._test is not None else None
        result = self._summarize(updates, Evaluation.of({} if tested is None else tested).metrics, now)
        self._audit.write("round", round=self.round, clients=[name for name, _ in arrived], epsilon=result.epsilon)
        self._begin_anew(now)
        self.history.append(result)
        self._is_stopped = isinstance(tested, Stop)
        self._on_round(result)

    def _summarize(self, updates: list[Update], tested: dict[str, float], now: float) -> Round:
        totals = self._totals
        return Round(
            number=self.round,
            seconds=now - totals.began,
            clients=len(updates),
            population=self.population,
            lost=totals.lost,
            refused=totals.refused,
            samples=round(sum(update.samples for update in updates)),
            bytes_down=totals.bytes_down,
            bytes_up=totals.bytes_up,
            metrics=spread_by_metric([update.evaluation for update in updates]),
            rate=totals.rate,
            epsilon=self._account.epsilon,
            test=tested,
        )

    # Checkpoints

    def state(self) -> dict[str, Any]:
        """Return everything that a new server needs to continue, as plain values and tensors."""
        return {
            "strategy": str(self.strategy),
            "weights": self.weights,
            "server": self.model.memory,
            "rounds": self.rounds,
            "stopped_of": self.rounds if self._is_stopped else 0,
            **self._clients.state(),
            **self._account.state(),
        }

    def load(self, state: Mapping[str, Any], layout: Layout, history: list[Round], now: float) -> None:
        """Continue from a state of another server. A training that was stopped goes on only with other ``rounds``.

        With other ``rounds`` the server also waits again for spent clients, which may have a larger budget now.

        Raises:
            UsageError: the strategy would report less privacy than was spent.
        """
        self._account.load(state, history)
        if "privacy" not in state and self._account.epsilon is not None:
            logger.warning(
                "the epsilons in this checkpoint are from a former version, and too small: its rounds have spent %.3g",
                self._account.epsilon,
            )
        self._model, self.history = CommonModel(self.strategy, layout, state["weights"]), history
        self._model.resume(state["server"])
        self._clients.load(state, keep_spent=state.get("rounds") == self.rounds)
        self._is_stopped = state.get("stopped_of") == self.rounds
        self._begin_anew(now)
