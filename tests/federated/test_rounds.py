"""The rounds of the server, with clients that come, go, are late, or send nonsense. Time is an argument."""

from __future__ import annotations

from dataclasses import replace
from math import inf

import pytest
import torch
from torch import Tensor

from stretto.core.registry import parse
from stretto.errors import Disagreement, UsageError
from stretto.federated import FedAvg, FedBuff, Scaffold
from stretto.federated.layout import Entry, Layout
from stretto.federated.rounds import Federation
from stretto.federated.serving import _report_contributors
from stretto.federated.updates import Task, Update

LAYOUT = Layout((Entry(("w",), "float32", (2,)),))


def federation(strategy: object = FedAvg(2), clients: int = 4, rounds: int = 9, **options: object) -> Federation:
    """A server to which clients a, b, c, ... have come."""
    found = Federation(strategy, rounds, min_available=clients, **options)  # type: ignore[arg-type]
    for name in "abcdefghij"[:clients]:
        found.add(name, LAYOUT, 0.0, torch.zeros(2))
    return found


def update(task: Task, value: float = 1.0, samples: float = 1.0) -> Update:
    return Update(round=task.round, change=torch.full((2,), value), samples=samples)


def test_a_round_ends_when_all_its_clients_have_answered_and_the_next_begins() -> None:
    server = federation()
    (first, task), (second, _) = server.take_tasks()
    assert server.receive(first, update(task, 1.0, samples=1), 1.0) == "" and not server.history
    assert server.receive(second, update(task, 5.0, samples=3), 2.0) == ""
    assert server.weights.tolist() == [4, 4] and server.history[0].samples == 4
    assert [task.round for _, task in server.take_tasks()] == [2, 2]


def test_only_the_last_round_says_how_long_it_takes() -> None:
    """Clients look for a lost server longer in the other ones."""
    server = federation(FedAvg(1), rounds=3, clients=1)
    for end, expected in ((2.0, inf), (4.0, 2.0)):
        assert server.seconds_left == inf
        ((name, task),) = server.take_tasks()
        server.receive(name, update(task), end)
        assert server.seconds_left == expected


def test_a_client_that_leaves_is_replaced() -> None:
    server = federation()
    (first, task), (second, _) = server.take_tasks()
    server.remove(first, 1.0)
    ((third, _),) = server.take_tasks()
    assert third not in (first, second)
    for name in (second, third):
        server.receive(name, update(task), 2.0)
    assert (server.history[0].clients, server.history[0].lost) == (2, 1)


def test_a_round_does_not_wait_for_a_slow_client() -> None:
    server = federation(clients=2)
    (first, task), (slow, _) = server.take_tasks()
    server.receive(first, update(task), 4.0)
    server.advance(11.0)
    assert not server.history
    server.advance(13.0)  # (three times as long as the first one took)
    assert (server.history[0].clients, server.history[0].lost) == (1, 1)
    assert "too late" in server.receive(slow, update(task, 100.0), 20.0)
    assert server.weights.tolist() == [1, 1]


def test_the_slow_client_takes_part_again_when_it_is_free() -> None:
    server = federation(clients=2)
    (first, task), (slow, _) = server.take_tasks()
    server.receive(first, update(task), 4.0)
    server.advance(13.0)
    assert not server.take_tasks()
    server.receive(slow, update(task), 20.0)
    assert {name for name, _ in server.take_tasks()} == {first, slow}


@pytest.mark.parametrize(
    ("bad", "reason"),
    [
        (Update(round=1, change=torch.tensor([0.0, float("nan")]), samples=1), "NaN or infinity"),
        (Update(round=1, change=torch.zeros(3), samples=1), "3 elements, and the model has 2"),
        (Update(round=1, change=torch.zeros(2), samples=0), "trained on 0 samples"),
        (Update(round=1, change=torch.zeros(2), samples=float("inf")), "trained on inf samples"),
    ],
)
def test_a_bad_update_is_refused_and_another_client_takes_over(bad: Update, reason: str) -> None:
    server = federation()
    (first, task), (second, _) = server.take_tasks()
    assert reason in server.receive(first, bad, 1.0)
    ((third, _),) = server.take_tasks()
    assert third not in (first, second)
    for name in (second, third):
        server.receive(name, update(task), 2.0)
    assert server.weights.tolist() == [1, 1] and server.history[0].refused == 1


def test_if_all_updates_are_refused_the_clients_are_asked_again_later() -> None:
    server = federation(clients=2)
    for name, task in server.take_tasks():
        server.receive(name, update(task, float("nan")), 1.0)
    assert not server.take_tasks()
    server.advance(40.0)
    assert len(server.take_tasks()) == 2


def test_a_round_begins_with_fewer_clients_if_no_more_come() -> None:
    server = federation(FedAvg(4), clients=2)
    assert not server.take_tasks() and server.waits_for() == "it has 2 free of 2, and wants 4"
    server.advance(11.0)
    for name, task in server.take_tasks():
        server.receive(name, update(task), 12.0)
    assert [task.round for _, task in server.take_tasks()] == [2, 2]  # (without waiting again)


def test_the_result_does_not_depend_on_who_answers_first() -> None:
    def train(order: int) -> Tensor:
        server = federation(FedAvg(4))
        tasks = server.take_tasks()[::order]
        for name, task in tasks:
            server.receive(name, update(task, 0.1 * ord(name)), 1.0)
        return server.weights

    assert torch.equal(train(1), train(-1))


def test_another_model_or_a_name_in_use_is_refused() -> None:
    server = federation(clients=2)
    with pytest.raises(Disagreement, match=r"differs from the others' in"):
        server.add("z", Layout((Entry(("w",), "float32", (3,)),)), 0.0)
    with pytest.raises(Disagreement, match="another client is here under the name 'a'"):
        server.add("a", LAYOUT, 0.0)


def test_with_fedbuff_some_updates_make_a_step_and_old_ones_count_less() -> None:
    server = federation(FedBuff(3, size=2), clients=3)
    (a, task), (b, _), (c, _) = server.take_tasks()
    server.receive(a, update(task, 1.0), 1.0)
    server.receive(b, update(task, 1.0), 1.0)
    assert server.weights.tolist() == [1, 1]
    ((again, newer), *_) = server.take_tasks()
    assert newer.round == 2
    server.receive(c, update(task, 2**0.5), 1.0)
    server.receive(again, update(newer, 1.0), 1.0)
    assert server.weights.tolist() == pytest.approx([2, 2])


def test_a_new_server_continues_with_the_next_round() -> None:
    server = federation()
    for name, task in server.take_tasks():
        server.receive(name, update(task), 1.0)
    other = Federation(FedAvg(2), 9)
    other.load(server.state(), LAYOUT, server.history, 100.0)
    for name in "abcd":
        other.add(name, LAYOUT, 100.0)
    assert other.weights.tolist() == [1, 1]
    assert {task.round for _, task in other.take_tasks()} == {2}


def test_late_updates_count_if_a_round_needs_them() -> None:
    """Three of four clients have ten times as much data as the first."""
    server = federation(FedAvg(4))
    (first, task), *others = server.take_tasks()
    server.receive(first, update(task), 10.0)
    for now in range(11, 100):
        server.advance(now)
    assert not server.history
    assert server.receive(others[0][0], update(task, 3.0), 100.0) == ""
    assert server.weights.tolist() == [2, 2]


def test_a_long_test_on_the_server_does_not_make_clients_late() -> None:
    server = federation(clients=2)
    for _ in range(3):
        for name, task in server.take_tasks(now := 1000.0 * server.round):
            assert server.receive(name, update(task), now + 10) == ""
    server.take_tasks(5000.0)
    server.advance(5001.0)
    assert len(server.history) == 3 and not server.take_tasks() and not server.waits_for()


def test_old_updates_move_buffers_towards_those_of_their_client() -> None:
    layout = Layout((Entry(("w",), "float32", (1,)),), (Entry(("mean",), "float32", (1,)),))
    server = Federation(FedBuff(3, size=1), 9)
    for name in "abc":
        server.add(name, layout, 0.0, torch.zeros(2))
    for name, task in server.take_tasks():
        server.receive(name, update(task, 5.0), 1.0)
    assert server.weights[1] == 5 and server.weights[0] > 10


def test_a_rule_gets_as_many_updates_as_it_needs() -> None:
    assert Federation(parse("fedavg(10, aggregation=krum(2))", "federated"), 1).min_clients == 7
    with pytest.raises(UsageError, match="min_clients from 7"):
        Federation(parse("fedavg(10, aggregation=krum(2))", "federated"), 1, min_clients=2)


def test_with_scaffold_a_new_server_and_its_clients_begin_without_controls() -> None:
    """The old server may have died after a client had changed its control for an update that was not saved."""
    server = federation(Scaffold(2), clients=2)
    for name, task in server.take_tasks():
        server.receive(name, replace(update(task), correction=torch.ones(2)), 1.0)
    (_, before), _ = server.take_tasks()
    other = Federation(Scaffold(2), 9)
    other.load(server.state(), LAYOUT, server.history, 100.0)
    for name in "ab":
        other.add(name, LAYOUT, 100.0)
    (_, after), _ = other.take_tasks()
    assert before.correction is not None and before.correction.tolist() == [1, 1]
    assert after.correction is not None and after.correction.tolist() == [0, 0]
    assert after.round == 2 and after.training != before.training  # (so clients forget theirs)


def test_clients_that_were_quick_are_chosen_more_often_with_prefer_fast() -> None:
    """Clients a to i take a second, and j takes twenty. Uniformly, j would train in 20 of 100 rounds."""
    strategy = parse("fedavg(2, prefer_fast=true)", "federated")
    server, turns, now = federation(strategy, clients=10, rounds=100), 0, 0.0
    while not server.is_over:
        tasks = server.take_tasks(now)
        turns += any(name == "j" for name, _ in tasks)
        for name, task in sorted(tasks, key=lambda item: item[0] == "j"):
            server.receive(name, update(task), now + (20.0 if name == "j" else 1.0))
        now += 20.0
    assert 0 < turns < 8


def test_prefer_fast_is_refused_with_private_mean() -> None:
    with pytest.raises(UsageError, match="leave prefer_fast out"):
        parse("fedavg(aggregation=private_mean, prefer_fast=true)", "federated")


def test_a_model_that_has_seen_too_few_clients_names_the_option_to_wait(capsys: pytest.CaptureFixture[str]) -> None:
    server = federation(clients=1, rounds=1)
    server.advance(11.0)
    ((name, task),) = server.take_tasks()
    server.receive(name, update(task), 12.0)
    server.add("late", LAYOUT, 13.0)
    resumed = Federation(FedAvg(2), 1)
    resumed.load(server.state(), LAYOUT, server.history, 0.0)
    _report_contributors(resumed)
    said = capsys.readouterr().err
    assert "has seen only 1 of the 2 clients" in said and "--min-available 2" in said
