"""Records what a simulated parameter server does, and checks that it is linearizable and respects the staleness limit.

The states of a partition form a tree: each applied push (with staleness 0: each step of all agents) leads from one
state to the next. Replicas that applied the same pushes are in the same state. A state that only a lost replica had
reached is a branch that does not continue. The final state of each partition has one path from the first state: the
*history*. It is linearizable (Herlihy and Wing, TOPLAS 1990) if each push takes effect once, before it is answered, and
everything that is read is a state of the history, no earlier than what the same agent read before.

With staleness k, the answer to push c of an agent, given in state S of a partition, requires:

* k = none: S contains that push;
* k >= 1: S contains that push and, of every agent that is active in S (it has asked for samples and has some), all
  pushes up to clock c - k: it will push none of these to this partition later;
* k = 0: S is the state after step c or a later one, and contains push c of all active agents.

An agent continues from clock c when it has such an answer from every partition. So it is at most k steps ahead of the
slowest active agent.

With staleness 0, some partitions may be a step ahead of others when a process fails. That step is undone. An agent may
have read its result, but not of every partition, so nothing was computed with it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from stretto.codecs import Identity
from stretto.core import Strategy
from stretto.parameter_server.leases import Lease
from stretto.simulation.checks import InvariantError
from stretto.strategies.server_options import ServerOptions

type Push = tuple[int, int]
"""Identifies a push by the agent's uid and its clock."""


@dataclass(eq=False, slots=True)
class State:
    """The values of a partition after a step.

    Attributes:
        partition: its number.
        previous: the state before the step; None for the first one.
        version: the partition's version.
        pushes: the pushes that were applied in the step.
        members: the number of agents.
        staleness: that of the push, where each is applied on arrival.
        values: the values.
        complete_readers: agents that read this state together with equally new states of all other partitions.
        is_recovered: whether the partition continued from the values of ``previous`` since all replicas were lost.
    """

    partition: int
    previous: State | None
    version: int
    pushes: tuple[Push, ...]
    members: int
    staleness: int
    values: Tensor
    complete_readers: set[int] = field(default_factory=set)
    is_recovered: bool = False

    @property
    def path(self) -> list[State]:
        """All states from the first one to this one."""
        found, at = [], self
        while True:
            found.append(at)
            if at.previous is None:
                return found[::-1]
            at = at.previous

    def descends_from(self, other: State) -> bool:
        """Whether ``other`` is this state or an earlier one on its path."""
        at: State | None = self
        while at is not None and at is not other and at.version >= other.version:
            at = at.previous
        return at is other


@dataclass(frozen=True, slots=True)
class Pushed:
    """What a push was computed from.

    Attributes:
        leases: the leases that were trained, each in a step of its own.
        weights: how much the gradient counts, by partition.
        read: by partition, the state that the agent had read; several if their values are equal.
        parts: by partition, the pushes whose gradients were sent: this one, and earlier ones that were kept back.
    """

    leases: Sequence[Lease]
    weights: Mapping[int, float]
    read: Mapping[int, Sequence[State]]
    parts: Mapping[int, Sequence[Push]]


@dataclass(frozen=True, slots=True)
class Answer:
    """An answer to a push.

    Attributes:
        state: the partition's state at that time.
        push: the push that was answered.
        active: agents whose pushes up to clock ``least`` had to be in this state.
    """

    state: State
    push: Push
    active: tuple[int, ...]
    least: int


@dataclass(slots=True)
class History:
    """Everything that happened to the partitions of one run.

    Attributes:
        server: options of the parameter server.
        plain: whether gradients are pushed without compression.
        max_lead: the largest number of steps that an agent was ahead of the slowest one.
        element_indices: by partition, the indices of its elements in the weights.
        states: all states, by what led to them.
        pushed: all pushes.
        leases: by uid and the number of the last one, the leases whose gradients are pushed together.
        reads: by agent and partition, the state that was read last; several if their values are equal.
        acknowledged: pushes that were answered by all partitions.
        answers: all answers.
        read: everything that was read, in order.
        fully_informed: agents that have values of all partitions.
        lost_by_partition: agents that were lost together with all replicas of a partition.
        lost: all of these agents.
    """

    server: ServerOptions
    plain: bool = True
    max_lead: int = 0
    element_indices: dict[int, Tensor] = field(default_factory=dict)
    states: dict[tuple[object, ...], State] = field(default_factory=dict)
    pushed: dict[Push, Pushed] = field(default_factory=dict)
    leases: dict[tuple[int, int], Sequence[Lease]] = field(default_factory=dict)
    reads: defaultdict[int, dict[int, list[State]]] = field(default_factory=lambda: defaultdict(dict))
    acknowledged: set[Push] = field(default_factory=set)
    answers: dict[tuple[int, Push], Answer] = field(default_factory=dict)
    read: list[tuple[int, list[State]]] = field(default_factory=list)
    fully_informed: set[int] = field(default_factory=set)
    lost: set[int] = field(default_factory=set)
    lost_by_partition: defaultdict[int, set[int]] = field(default_factory=lambda: defaultdict(set))
    _has: defaultdict[int, set[int]] = field(default_factory=lambda: defaultdict(set))
    _at: defaultdict[tuple[int, int], list[State]] = field(default_factory=lambda: defaultdict(list))
    _to: defaultdict[tuple[int, Push], list[State]] = field(default_factory=lambda: defaultdict(list))
    _kept: defaultdict[int, defaultdict[int, list[Push]]] = field(
        default_factory=lambda: defaultdict(lambda: defaultdict(list))
    )

    @classmethod
    def of(cls, strategy: Strategy) -> History | None:
        """Create the history of a run of ``strategy``; None if it has no parameter server."""
        server = strategy.exchange
        plain = strategy.signal == "gradient" and strategy.codec == Identity()
        return cls(server, plain) if isinstance(server, ServerOptions) else None

    # Events at servers

    def record_initial(self, partition: int, version: int, values: Tensor) -> State:
        """Record values that a partition starts with."""
        key = partition, version, values.numpy().tobytes()
        return self._add_state(key, State(partition, None, version, (), 0, 0, values.clone()))

    def record_step(
        self, before: State, pushes: tuple[Push, ...], members: int, staleness: int, values: Tensor
    ) -> State:
        """Record the step from ``before`` to ``values``.

        Raises:
            InvariantError: another replica has other values after the same step.
        """
        after = State(before.partition, before, before.version + 1, pushes, members, staleness, values.clone())
        found = self._add_state((id(before), pushes, members, staleness), after)
        if not torch.equal(found.values, values):
            raise InvariantError(
                f"replicas of partition {before.partition} applied the same pushes and have different values"
            )
        return found

    def record_recovery(self, partition: int, version: int, values: Tensor, clocks: Mapping[int, int]) -> State:
        """Record that a lost partition continues from an agent's values, which contain all pushes up to ``clocks``.

        Raises:
            InvariantError: no replica ever had these values.
        """
        found = [s for s in self._at[partition, version] if self._rounds_values or torch.equal(s.values, values)]
        if not found:
            raise InvariantError(
                f"partition {partition} continues from values of version {version} that no replica had"
            )

        def fits(state: State) -> tuple[bool, int]:
            pushes = [push for at in state.path for push in at.pushes]
            return all(clocks.get(uid, clock) >= clock for uid, clock in pushes), self._answered_for(state)

        before = max(found, key=fits)
        return self._add_state(
            (id(before), "anew"), State(partition, before, version, (), 0, 0, values.clone(), is_recovered=True)
        )

    def record_resumed(self, partition: int, members: Collection[int]) -> None:
        """Record that ``members`` continue after all replicas were lost, and with them what lost agents had read."""
        self.lost_by_partition[partition] |= {uid for uid, _ in self.read} - set(members)
        self.lost |= self.lost_by_partition[partition]

    def record_excluded(self, uid: int) -> None:
        """Record that an agent was excluded, so that its values do not count."""
        self.fully_informed.discard(uid)
        self._has.pop(uid, None)

    def _add_state(self, key: tuple[object, ...], state: State) -> State:
        if key not in self.states:
            self.states[key] = state
            self._at[state.partition, state.version].append(state)
        return self.states[key]

    def record_answer(self, state: State, push: Push, active: Mapping[int, int]) -> None:
        """Record that a server answers a push. ``active``: the clocks of the agents that it waits for, by uid.

        Raises:
            InvariantError: the staleness limit is violated.
        """
        clock, bound = push[1], self.server.staleness
        least = clock if not bound else clock - bound
        if bound == 0 and state.version < clock:
            raise InvariantError(f"partition {state.partition} answers clock {clock} in version {state.version}")
        if bound:
            behind = {uid: at for uid, at in active.items() if at < least}
            if behind:
                raise InvariantError(
                    f"partition {state.partition} answers clock {clock} while {behind} are more than {bound} behind"
                )
            self.max_lead = max(self.max_lead, clock - min(active.values(), default=clock))
        self.answers[id(state), push] = Answer(state, push, tuple(active) if bound is not None else (), least)
        self._to[state.partition, push].append(state)

    # Events at agents

    def record_push(self, uid: int, clock: int, lease: int, weights: Mapping[int, float]) -> None:
        """Record a push, computed with the values read last. Parts with weight 0 may be kept back for a later push."""
        parts = {}
        for partition, weight in weights.items():
            self._kept[uid][partition].append((uid, clock))
            if weight or self.server.staleness == 0:
                parts[partition] = self._kept[uid].pop(partition)
        self.pushed[uid, clock] = Pushed(self.leases.get((uid, lease), ()), weights, dict(self.reads[uid]), parts)

    def discard_unpushed(self, uid: int) -> None:
        """Forget the gradients that an agent kept back."""
        self._kept.pop(uid, None)

    def record_read(self, uid: int, partition: int, version: int, values: Tensor) -> None:
        """Record that an agent receives these values.

        Raises:
            InvariantError: no replica had them, or the agent had newer ones before.
        """
        found = [s for s in self._at[partition, version] if self._rounds_values or torch.equal(s.values, values)]
        if not found:
            raise InvariantError(
                f"agent {uid} reads values of partition {partition}, version {version}, that no replica had"
            )
        before = self.reads[uid].get(partition) if uid not in self.lost_by_partition[partition] else None
        later = [s for s in found if before is None or any(self._follows(s, b) for b in before)]
        if not later:
            assert before is not None
            raise InvariantError(
                f"agent {uid} reads version {version} of partition {partition} after version {before[0].version}"
            )
        self._has[uid].add(partition)
        if len(self._has[uid]) == len(self.element_indices):
            self.fully_informed.add(uid)
        self.reads[uid][partition] = later
        self.read.append((uid, later))

    def _follows(self, after: State, before: State) -> bool:
        """Whether an agent that has read ``before`` may read ``after``."""
        undone = before.previous if self.server.staleness == 0 and before.complete_readers <= self.lost else None
        return after.descends_from(before) or (undone is not None and after.descends_from(undone))

    def record_continue(self, uid: int, push: Push | None) -> None:
        """Record that an agent has received all answers and continues. They acknowledge ``push``.

        Raises:
            InvariantError: a partition has not answered the push, or what was read is older than the answer.
        """
        if push is not None:
            self.acknowledged.add(push)
            for partition in self.pushed[push].parts:
                states = self.reads[uid][partition]
                if not any(state.descends_from(answered) for state in states for answered in self._to[partition, push]):
                    old = f"version {states[0].version} of partition {partition}"
                    raise InvariantError(
                        f"agent {uid} continues from clock {push[1]} with {old}, which does not answer its push"
                    )
        for states in self.reads[uid].values():
            for state in states if len(states) == 1 else ():
                state.complete_readers.add(uid)

    # Checks at the end

    def check(self, final: Mapping[int, State], samples: int, epochs: int) -> None:
        """Check the histories that lead to these final states.

        Raises:
            InvariantError: a guarantee was violated.
        """
        for end in final.values():
            self._check_slot(end)
        self._check_samples(final[0], samples, epochs)

    def final_states(self, ended: Iterable[int]) -> dict[int, State]:
        """Return the state of each partition that all of these agents read last.

        Raises:
            InvariantError: they read different states.
        """
        first, *others = (self.reads[uid] for uid in ended)
        final = {}
        for partition, states in first.items():
            same = [s for s in states if all(s in other[partition] for other in others)]
            if not same:
                raise InvariantError(f"agents have ended with different states of partition {partition}")
            final[partition] = max(same, key=self._answered_for)
        return final

    def _answered_for(self, end: State) -> int:
        """Return how many acknowledged pushes led to a state. It distinguishes states with equal values."""
        return len(self.acknowledged.intersection(push for state in end.path for push in state.pushes))

    def _check_slot(self, end: State) -> None:
        order = [push for state in end.path for push in state.pushes]
        place = {push: at for at, push in enumerate(order)}
        if len(place) < len(order):
            repeated = sorted(push for push in place if order.count(push) > 1)
            raise InvariantError(f"pushes {repeated} were applied more than once to partition {end.partition}")
        # With staleness 0 all partitions return to an earlier step together.
        lost = self.lost_by_partition[end.partition] if self.server.staleness != 0 else self.lost
        pushed = self.pushed
        unseen = [push for push in self.acknowledged if push not in place and push[0] not in lost]
        missing = sorted(push for push in unseen if end.partition in pushed[push].parts)
        if missing:
            raise InvariantError(f"pushes {missing} were acknowledged, but are missing in partition {end.partition}")
        for uid, states in self.read:
            first = states[0]
            kept = any(end.descends_from(state) for state in states)
            lasts = self.server.staleness != 0 or not first.complete_readers <= self.lost
            if first.partition == end.partition and not kept and lasts and uid not in lost:
                raise InvariantError(
                    f"agent {uid} has read version {first.version} of partition {end.partition}, which is lost"
                )
        self._check_answers(end, order, place)

    def _check_answers(self, end: State, order: Sequence[Push], place: Mapping[Push, int]) -> None:
        """Check that each answer was given when the state contained the required pushes."""
        lengths, length = {}, 0
        for state in end.path:
            length += len(state.pushes)
            lengths[id(state)] = length
        for answer in self.answers.values():
            at = lengths.get(id(answer.state))
            if at is None or answer.push not in place:
                continue  # a repeated push, answered by a replica that has died
            missing_then = [
                p for p in order[at:] if p == answer.push or (p[0] in answer.active and p[1] <= answer.least)
            ]
            if missing_then:
                raise InvariantError(
                    f"partition {end.partition} answered {answer.push} before it had applied {missing_then}"
                )

    def _check_samples(self, end: State, samples: int, epochs: int) -> None:
        """Check that the pushes to partition 0 contain every sample once in each epoch.

        If all its replicas were lost, the last samples of lost agents may be missing or trained twice.
        """
        times: dict[tuple[int, int], int] = {}
        pushes = [self.pushed[push] for state in end.path for push in state.pushes]
        for lease in (lease for push in pushes if push.weights[end.partition] for lease in push.leases):
            for at in (i for a, b in lease.ranges for i in range(a, b)):
                times[lease.epoch, at] = times.get((lease.epoch, at), 0) + 1
        lost = {
            (lease.epoch, at)
            for (uid, _), leases in self.leases.items()
            for lease in (leases if uid in self.lost_by_partition[0] else ())
            for start, stop in lease.ranges
            for at in range(start, stop)
        }
        every = {(e, i) for e in range(epochs) for i in range(samples)}
        wrong = sorted(at for at in every - lost if times.get(at, 0) != 1)
        if wrong:
            raise InvariantError(
                f"sample {wrong[0][1]} was pushed {times.get(wrong[0], 0)} times in epoch {wrong[0][0]}"
            )

    @property
    def _rounds_values(self) -> bool:
        """Whether a codec changes the values that agents read."""
        return self.server.pull != Identity()

    @property
    def exact(self) -> bool:
        """Whether pushes can be computed again from what was read."""
        return self.plain and not self._rounds_values
