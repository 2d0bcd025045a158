"""A federated training that an earlier version has saved continues with the same result."""

from __future__ import annotations

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from support.federations import connect, server
from torch import nn
from torch.nn import functional as F

SAVED = Path(__file__).with_name("saved_run")
"""A server and two clients after four rounds, as commit 3efc9f3 has saved them."""


@pytest.mark.network
def test_a_saved_server_and_its_clients_continue_as_the_version_that_saved_them(tmp_path: Path) -> None:
    shutil.copytree(SAVED, tmp_path / "federated")

    def train(number: int) -> float:
        model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
        x = torch.randn(64, 4, generator=torch.Generator().manual_seed(number)) + number
        client = connect(address, state=tmp_path / "federated" / f"client-{number}")
        _, optimizer = client.prepare(model, torch.optim.SGD(model.parameters(), 0.02))
        for inputs, targets in client.local((x, x.sum(1, keepdim=True)), 16):
            F.mse_loss(model(inputs), targets).backward()
            optimizer.step()
            optimizer.zero_grad()
        return round(F.mse_loss(model(x), x.sum(1, keepdim=True)).item(), 4)

    options = {"rounds": 7, "min_available": 2, "checkpoint": str(tmp_path / "federated" / "server")}
    with server(strategy="scaffold(clients=2)", **options) as (address, _), ThreadPoolExecutor(2) as pool:
        assert list(pool.map(train, range(2))) == [0.7526, 1.9815]
