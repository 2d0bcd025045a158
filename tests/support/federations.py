"""A federated server and its clients over real connections, in threads of one process."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import nn

from stretto.federated import Client, join, serve

SECRET = "a secret of a test"


@contextmanager
def server(**options: Any) -> Iterator[tuple[str, Future[Any]]]:
    """Run a server in a thread; yield its address and its result. A test that fails does not wait for the server."""
    address, result = Future[str](), Future[Any]()

    def run() -> None:
        try:
            result.set_result(serve(**{"secret": SECRET} | options, host="127.0.0.1", on_start=address.set_result))
        except Exception as e:
            (result if address.done() else address).set_exception(e)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    yield address.result(120), result
    thread.join()


def connect(address: str, **options: Any) -> Client:
    return join(address, environ={"STRETTO_SECRET": SECRET}, **{"patience": 20} | options)


def train(
    client: Client, width: int = 2, stop: Callable[[Client], bool] = lambda client: False, **options: Any
) -> nn.Module:
    """Move the weights towards 1 until the training is over. ``options`` are those of ``prepare()``."""
    model = nn.Linear(width, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    client.prepare(model, optimizer, **options)
    for _ in client.local(torch.zeros(4, 1), 2, evaluate=lambda: {"distance": (model.weight - 1).norm().item()}):
        optimizer.zero_grad()
        (model.weight - 1).square().sum().div(2).backward()
        optimizer.step()
        if stop(client):
            break
    return model


def read_audit(path: Path, kind: str) -> list[dict[str, Any]]:
    """Return the events of one kind in an audit log."""
    return [event for event in map(json.loads, path.read_text().splitlines()) if event["event"] == kind]
