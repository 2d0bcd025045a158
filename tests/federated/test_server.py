"""The server and its clients over real connections, in threads of one process."""

from __future__ import annotations

import errno
import socket
import struct
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from support.ports import free_port
from torch import Tensor, nn

from stretto.errors import Disagreement, PeerLost, Refused, UsageError
from stretto.federated import Client, Round, join, joining, serve, wire
from stretto.federated.rounds import Federation

SECRET = "a secret of a test"
pytestmark = pytest.mark.network


@contextmanager
def server(**options: Any) -> Iterator[tuple[str, Future[Any]]]:
    """Run a server in a thread; yield its address and its result."""
    address: Future[str] = Future()
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(serve, secret=SECRET, host="127.0.0.1", on_start=address.set_result, **options)
        yield address.result(10), result


def connect(address: str, **options: Any) -> Client:
    return join(address, environ={"STRETTO_SECRET": SECRET}, **{"patience": 20} | options)


def train(client: Client, width: int = 2, stop: Callable[[Client], bool] = lambda client: False) -> nn.Module:
    """Move the weights towards 1 until the training is over."""
    model = nn.Linear(width, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    client.prepare(model, optimizer)
    for _ in client.local(torch.zeros(4, 1), 2, evaluate=lambda: {"distance": (model.weight - 1).norm().item()}):
        optimizer.zero_grad()
        (model.weight - 1).square().sum().div(2).backward()
        optimizer.step()
        if stop(client):
            break
    return model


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
    pytest.importorskip("Crypto", reason="pip install 'stretto[privacy]'")
    options = {"strategy": "fedavg(4, secure=true)", "rounds": 3, "min_available": 4, "gather_seconds": 0.1}
    with server(**options) as (address, result):

        def leave(client: Client) -> nn.Module:
            channel = client._channel  # type: ignore[attr-defined]
            channel._answer = lambda *_: channel._connection.close()  # type: ignore[attr-defined]
            with suppress(ValueError, OSError):
                train(client)
            return nn.Linear(2, 1)

        with ThreadPoolExecutor(4) as pool:
            gone = pool.submit(leave, connect(address, patience=0))
            models = [pool.submit(train, connect(address)) for _ in range(3)]
            weights, history = result.result(40)
            assert all(torch.allclose(m.result(20).weight, weights["weight"]) for m in models) and gone
    assert [r.clients for r in history] == [3, 3, 3]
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
