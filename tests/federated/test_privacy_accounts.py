"""The server's epsilon belongs to the sampling that is used, and never falls."""

from __future__ import annotations

import shutil
from collections import Counter
from pathlib import Path
from statistics import fmean, pvariance
from typing import Any

import pytest
import torch

from stretto.core.registry import parse
from stretto.errors import DataError, UsageError
from stretto.federated.layout import Entry, Layout
from stretto.federated.randomness import Randomness
from stretto.federated.rounds import Federation
from stretto.federated.storage import FederationStorage
from stretto.federated.updates import Update

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("privacy"), pytest.mark.usefixtures("opacus")]
LAYOUT = Layout((Entry(("w",), "float32", (1,)),))


def start(strategy: str, rounds: int, clients: int = 1, place: Path | None = None, **options: Any) -> Federation:
    """Return a server to which its clients have come. With a place, it continues from there, and saves there."""
    storage = FederationStorage(str(place)) if place else None
    if storage is not None:
        options |= {"ledger": storage.ledger, "on_round": lambda _: storage.save(server)}
    server = Federation(parse(strategy, "federated"), rounds, min_available=clients, **options)
    if storage is not None:
        storage.load(server, 0.0)
    for number in range(clients):
        server.add(str(number), LAYOUT, 0.0, torch.zeros(1))
    return server


def finish(server: Federation) -> list[tuple[int, str]]:
    """Let each client send 1. Return who was asked in which round."""
    asked = []
    while not server.is_over:
        for name, task in server.take_tasks():
            asked.append((task.round, name))
            server.receive(name, Update(round=task.round, change=torch.ones(1), samples=1), 0.0)
    return asked


def opacus_epsilon(*uses: tuple[float, float, int], delta: float = 1e-6) -> Any:
    accountant = pytest.importorskip("opacus.accountants").RDPAccountant()
    accountant.history = list(uses)
    return pytest.approx(accountant.get_epsilon(delta), rel=0.005)


def test_each_client_is_asked_by_its_own_coin_and_epsilon_is_that_of_this_rate() -> None:
    server = start("fedavg(2, aggregation=private_mean(2, delta=1e-5))", 600, 8, randomness=Randomness.seeded(0))
    turns, sizes = Counter(name for _, name in finish(server)), [result.clients for result in server.history]
    assert all(turns[str(number)] == pytest.approx(600 / 4, abs=35) for number in range(8))
    assert (fmean(sizes), pvariance(sizes), min(sizes)) == pytest.approx((2, 8 * 1 / 4 * 3 / 4, 0), abs=0.2)
    assert server.history[-1].epsilon == opacus_epsilon((2, 1 / 4, 600), delta=1e-5)


def test_the_noisy_sum_is_divided_by_the_expected_number_of_clients() -> None:
    server = start("fedavg(2, aggregation=private_mean(0.001))", 20, 8, randomness=Randomness.seeded(0))
    asked = finish(server)
    assert server.weights.item() == pytest.approx(len(asked) / 2, abs=0.02)


def test_no_clients_part_in_a_private_round_depends_on_another_client() -> None:
    """Nobody takes the place of a client that leaves, and a quick client does not make a slow one late."""
    server = start("fedavg(5, aggregation=private_mean(0.001))", 1, 50, randomness=Randomness.seeded(1))
    (gone, _), (slow, _), *quick = server.take_tasks()
    server.remove(gone, 0.0)
    for name, _ in quick:
        server.receive(name, Update(round=1, change=torch.zeros(1), samples=1), 1.0)
    server.advance(3000.0)
    assert quick and not server.take_tasks() and not server.history
    server.receive(slow, Update(round=1, change=torch.ones(1), samples=1), 3000.0)
    assert server.weights.item() == pytest.approx(1 / 5, abs=0.01)


def test_the_seed_does_not_tell_who_is_asked_in_a_private_round() -> None:
    first, second = (finish(start("fedavg(4, aggregation=private_mean)", 8, 8, seed=0)) for _ in range(2))
    assert first != second


@pytest.mark.parametrize(("option", "sensitivity"), [("aggregation=private_mean", 1), ("noise=gaussian", 2)])
def test_more_noise_later_does_not_lower_what_was_spent(tmp_path: Path, option: str, sensitivity: int) -> None:
    finish(start(f"fedavg(1, {option}(2))", 3, place=tmp_path))
    finish(server := start(f"fedavg(1, {option}(20))", 4, place=tmp_path))
    assert server.history[3].epsilon == opacus_epsilon((2 / sensitivity, 1, 3), (20 / sensitivity, 1, 1))
    assert server.history[3].epsilon > server.history[2].epsilon


@pytest.mark.parametrize(("option", "noise"), [("aggregation=private_mean(2)", 2), ("noise=gaussian(4)", 2)])
def test_rounds_that_no_checkpoint_has_count_too(tmp_path: Path, option: str, noise: float) -> None:
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):  # (the server ends when it has seen the weights)
            finish(start(f"fedavg(1, {option})", 1, place=tmp_path, test=lambda _: 1 / 0))
    finish(server := start(f"fedavg(1, {option})", 1, place=tmp_path))
    assert server.history[0].epsilon == opacus_epsilon((noise, 1, 3))


def test_a_checkpoint_has_a_copy_of_the_ledger_and_a_damaged_ledger_is_not_ignored(tmp_path: Path) -> None:
    finish(start("fedavg(1, noise=gaussian(4))", 2, place=tmp_path))
    (tmp_path / "privacy.json").write_text("{")
    with pytest.raises(DataError, match="nobody knows how much privacy was spent"):
        start("fedavg(1, noise=gaussian(4))", 3, place=tmp_path)
    (tmp_path / "privacy.json").unlink()
    finish(server := start("fedavg(1, noise=gaussian(4))", 3, place=tmp_path))
    assert server.history[-1].epsilon == opacus_epsilon((2, 1, 3))


def test_nothing_is_published_that_the_ledger_cannot_record(tmp_path: Path) -> None:
    server = start("fedavg(1, aggregation=private_mean)", 1, place=tmp_path / "run")
    shutil.rmtree(tmp_path / "run")
    (tmp_path / "run").touch()
    with pytest.raises(DataError, match="Not a directory"):
        finish(server)
    assert server.weights.item() == 0


@pytest.mark.parametrize(
    ("before", "reason"),
    [
        ("fedavg(1)", "without differential privacy"),
        ("fedavg(1, aggregation=private_mean)", "with private_mean"),
        ("fedavg(1, noise=gaussian(delta=1e-9))", "give delta=1e-09 or less"),
    ],
)
def test_a_strategy_whose_epsilon_would_be_too_small_cannot_continue(tmp_path: Path, before: str, reason: str) -> None:
    finish(start(before, 1, place=tmp_path))
    with pytest.raises(UsageError, match=reason):
        start("fedavg(1, noise=gaussian)", 9, place=tmp_path)


def test_a_private_training_cannot_continue_without_noise(tmp_path: Path) -> None:
    finish(start("fedavg(1, noise=gaussian)", 1, place=tmp_path))
    with pytest.raises(UsageError, match="would void their epsilon"):
        start("fedavg(1)", 9, place=tmp_path)


def test_rounds_of_a_version_without_a_ledger_get_no_credit_for_their_choice_of_clients() -> None:
    strategy = "fedavg(1, aggregation=private_mean(4))"
    finish(old := start(strategy, 3))
    server = Federation(parse(strategy, "federated"), 4)
    server.load({key: x for key, x in old.state().items() if key != "privacy"}, LAYOUT, old.history, 0.0)
    server.add("0", LAYOUT, 0.0)
    finish(server)
    assert server.history[-1].epsilon == opacus_epsilon((2, 1, 3), (4, 1, 1))


def test_a_client_that_returns_under_another_name_is_not_counted_anew() -> None:
    server = start("fedavg(1, noise=gaussian(4))", 4, min_clients=1)
    for number in range(4):
        ((name, task),) = server.take_tasks()
        server.min_available = 2  # (the next round waits for the client's return)
        server.receive(name, Update(round=task.round, change=torch.ones(1), samples=1), 0.0)
        server.remove(name, 0.0)
        server.min_available = 1
        server.add(f"new {number}", LAYOUT, 0.0)
    assert server.history[-1].epsilon == opacus_epsilon((2, 1, 4))


def test_with_noise_on_the_clients_the_one_that_was_asked_most_often_counts() -> None:
    server = start("fedavg(2, noise=gaussian(4))", 12, 8)
    most = max(Counter(name for _, name in finish(server)).values())
    assert most < 12 and server.history[-1].epsilon == opacus_epsilon((2, 1, most))


def test_a_server_does_not_overwrite_what_its_predecessor_has_spent_meanwhile(tmp_path: Path) -> None:
    former, new = (start("fedavg(1, aggregation=private_mean(2))", rounds, place=tmp_path) for rounds in (3, 1))
    finish(former)
    finish(new)
    assert new.history[-1].epsilon == opacus_epsilon((2, 1, 4))


@pytest.mark.parametrize(("rounds", "ends"), [(9, True), (10, False)])
def test_a_new_server_of_the_same_training_does_not_wait_for_spent_clients(
    tmp_path: Path, rounds: int, ends: bool
) -> None:
    strategy = "fedavg(2, noise=gaussian(4))"
    former = start(strategy, 9, 2, tmp_path, min_clients=1)
    former.min_available = 1
    former.remove("1", 0.0, is_spent=True)
    former.receive("0", Update(round=1, change=torch.ones(1), samples=1), 0.0)
    new = start(strategy, rounds, 1, tmp_path, min_clients=1)
    new.remove("0", 0.0, is_spent=True)
    assert (len(new.history), new.is_over) == (1, ends)
