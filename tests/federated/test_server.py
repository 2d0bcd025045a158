"""The server and its clients over real connections, in threads of one process."""

from __future__ import annotations

import errno
import math
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from support.federations import connect, read_audit, server, train
from support.ports import free_port
from torch import Tensor, nn

from stretto.checkpoint.tensor_file import write_tensors
from stretto.errors import DataError, Disagreement, PeerLost, Refused, UsageError
from stretto.federated import Client, Round, Stop, join, joining, serve, wire
from stretto.federated.rounds import Federation

pytestmark = pytest.mark.network


def test_clients_train_together_and_end_with_the_common_weights() -> None:
    with server(strategy="fedavg(3, codec=int8)", rounds=8, min_available=3) as (address, result):
        idle, model = connect(address), nn.Linear(2, 1, bias=False)
        idle.prepare(model, torch.optim.SGD(model.parameters()))  # (gets no tasks before it is in its loop)
        with ThreadPoolExecutor(3) as pool:
            models = list(pool.map(lambda _: train(connect(address)), range(3)))
        weights, history = result.result(20)
        assert not list(idle.local(torch.zeros(1)))
    assert all(torch.equal(model.weight, weights["weight"]) for model in models)
    assert weights["weight"].tolist()[0] == pytest.approx([1, 1], abs=0.01)
    assert [r.clients for r in history] == [3] * 8 and history[-1].bytes_up > 0
    assert history[0].metrics["distance"].mean > history[-1].metrics["distance"].mean


def test_a_client_that_dies_does_not_hold_up_the_others() -> None:
    with server(strategy="fedavg(3)", rounds=5, min_available=2, gather_seconds=0.1) as (address, result):

        def die(client: Client) -> bool:
            client._channel._connection.close()  # type: ignore[attr-defined]
            return True

        with ThreadPoolExecutor(3) as pool:
            pool.submit(train, connect(address), stop=die)
            others = [pool.submit(train, connect(address)) for _ in range(2)]
            assert all(other.result(30) for other in others)
        history: list[Round] = result.result(20)[1]
    assert len(history) == 5 and history[0].lost == 1


def test_an_update_of_absurd_size_is_refused_and_the_round_goes_on(capsys: pytest.CaptureFixture[str]) -> None:
    with server(strategy="fedavg(3)", rounds=1, min_available=3, min_clients=2) as (address, result):

        def announce(client: Client) -> bool:
            client._channel._connection._sock.sendall(b"\1" * 8)  # type: ignore[attr-defined]
            return True

        with ThreadPoolExecutor(3) as pool:
            pool.submit(train, connect(address), stop=announce)
            others = [pool.submit(train, connect(address)) for _ in range(2)]
            assert all(other.result(30) for other in others)
        history: list[Round] = result.result(20)[1]
    assert (history[0].clients, history[0].lost) == (2, 1)
    assert "sends 72,340,172,838,076,673 bytes, and at most" in capsys.readouterr().err


def test_a_client_that_breaks_out_of_its_loop_is_not_waited_for_and_can_return() -> None:
    with server(strategy="fedavg(2)", rounds=3, min_available=2, gather_seconds=0.1, min_clients=2) as (
        address,
        result,
    ):

        def leave_and_return(client: Client) -> nn.Module:
            train(client, stop=lambda _: True)
            return train(client)

        with ThreadPoolExecutor(2) as pool:
            models = list(pool.map(lambda f: f(connect(address)), (train, leave_and_return)))
        weights, history = result.result(20)
    assert all(torch.equal(model.weight, weights["weight"]) for model in models)
    assert [r.clients for r in history] == [2, 2, 2] and history[0].lost == 1


def test_client_and_server_agree_on_an_update_whose_receipt_was_lost() -> None:
    """A single client of scaffold adds 0 to its gradients, if it remembers what the server has counted.

    The second time the training ends meanwhile, and the client still gets the final weights.
    """
    with server(strategy="scaffold(1)", rounds=2) as (address, result):
        client = connect(address)
        channel = client._channel
        receive = channel._receive  # type: ignore[attr-defined]

        def lose_receipts() -> Any:
            if (message := receive())["kind"] == "receipt":
                sock = channel._connection._sock  # type: ignore[attr-defined]
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # (close() is a reset)
                sock.close()
                raise PeerLost("the connection broke")
            return message

        channel._receive = lose_receipts  # type: ignore[attr-defined]
        model = train(client)
        weights, history = result.result(20)
    distance = history[0].metrics["distance"].mean
    assert history[1].metrics["distance"].mean == pytest.approx(distance / 4)
    assert (model.weight - 1).norm().item() == pytest.approx(distance / 16)
    assert torch.equal(model.weight, weights["weight"])


def test_a_client_that_is_killed_before_it_gets_the_receipt_agrees_with_the_server(tmp_path: Path) -> None:
    """As above, but the client is started again."""
    with server(strategy="scaffold(1)", rounds=2) as (address, result):
        killed = connect(address, state=tmp_path)
        killed._channel.keep = None  # type: ignore[assignment]
        with pytest.raises(TypeError):
            train(killed)
        train(connect(address, state=tmp_path))
        weights, history = result.result(20)
    distance = history[0].metrics["distance"].mean
    assert (weights["weight"] - 1).norm().item() == pytest.approx(distance / 16)


def test_a_client_gives_up_soon_when_the_last_round_should_be_over(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(joining, "_LAST_PATIENCE", 0.0)
    results = [dict[str, float]()]
    with server(strategy="fedavg(1)", rounds=2, test=lambda _: results.pop()) as (address, result):
        with pytest.raises(PeerLost, match="its last round should be over"):
            train(connect(address, patience=3600))
        assert isinstance(result.exception(20), IndexError)  # (the server failed in the second round)


def test_a_client_that_registers_while_the_server_fails_is_not_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """It waits for the next server, as far as its patience goes."""
    monkeypatch.setattr(Federation, "add", Mock(side_effect=IndexError))
    with server(strategy="fedavg(1)", rounds=1) as (address, result):
        with pytest.raises(PeerLost):
            train(connect(address, patience=0))
        assert isinstance(result.exception(20), IndexError)


def test_a_secure_sum_gives_the_same_weights_and_survives_a_client_that_leaves() -> None:
    pytest.importorskip("Crypto", reason="pip install pycryptodome")
    options = {"strategy": "fedavg(4, secure=true)", "rounds": 3, "min_available": 4, "gather_seconds": 0.1}
    with server(**options) as (address, result):

        def leave(client: Client) -> nn.Module:
            channel = client._channel  # type: ignore[attr-defined]
            send = channel._send
            channel._send = lambda message: channel._connection.close() if message["kind"] == "sum" else send(message)
            with suppress(ValueError, OSError):
                train(client)
            return nn.Linear(2, 1)

        with ThreadPoolExecutor(4) as pool:
            gone = pool.submit(leave, connect(address, patience=0))
            models = [pool.submit(train, connect(address)) for _ in range(3)]
            weights, history = result.result(40)
            assert all(torch.allclose(m.result(20).weight, weights["weight"]) for m in models) and gone
    assert [(r.clients, r.samples) for r in history] == [(3, 12)] * 3
    distance = [r.metrics["distance"].mean for r in history]
    assert distance[1] < distance[0] * 0.6


def test_a_new_server_continues_and_clients_find_it(tmp_path: Path) -> None:
    port, rounds = free_port(), list[int]()

    def fail_once(weights: dict[str, Tensor]) -> dict[str, float]:
        rounds.append(len(rounds) + 1)
        if len(rounds) == 3:
            raise RuntimeError("the server is killed")
        return {}

    options = {"strategy": "fedavgm(2)", "rounds": 5, "port": port, "min_available": 2, "checkpoint": str(tmp_path)}
    with ThreadPoolExecutor(2) as pool:
        with server(test=fail_once, **options) as (address, result):
            models = [pool.submit(train, connect(address)) for _ in range(2)]
            with pytest.raises(RuntimeError, match="is killed"):
                result.result(30)
        with server(test=fail_once, **options) as (_, result):
            weights, history = result.result(30)
        assert [r.number for r in history] == [1, 2, 3, 4, 5] and len(rounds) == 6
        assert all(torch.equal(model.result(20).weight, weights["weight"]) for model in models)


def test_a_server_accepts_clients_again_after_too_many_files_were_open(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wire, "_PAUSE", 0.0)
    too_many, closed = OSError(errno.EMFILE, "Too many open files"), OSError(errno.EBADF, "it was closed")
    listener, sock = Mock(), Mock()
    listener.accept.side_effect = [too_many, (sock, ("10.0.0.1", 4000)), closed]
    assert list(wire.accept_connections(listener)) == [(sock, "10.0.0.1")]


def test_what_does_not_fit_is_refused_in_words(tmp_path: Path) -> None:
    with server(strategy="fedavg(2)", rounds=2, min_available=2) as (address, _result):
        with pytest.raises(Refused, match="has another secret"):
            join(address, environ={"STRETTO_SECRET": "wrong"}, patience=0)
        with pytest.raises(UsageError, match="STRETTO_SECRET"):
            join(address, environ={})
        first = connect(address, name="first", state=tmp_path)
        with ThreadPoolExecutor(2) as pool:
            running = pool.submit(train, first)
            while first._training is None and not running.done():  # (the others are compared with its model)
                time.sleep(0.01)
            second = connect(address)
            model = nn.Linear(2, 1, bias=False)
            with pytest.raises(Disagreement, match="and the server has fedavg"):
                second.prepare(model, torch.optim.SGD(model.parameters(), 1), strategy="fedprox")
            with pytest.raises(Disagreement, match=r"refuses this client: this client's model differs"):
                train(connect(address), width=3)
            with pytest.raises(Disagreement, match="under the name 'first'"):
                train(connect(address, name="first"))
            train(second)
            running.result(20)
    assert (tmp_path / "client.state").exists()


def test_no_round_is_made_of_a_secure_sum_of_fewer_than_min_clients(tmp_path: Path) -> None:
    pytest.importorskip("Crypto", reason="pip install pycryptodome")
    options = {"strategy": "fedavg(4, secure=true)", "rounds": 1, "min_clients": 4, "audit": tmp_path / "audit"}
    with server(**options) as (address, result), ThreadPoolExecutor(4) as pool:
        clients = [connect(address) for _ in range(4)]
        channel, send, failures = clients[0]._channel, clients[0]._channel._send, [PeerLost("the connection broke")]

        def break_once(message: dict[str, Any]) -> None:
            if "masked" in message and failures:
                raise failures.pop()
            send(message)

        channel._send = break_once
        list(pool.map(train, clients))
        assert [r.clients for r in result.result(20)[1]] == [4]
    assert [event["round"] for event in read_audit(tmp_path / "audit", "sum failed")] == [1]


def test_a_wrong_model_counts_only_while_its_client_is_there() -> None:
    with server(strategy="fedavg(1)", rounds=1) as (address, result):
        wrong, model = connect(address), nn.Linear(3, 1, bias=False)
        wrong.prepare(model, torch.optim.SGD(model.parameters()))
        with pytest.raises(Disagreement, match="If the others' model is the wrong one, end them"):
            train(connect(address))
        wrong._channel._connection.finish()
        with pytest.raises(PeerLost):  # (the server has noticed)
            wrong._channel._connection.receive()
        train(connect(address))
        assert result.result(20)[0]["weight"].shape == (1, 2)


@pytest.mark.parametrize("name", ["model.pt", "model.safetensors"])
def test_initial_weights_come_from_the_server_and_decide_which_model_is_right(tmp_path: Path, name: str) -> None:
    weights, path = {"weight": torch.tensor([[5.0, -3.0]])}, tmp_path / name
    torch.save(weights, path) if path.suffix == ".pt" else write_tensors(path, weights, {})
    with server(strategy="fedavg(1)", rounds=1, init=path) as (address, result):
        with pytest.raises(Disagreement, match=r"initial weights have the shape \[1, 2\]"):
            train(connect(address), width=3)
        train(connect(address))
        assert result.result(20)[0]["weight"].tolist() == [[2, 0]]  # (two steps, each half of the way to 1)


def test_a_file_without_weights_is_refused_before_clients_come(tmp_path: Path) -> None:
    (tmp_path / "text").write_text("no weights")
    torch.save({"epoch": 3}, tmp_path / "other")
    torch.save({"w": torch.tensor(math.nan)}, tmp_path / "nan")
    reasons = {"text": "cannot read", "other": "holds no tensors", "missing": "are missing", "nan": "has NaN in w"}
    for name, reason in reasons.items():
        with pytest.raises(DataError, match=reason):
            serve(secret="unused", host="127.0.0.1", init=tmp_path / name)


def test_the_test_function_stops_the_training_and_clients_evaluate_the_final_weights(tmp_path: Path) -> None:
    def stop_when_near(weights: dict[str, Tensor]) -> dict[str, float]:
        distance = (weights["weight"] - 1).norm()
        return Stop(distance=distance) if distance < 0.1 else {"distance": distance, "other": math.nan}

    init = {"weight": torch.tensor([[1.0, 0.0]])}
    options = {"strategy": "fedavg(2)", "rounds": 50, "test": stop_when_near, "checkpoint": str(tmp_path)}
    early = list[dict[str, Tensor]]()
    options["on_weights"] = early.append
    with server(init=init, final_evaluation=True, **options) as (address, result), ThreadPoolExecutor(2) as pool:
        models = list(pool.map(lambda _: train(connect(address)), range(2)))
        weights, history = result.result(20)
    assert torch.equal(early[0]["weight"], weights["weight"])
    assert [r.test["distance"] for r in history] == [1 / 4, 1 / 16]
    assert (history[-1].final["distance"].mean, history[-1].final_clients) == (1 / 16, 2)
    assert all(torch.equal(model.weight, weights["weight"]) for model in models)
    with server(init=init, **options) as (_, result):  # (a server that is started again has nothing left to do)
        assert torch.equal(result.result(20)[0]["weight"], weights["weight"])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", ["a", None])
def test_scaffold_finds_the_optimum_although_a_client_has_lost_its_memory(name: str | None) -> None:
    def run(name: str | None, target: float, leaves_in: int = 0) -> None:
        client, model = connect(address, name=name), nn.Linear(1, 1, bias=False)
        _, optimizer = client.prepare(model, torch.optim.SGD(model.parameters(), 0.2))
        for x in client.local(torch.full((2, 1), target), 1):
            if client.round == leaves_in:
                client._channel._connection.finish()
                with pytest.raises(PeerLost):  # (the server has noticed)
                    client._channel._connection.receive()
                return run(name, target)
            optimizer.zero_grad()
            (model.weight - x).square().sum().div(2).backward()
            optimizer.step()

    with server(strategy="scaffold(2)", rounds=40, min_clients=2) as (address, result), ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda arguments: run(*arguments), [(name, 10.0, 5), ("b", -10.0)]))
        assert result.result(20)[0]["weight"].item() == pytest.approx(0, abs=1e-3)
