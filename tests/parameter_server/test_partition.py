"""A partition applies each push once, respects the staleness limit, and can undo its last step."""

from __future__ import annotations

import re
import weakref
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
import torch
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from slots import DENSE, TABLES, drawn, made, table
from torch import Tensor

from stretto.checkpoint.packing import pack_new, unpack
from stretto.codecs import Int8
from stretto.core.registry import parse
from stretto.errors import ProtocolError, UsageError
from stretto.parameter_server import (
    OptimizerSpec,
    PartitionStore,
    Push,
    Rows,
    ServedBucket,
    ServerOptions,
    plan_partitions,
)

ELEMENTS, HEIGHT, WIDTH = 60, 12, 5
KINDS = [*DENSE, *(f"{kind} of a table" for kind in TABLES)]
seeds = st.integers(0, 2**32)


class Slots:
    """A partition, its optimizer, and pushes to it."""

    def __init__(self, kind: str = "sgd") -> None:
        name, _, sparse = kind.partition(" of ")
        self.sparse = bool(sparse)
        self.optimizer = made(name, [drawn(0, ELEMENTS)])
        self.rule = OptimizerSpec.from_optimizer(self.optimizer)
        (dense,) = plan_partitions([ServedBucket("float32", ((ELEMENTS, 0),))])
        self.slot = table(0, HEIGHT, WIDTH) if sparse else dense

    def store(self, server: ServerOptions, members: tuple[int, ...] = ()) -> PartitionStore:
        found = PartitionStore(self.slot, server, self.rule, drawn(0, ELEMENTS))
        found.set_members(members)
        return found

    def update(self, *seed: int) -> Tensor | Rows:
        number = hash(seed)
        if not self.sparse:
            return drawn(number, ELEMENTS)
        rows = torch.randperm(HEIGHT, generator=torch.Generator().manual_seed(number))[: number % HEIGHT]
        return Rows(rows.sort().values, drawn(number, len(rows), WIDTH))

    def push(self, uid: int, clock: int, have: int = 0, weight: float = 1.0) -> Push:
        return Push(uid, clock, have, weight, self.rule.read_hyperparameters(self.optimizer))


def stepped(slots: Slots, values: Tensor, *gradients: Tensor) -> Tensor:
    """Return ``values`` after a step of the original optimizer with each gradient."""
    values = values.clone()
    one = made("sgd", [values])
    for gradient in gradients:
        values.grad = gradient
        one.step()
    return values


def bits(store: PartitionStore) -> Tensor:
    return pack_new(store.state())


# -- staleness 0 ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("kind", DENSE)
@settings(max_examples=8, deadline=None)
@given(
    orders=st.lists(st.permutations([5, 3, 9]), min_size=3, max_size=3),
    weights=st.lists(st.sampled_from([0.5, 1.0, 1.5, 0.0]), min_size=3, max_size=3),
)
def test_with_staleness_0_one_step_uses_the_mean_in_any_order_of_pushes(
    kind: str, orders: list[list[int]], weights: list[float]
) -> None:
    assume(any(weights))  # (of nothing no step is made)
    slots, members = Slots(kind), (5, 3, 9)
    store = slots.store(ServerOptions(0), members)
    alone = drawn(0, ELEMENTS)
    optimizer = made(kind, [alone])
    share, inbox = dict(zip(members, weights, strict=True)), torch.empty(ELEMENTS)
    for clock, order in enumerate(orders, 1):
        for uid in order:
            assert not store.may_continue(uid, clock)
            store.push(slots.push(uid, clock, clock - 1, share[uid]), inbox.copy_(drawn(uid * clock, ELEMENTS)))
            inbox.fill_(torch.nan)
        mean = drawn(5 * clock, ELEMENTS) * share[5]
        for uid in members[1:]:
            mean = mean + drawn(uid * clock, ELEMENTS) * share[uid]
        alone.grad = mean * (1 / sum(weights))
        optimizer.step()
        assert torch.equal(store.values, alone)
        assert store.version == clock
        assert all(store.may_continue(uid, clock) for uid in members)


def test_with_staleness_0_rows_pushed_by_several_agents_are_averaged() -> None:
    slots = Slots("sgd of a table")
    store = slots.store(ServerOptions(0), (1, 2))
    store.push(slots.push(1, 1, weight=0.5), Rows(torch.tensor([2, 7]), torch.ones(2, WIDTH)))
    store.push(slots.push(2, 1, weight=1.5), Rows(torch.tensor([0, 7]), torch.ones(2, WIDTH)))
    expected = drawn(0, ELEMENTS).view(HEIGHT, WIDTH)
    for row, times in (0, 0.75), (2, 0.25), (7, 1.0):
        expected[row] -= 0.1 * times
    torch.testing.assert_close(store.values.view(HEIGHT, WIDTH), expected)
    assert store.rows_changed_since(0).tolist() == [0, 2, 7]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("before", [0, 1, 3])
@pytest.mark.parametrize("members", [(1,), (1, 2)], ids=["alone", "two"])
def test_roll_back_undoes_the_last_step_exactly(kind: str, before: int, members: tuple[int, ...]) -> None:
    slots = Slots(kind)
    store = slots.store(ServerOptions(0), members)
    for clock in range(1, before + 1):
        for uid in members:
            store.push(slots.push(uid, clock, clock - 1), slots.update(uid, clock))
    was = bits(store).clone()
    for uid in members:
        update = slots.update(uid, before + 1)
        store.push(slots.push(uid, before + 1, before), update)
        if isinstance(update, Rows):
            update.rows.zero_()
    assert store.version == before + 1
    store.roll_back(before)
    assert torch.equal(bits(store), was)
    with pytest.raises(
        ProtocolError, match=f"is at version {before} and cannot return to {before - 1}: no earlier step"
    ):
        store.roll_back(before - 1)


@pytest.mark.parametrize("kind", ["adam", "sparse_adam of a table"])
def test_after_roll_back_the_remaining_agents_repeat_the_step(kind: str) -> None:
    slots = Slots(kind)
    one, other = slots.store(ServerOptions(0), (1, 2, 3)), slots.store(ServerOptions(0), (1, 3))
    for uid in (1, 2, 3):
        one.push(slots.push(uid, 1), slots.update(uid, 1))
    one.push(slots.push(1, 2, 1), slots.update(1, 2))
    one.roll_back(0)
    one.set_members((1, 3))
    for store in one, other:
        for clock in (1, 2):
            for uid in (1, 3):
                assert store.push(slots.push(uid, clock, clock - 1), slots.update(uid, clock + 10))
    assert torch.equal(bits(one), bits(other))


def test_roll_back_drops_pending_pushes() -> None:
    slots = Slots()
    store = slots.store(ServerOptions(0), (1, 2))
    store.push(slots.push(1, 1), drawn(1, ELEMENTS))
    store.roll_back(0)
    assert store.push(slots.push(2, 1), drawn(2, ELEMENTS))
    assert store.version == 0
    assert store.push(slots.push(1, 1), drawn(2, ELEMENTS))
    assert torch.equal(store.values, stepped(slots, drawn(0, ELEMENTS), drawn(2, ELEMENTS)))


def test_pushes_applied_on_arrival_cannot_be_rolled_back() -> None:
    with pytest.raises(ValueError, match="agents have different clocks"):
        Slots().store(ServerOptions(1), (1, 2)).roll_back(0)


# -- on arrival ----------------------------------------------------------------------------------------------------


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(data=st.data(), agents=st.integers(1, 5), bound=st.integers(1, 4))
def test_agents_are_at_most_k_steps_ahead_and_reach_that(data: st.DataObject, agents: int, bound: int) -> None:
    slots, uids = Slots(), tuple(range(1, agents + 1))
    store = slots.store(ServerOptions(bound), uids)
    pushed, began = dict.fromkeys(uids, 0), dict.fromkeys(uids, 0)
    for _ in range(40):
        free = [uid for uid in uids if pushed[uid] == began[uid] and store.may_continue(uid, pushed[uid])]
        begun = [uid for uid in uids if began[uid] > pushed[uid]]
        assert free or begun, "all wait for each other"
        uid = data.draw(st.sampled_from(free + begun))
        if uid in begun:
            pushed[uid] += 1
            assert store.push(slots.push(uid, pushed[uid], store.version), drawn(1, ELEMENTS))
        else:
            began[uid] += 1
            assert pushed[uid] - min(pushed.values()) <= bound
        assert store.slowest == min(pushed.values())
        for other in uids:
            assert store.may_continue(other, pushed[other]) == (pushed[other] - min(pushed.values()) <= bound)


@pytest.mark.parametrize("bound", [1, 4])
def test_agents_that_wait_for_a_paused_one_are_k_steps_ahead(bound: int) -> None:
    slots = Slots()
    store = slots.store(ServerOptions(bound), (1, 2))
    clock = 0
    while store.may_continue(1, clock):
        clock += 1
        store.push(slots.push(1, clock, store.version), drawn(1, ELEMENTS))
    assert clock == bound + 1, "it began a step when it was k ahead, and no other after it"
    store.push(slots.push(2, 1), drawn(1, ELEMENTS))
    assert store.may_continue(1, clock)


@pytest.mark.parametrize(
    "leave", [lambda store: store.set_members((1, 3)), lambda store: store.pause(2)], ids=["gone", "paused"]
)
@pytest.mark.parametrize("staleness", [0, 2])
def test_lost_and_paused_agents_are_not_waited_for(leave: Callable[[PartitionStore], None], staleness: int) -> None:
    slots = Slots()
    store = slots.store(ServerOptions(staleness), (1, 2, 3))
    last = staleness + 1
    for clock in range(1, last + 1):
        for uid in (1, 3):
            store.push(slots.push(uid, clock), drawn(1, ELEMENTS))
    assert not store.may_continue(1, last)
    leave(store)
    assert store.may_continue(1, last)
    assert store.may_continue(3, last)


@pytest.mark.parametrize("server", [ServerOptions(0), ServerOptions(compensate=0.1)], ids=str)
def test_nothing_is_kept_of_a_lost_agent(server: ServerOptions) -> None:
    slots = Slots()
    store = slots.store(server, (1, 2, 3))
    store.record_sent(2)
    store.push(slots.push(2, 1), drawn(1, ELEMENTS))
    store.pause(2)
    store.set_members((1, 3))
    state = store.state()
    assert (state["clocks"], state["sent"], state["waiting"], state["paused"]) == ({1: 0, 3: 0}, {}, [], set())


def test_agents_that_push_or_resume_are_waited_for_again() -> None:
    slots = Slots()
    store = slots.store(ServerOptions(1), (1, 2))
    for clock in range(1, 6):
        store.push(slots.push(1, clock), drawn(1, ELEMENTS))
    for wake in (lambda: store.resume(2, 0), lambda: store.push(slots.push(2, 1), drawn(1, ELEMENTS))):
        store.pause(2)
        assert store.may_continue(1, 5)
        wake()
        assert not store.may_continue(1, 5)
    store.pause(1)
    store.pause(2)
    assert store.slowest == max(store.clocks.values())


def test_a_resumed_agent_is_waited_for_from_its_own_clock() -> None:
    slots = Slots()
    store = slots.store(ServerOptions(2), (1, 2))
    store.pause(2)
    for clock in range(1, 10):
        store.push(slots.push(1, clock), drawn(1, ELEMENTS))
    store.resume(2, 8)
    assert store.slowest == 8
    assert (store.may_continue(1, 10), store.may_continue(1, 11)) == (True, False)
    assert not store.push(slots.push(2, 8), drawn(1, ELEMENTS))
    assert store.push(slots.push(2, 9), drawn(1, ELEMENTS))
    store.resume(2, 3)
    assert store.clocks[2] == 9


def test_a_joining_agent_starts_at_the_lowest_or_the_given_clock() -> None:
    slots = Slots()
    store = slots.store(ServerOptions(3), (1, 2))
    for uid, clocks in (1, 3), (2, 2):
        for clock in range(1, clocks + 1):
            store.push(slots.push(uid, clock), drawn(1, ELEMENTS))
    store.set_members((1, 2, 7))
    assert store.clocks == {1: 3, 2: 2, 7: 2}
    store.set_members((1, 8, 7), start_clock=3)
    assert store.clocks == {1: 3, 7: 2, 8: 3}
    together = slots.store(ServerOptions(0), (1,))
    together.push(slots.push(1, 1), drawn(1, ELEMENTS))
    together.set_members((1, 2))
    assert together.clocks == {1: 1, 2: 1}


@pytest.mark.parametrize("server", [ServerOptions(), ServerOptions(2)], ids=str)
def test_one_push_of_each_agent_equals_one_step_of_all(server: ServerOptions) -> None:
    slots, members = Slots(), (1, 2, 3, 4)
    store = slots.store(server, members)
    for uid in members:
        store.push(slots.push(uid, 1), drawn(1, ELEMENTS))
    torch.testing.assert_close(store.values, stepped(slots, drawn(0, ELEMENTS), drawn(1, ELEMENTS)))


def test_a_push_is_weighted_by_its_samples_and_damped_by_its_staleness() -> None:
    slots = Slots()
    store = slots.store(ServerOptions(damped=True), (1, 2))
    expected, gradient = drawn(0, ELEMENTS), drawn(1, ELEMENTS)
    for uid, have, weight, rate in (1, 0, 1.0, 0.1 / 2), (1, 1, 0.5, 0.1 / 4), (2, 0, 1.0, 0.1 / 2 / 3):
        store.push(slots.push(uid, store.clocks[uid] + 1, have, weight), gradient)
        expected -= rate * gradient
    torch.testing.assert_close(store.values, expected)


def test_a_push_with_weight_0_changes_only_the_clock() -> None:
    slots = Slots("adam")
    store = slots.store(ServerOptions(1), (1, 2))
    was = pack_new(store.state()["optimizer"])
    store.push(slots.push(1, 1, weight=0.0), drawn(1, ELEMENTS))
    assert (store.version, store.clocks) == (1, {1: 1, 2: 0})
    assert torch.equal(store.values, drawn(0, ELEMENTS))
    assert torch.equal(pack_new(store.state()["optimizer"]), was)


@pytest.mark.parametrize("kind", ["sgd", "sgd of a table"])
def test_delay_compensation_uses_the_values_sent_last(kind: str) -> None:
    slots = Slots(kind)
    store = slots.store(ServerOptions(compensate=0.5), (1, 2))
    rows = torch.arange(HEIGHT)

    def push(uid: int, gradient: Tensor) -> None:
        told = slots.push(uid, store.clocks[uid] + 1, store.version)
        store.push(told, Rows(rows, gradient.view(HEIGHT, WIDTH)) if slots.sparse else gradient)

    first, second, third = (drawn(seed, ELEMENTS) for seed in (1, 2, 3))
    start = store.values.clone()
    push(2, first)
    after_first = start - 0.05 * first
    torch.testing.assert_close(store.values, after_first, msg="who was sent nothing is not compensated")
    store.record_sent(1)
    push(2, second)
    after_second = after_first - 0.05 * second
    push(1, third)
    compensated = third + 0.5 * third * third * (after_second - after_first)
    torch.testing.assert_close(store.values, after_second - 0.05 * compensated)


def test_delay_compensation_of_tables_uses_the_version_of_each_row() -> None:
    slots = Slots("sgd of a table")
    store = slots.store(ServerOptions(compensate=0.5), (1, 2))
    store.record_sent(1)
    start = store.values.clone().view(HEIGHT, WIDTH)
    ones, rows = torch.ones(2, WIDTH), torch.tensor([3, 8])
    store.push(slots.push(2, 1), Rows(rows, ones))
    store.record_sent(1, torch.tensor([8]))
    store.push(slots.push(1, 1, 1), Rows(rows, ones))
    expected = start.clone()
    expected[3] -= 0.05 + 0.05 * (1 - 0.5 * 0.05)
    expected[8] -= 0.05 + 0.05
    torch.testing.assert_close(store.values.view(HEIGHT, WIDTH), expected)


# -- whatever the staleness ----------------------------------------------------------------------------------------


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(data=st.data(), staleness=st.sampled_from([None, 1, 3]))
def test_the_staleness_histogram_matches_the_history(data: st.DataObject, staleness: int | None) -> None:
    slots, uids = Slots(), (1, 2, 3)
    store = slots.store(ServerOptions(staleness), uids)
    have, history = dict.fromkeys(uids, 0), []
    for _ in range(data.draw(st.integers(0, 30))):
        uid = data.draw(st.sampled_from(uids))
        store.push(slots.push(uid, store.clocks[uid] + 1, have[uid]), drawn(1, ELEMENTS))
        history.append((uid, have[uid]))
        if data.draw(st.booleans()):
            have[uid] = store.version
    between = [sum(1 for _ in history[version:at]) for at, (_, version) in enumerate(history)]
    assert store.staleness == Counter(between)
    assert store.version == len(history)


@settings(max_examples=40, deadline=None)
@given(data=st.data())
def test_changed_rows_are_those_that_were_pushed(data: st.DataObject) -> None:
    slots = Slots("adagrad of a table")
    store = slots.store(ServerOptions(), (1,))
    history = data.draw(st.lists(st.sets(st.integers(0, HEIGHT - 1)), max_size=8))
    for clock, rows in enumerate(history, 1):
        found = torch.tensor(sorted(rows), dtype=torch.int64)
        store.push(slots.push(1, clock, clock - 1), Rows(found, drawn(clock, len(found), WIDTH)))
    for version in range(len(history) + 1):
        assert store.rows_changed_since(version).tolist() == sorted(set().union(*history[version:]))


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("kind", ["adam", "adagrad of a table"])
@pytest.mark.parametrize(
    "server", [ServerOptions(0), ServerOptions(2), ServerOptions(), ServerOptions(compensate=0.1, damped=True)], ids=str
)
@settings(max_examples=15, deadline=None)
@given(data=st.data())
def test_a_repeated_push_is_applied_once(kind: str, server: ServerOptions, data: st.DataObject) -> None:
    slots = Slots(kind)
    once, often = slots.store(server, (1, 2)), slots.store(server, (1, 2))
    seen: list[tuple[Push, Tensor | Rows]] = []
    for clock in range(1, 5):
        for uid in data.draw(st.permutations([1, 2])):
            push, update = slots.push(uid, clock, once.version), slots.update(uid, clock)
            assert once.push(push, update)
            assert often.push(push, update)
            seen.append((push, update))
            for again in data.draw(st.lists(st.sampled_from(seen), max_size=3)):
                assert not often.push(*again)
    assert torch.equal(bits(once), bits(often))


@pytest.mark.parametrize("kind", ["momentum", "adam", "nadam", "adagrad", "sparse_adam of a table"])
@pytest.mark.parametrize("server", [ServerOptions(0), ServerOptions(2), ServerOptions(compensate=0.1)], ids=str)
def test_a_copy_continues_exactly_also_in_the_middle_of_a_step(kind: str, server: ServerOptions) -> None:
    slots, members = Slots(kind), (4, 2, 3)
    store = slots.store(server, members)

    def tell(one: PartitionStore, moves: range) -> None:
        for number in moves:
            uid, clock = members[number % 3], 1 + number // 3
            one.push(slots.push(uid, clock, (clock - 1) * (1 if server.staleness == 0 else 3)), slots.update(number))
            if server.compensate:
                one.record_sent(uid, torch.arange(number % HEIGHT) if slots.sparse and number > 3 else None)

    tell(store, range(7))
    if server.staleness != 0:
        store.pause(3)
    copy = slots.store(server)
    memory = pack_new(store.state())
    copy.load(unpack(memory))
    assert torch.equal(bits(copy), memory)
    memory.zero_()
    for one in store, copy:
        tell(one, range(7, 15))
    assert store.version == (5 if server.staleness == 0 else 15)
    assert torch.equal(bits(store), bits(copy))


def test_a_copy_cannot_undo_the_last_step() -> None:
    slots = Slots("adam")
    store, other = slots.store(ServerOptions(0), (1,)), slots.store(ServerOptions(0), (1,))
    for one in store, other:
        one.push(slots.push(1, 1), drawn(1, ELEMENTS))
    store.load(other.state())
    with pytest.raises(ProtocolError, match="no earlier step is kept"):
        store.roll_back(0)


@pytest.mark.parametrize("server", [ServerOptions(0), ServerOptions(), ServerOptions(compensate=0.1)], ids=str)
def test_an_update_is_not_referenced_after_its_push(server: ServerOptions) -> None:
    slots = Slots("momentum")
    store = slots.store(server, (1, 2))
    for uid in (1, 2):
        store.record_sent(uid)
        update = drawn(uid, ELEMENTS)
        gone = weakref.ref(update)
        store.push(slots.push(uid, 1), update)
        del update
        assert gone() is None


def test_values_in_the_old_memory_do_not_change_after_a_move() -> None:
    slots = Slots("adam")
    store, other = slots.store(ServerOptions(), (1,)), slots.store(ServerOptions(), (1,))
    for clock in range(1, 6):
        sent, was = store.values, store.values.clone()
        store.move_values(torch.empty(ELEMENTS) if clock % 2 else None)
        for one in store, other:
            one.push(slots.push(1, clock, clock - 1), drawn(clock, ELEMENTS))
        assert torch.equal(sent, was)
        assert torch.equal(store.values, other.values)


# -- errors --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "update", "words"),
    [
        (
            "sgd",
            drawn(0, 59),
            "agent 1 pushed 59 elements to partition 0, which has 60; give all agents the same model",
        ),
        ("sgd", drawn(0, 60).double(), "agent 1 pushed torch.float64 to partition 0, which is torch.float32"),
        (
            "sgd",
            Rows(torch.tensor([0]), drawn(0, 1, 5)),
            "agent 1 pushed rows to partition 0, which is not of an embedding table",
        ),
        (
            "sgd of a table",
            drawn(0, 60),
            "agent 1 pushed a dense gradient to partition 0, which is of an embedding table",
        ),
        ("sgd of a table", Rows(torch.tensor([0]), drawn(0, 1, 4)), "whose rows have 5 elements"),
        ("sgd of a table", Rows(torch.tensor([0]), drawn(0, 2, 5)), "values [2, 5] of rows [1]"),
        ("sgd of a table", Rows(torch.tensor([3, 12]), drawn(0, 2, 5)), "ascending and unique from 0 to 11"),
        ("sgd of a table", Rows(torch.tensor([-1, 2]), drawn(0, 2, 5)), "ascending and unique from 0 to 11"),
        ("sgd of a table", Rows(torch.tensor([2, 2]), drawn(0, 2, 5)), "ascending and unique from 0 to 11"),
        ("sgd of a table", Rows(torch.tensor([3, 2]), drawn(0, 2, 5)), "ascending and unique from 0 to 11"),
    ],
)
@pytest.mark.parametrize("staleness", [0, None])
def test_an_update_that_does_not_fit_is_rejected_and_changes_nothing(
    kind: str, update: Any, words: str, staleness: int | None
) -> None:
    slots = Slots(kind)
    store = slots.store(ServerOptions(staleness), (1,))
    was = bits(store).clone()
    with pytest.raises(ProtocolError, match=re.escape(words)):
        store.push(slots.push(1, 1), update)
    assert torch.equal(bits(store), was)


@pytest.mark.parametrize(
    ("push", "words"),
    [
        ({"uid": 7}, "agent 7 pushed to partition 0, but only (1, 2) are members"),
        ({"version": 3}, "computed with version 3 of partition 0, which is only at version 0"),
        ({"clock": 2}, "agent 1 pushed clock 2 to partition 0, which expects clock 1"),
        ({"hyperparameters": (0.0, 0.0, 0.0)}, "agent 1 pushed 3 hyperparameters"),
    ],
)
def test_an_impossible_push_is_rejected(push: dict[str, Any], words: str) -> None:
    slots = Slots()
    store = slots.store(ServerOptions(0), (1, 2))
    told = {
        "uid": 1,
        "clock": 1,
        "version": 0,
        "weight": 1.0,
        "hyperparameters": slots.rule.read_hyperparameters(slots.optimizer),
    }
    with pytest.raises(ProtocolError, match=re.escape(words)):
        store.push(Push(**(told | push)), drawn(1, ELEMENTS))


def test_the_state_of_another_partition_is_rejected() -> None:
    slots = Slots()
    (other,) = plan_partitions([ServedBucket("float32", ((8, 0),))])
    small = PartitionStore(other, ServerOptions(), slots.rule, drawn(0, 8))
    with pytest.raises(ProtocolError, match="partition 0 has 8 elements, but the state to load has 60"):
        small.load(slots.store(ServerOptions(), (1,)).state())


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"staleness": -1}, "staleness is a number of steps"),
        ({"staleness": 1.5}, "staleness is a number of steps"),
        ({"compensate": -0.1}, "0.04 is usual"),
        ({"staleness": 0, "damped": True}, "leave damped out"),
        ({"staleness": 0, "compensate": 0.1}, "leave compensate out"),
        ({"replicas": -1}, "2 survives the loss of a process"),
        ({"slot": -1}, "slot is the size of a partition in bytes"),
    ],
)
def test_invalid_server_options_are_rejected_with_advice(values: dict[str, Any], words: str) -> None:
    with pytest.raises(UsageError, match=words):
        ServerOptions(**values)


@pytest.mark.parametrize(
    "server", [ServerOptions(), ServerOptions(0), ServerOptions(4, damped=True, pull=Int8(), replicas=3, slot=1 << 20)]
)
def test_server_options_can_be_parsed_from_their_text(server: ServerOptions) -> None:
    assert parse(str(server), "exchange") == server
