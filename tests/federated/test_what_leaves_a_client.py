"""What a server gets from a client, seen on the connection."""

from __future__ import annotations

import math
import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from support.federations import connect, read_audit, server, train
from support.ports import free_port
from torch import Tensor, nn
from torch.utils.data import DataLoader

from stretto.checkpoint import packing
from stretto.errors import Disagreement, UsageError
from stretto.federated import Client, FedAvg, serve
from stretto.federated.randomness import SECURE
from stretto.federated.wire import MessageSocket

pytestmark = [pytest.mark.network, pytest.mark.xdist_group("privacy"), pytest.mark.usefixtures("opacus")]
NOISY = "fedavg(1, noise=gaussian(1.0, 0.001))"


@pytest.fixture
def received(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """Every message that a server receives."""
    messages, receive = [], MessageSocket.receive

    def record(self: MessageSocket) -> dict[str, Any]:
        message = receive(self)
        if self.peer.startswith("the client"):
            messages.append(dict(message))
        return message

    monkeypatch.setattr(MessageSocket, "receive", record)
    return messages


def memorize(client: Client, records: Tensor, **options: Any) -> nn.Module:
    """Each step puts a record into the weights. A buffer, the metrics and the number of steps show the data, too."""
    model = nn.Linear(3, 1, bias=False)
    nn.init.zeros_(model.weight)
    model.register_buffer("largest", records.nan_to_num().max(0).values, persistent=False)
    _, optimizer = client.prepare(model, torch.optim.SGD(model.parameters(), 1.0))
    for x in client.local(records, 1, **{"evaluate": lambda: {"sum": records.sum()}} | options):
        optimizer.zero_grad()
        (model.weight - x).square().sum().div(2).backward()
        optimizer.step()
    return model


def as_bytes(message: dict[str, Any], *without: str) -> bytes:
    return packing.pack_new({key: x for key, x in message.items() if key not in without}).numpy().tobytes()


def test_with_noise_the_data_show_in_nothing_but_the_noisy_change(received: list[dict[str, Any]]) -> None:
    seen = set()
    for records in (torch.zeros(1, 3), torch.full((5, 3), 1e6), torch.full((2, 3), math.nan)):
        received.clear()
        with server(strategy=NOISY, rounds=2) as (address, _):
            memorize(connect(address, name="a"), records)
        seen.add(tuple(as_bytes(message, "change", "id") for message in received))
        changes = [torch.cat(message["change"]) for message in received if "change" in message]
        assert len(changes) == 2 and all(len(x) == 3 and 0 < x.abs().max() < 0.01 for x in changes)
    assert len(seen) == 1


def test_with_a_secure_sum_neither_a_change_nor_a_number_of_samples_shows(received: list[dict[str, Any]]) -> None:
    pytest.importorskip("Crypto", reason="pip install pycryptodome")
    with server(strategy="fedavg(3, secure=true)", rounds=1) as (address, result), ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda n: memorize(connect(address), torch.full((n, 3), 1.0 * n), evaluate=None), (1, 2, 5)))
        weights, history = result.result(20)
    assert weights["weight"].tolist() == [[30 / 8] * 3] and history[0].samples == 8
    described = [message for message in received if message["kind"] in ("model", "update")]
    assert len(described) == 6 and len({as_bytes(message, "id", "seed") for message in described}) == 2


def test_a_new_server_without_weights_gets_those_from_before_the_training(received: list[dict[str, Any]]) -> None:
    options = {"strategy": NOISY, "rounds": 1, "port": free_port()}
    with ThreadPoolExecutor(1) as pool:
        with server(test=lambda _: 1 / 0, **options) as (address, _):
            trained = pool.submit(memorize, connect(address), torch.tensor([[11.0, 22.0, 33.0]]))
        with server(**options) as (_, result):
            assert result.result(30)[0]["weight"].abs().max() < 0.01 and trained.result(20)
    assert [message["weights"].tolist() for message in received if message["kind"] == "weights"] == [[0, 0, 0]] * 2


def test_a_model_that_was_trained_is_not_offered_by_a_new_client_either() -> None:
    with server(strategy="fedavg(1)", rounds=1) as (address, _):
        model = train(connect(address), stop=lambda _: True)
        train(connect(address))
    with server(strategy=NOISY, rounds=1) as (address, _):
        with pytest.raises(Disagreement, match="start the server with --init"):
            connect(address).prepare(model, torch.optim.SGD(model.parameters()))
        train(connect(address))


def test_the_server_seeds_neither_pytorch_nor_the_scripts_loader() -> None:
    generator = torch.Generator().manual_seed(5)
    with server(strategy="fedavg(1)", rounds=2) as (address, _), torch.random.fork_rng(devices=[]):
        torch.manual_seed(6)
        client, model = connect(address), nn.Linear(1, 1)
        client.prepare(model, torch.optim.SGD(model.parameters()))
        loader = DataLoader(torch.zeros(1), shuffle=True, generator=generator)
        assert [(generator.initial_seed(), torch.initial_seed()) for _ in client.local(loader)] == [(5, 6)] * 2


def test_every_number_of_the_noise_comes_from_the_system_and_is_gaussian() -> None:
    stats = pytest.importorskip("scipy.stats")
    assert SECURE.read_bytes is os.urandom
    noise, draws = FedAvg(noise="gaussian(4, clip=0.5)").noise, []
    with torch.random.fork_rng(devices=[]):
        for _ in range(2):
            torch.manual_seed(0)
            draws.append(noise.apply(torch.zeros(50_000, dtype=torch.float64)))
    assert torch.cat(draws).unique().numel() > 99_990
    assert stats.kstest(draws[0], stats.norm(0, 2).cdf).pvalue > 1e-9


def test_with_noise_there_is_no_final_evaluation() -> None:
    with pytest.raises(UsageError, match="stay on the clients"):
        serve(NOISY, secret="unused", host="127.0.0.1", final_evaluation=True)


def test_a_client_stops_when_its_budget_is_spent_also_across_restarts(
    tmp_path: Path, received: list[dict[str, Any]]
) -> None:
    """Two updates cost epsilon 1.5, and three cost 1.8."""
    options = {"strategy": "fedavg(1, noise=gaussian(9, delta=0.1))", "init": {"weight": torch.zeros(1, 2)}}
    with server(rounds=9, audit=tmp_path / "audit", **options) as (address, result):
        train(connect(address, state=tmp_path, name="a", budget=1.6), stop=lambda client: client.round == 2)
        client = connect(address, state=tmp_path, budget=1.6)
        model = train(client)
        weights, history = result.result(20)
    assert sum(message["kind"] == "update" for message in received) == len(history) == 2
    (start,) = read_audit(tmp_path / "audit", "start")
    assert start["privacy"] == {"gaussian": {"noise": 9, "clip": 1, "delta": 0.1}}
    assert client.is_spent and 1.3 < client.epsilon <= 1.6 and torch.equal(model.weight, weights["weight"])
    with server(rounds=1, **options) as (address, _):
        with pytest.raises(Disagreement, match=r"of its budget of 1\.6, and one more update"):
            train(connect(address, state=tmp_path, budget=1.6))
        train(connect(address))


def test_a_client_with_a_budget_takes_no_chances(tmp_path: Path) -> None:
    with server(strategy="fedavg(1)", rounds=1) as (address, _):
        with pytest.raises(UsageError, match="budget= needs state="):
            connect(address, budget=9)
        with pytest.raises(Disagreement, match="has no differential privacy"):
            train(connect(address, budget=9, state=tmp_path / "a"))
        train(unprotected := connect(address, state=tmp_path / "b"))
    assert unprotected.epsilon == math.inf
    with server(strategy=(central := "fedavg(1, aggregation=private_mean)"), rounds=1) as (address, _):
        with pytest.raises(Disagreement, match="if you trust the server, say so"):
            train(connect(address, budget=9, state=tmp_path / "a"))
        with pytest.raises(Disagreement, match="start the server with --init"):
            train(connect(address, budget=9, state=tmp_path / "a"), strategy=central)
        with pytest.raises(Disagreement, match="has spent epsilon inf"):
            train(connect(address, budget=9, state=tmp_path / "b"), strategy=central)
        train(connect(address, state=tmp_path / "a"))
    with server(strategy=NOISY, rounds=1) as (address, _):
        with pytest.raises(Disagreement, match="no budget holds against the server"):
            train(connect(address, budget=99, state=tmp_path / "a"))
        train(connect(address))


def test_clients_that_have_one_folder_at_the_same_time_have_one_budget(tmp_path: Path) -> None:
    """Two updates cost epsilon 1.5, and three cost 1.8."""
    options = {"strategy": "fedavg(1, noise=gaussian(9))", "init": {"weight": torch.zeros(1, 2)}}
    with server(rounds=1, **options) as (first, _), server(rounds=2, **options) as (second, result):
        clients = [connect(address, state=tmp_path, budget=1.6) for address in (first, second)]
        for client in clients:
            train(client)
        assert len(result.result(20)[1]) == 1
    assert clients[1].is_spent and clients[0].epsilon == clients[1].epsilon > 1.3


def test_the_noise_reaches_beyond_what_one_uniform_number_can_give() -> None:
    """Otherwise an update could end where its neighbor never does, more often than delta allows."""
    largest = replace(SECURE, read_bytes=lambda count: b"\xff" * count)
    assert largest.add_gaussian(torch.zeros(1), 1.0).item() > 16
