"""A federated training that an earlier version has saved continues with the same result."""

from __future__ import annotations

import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from support.federations import connect, server
from torch import nn
from torch.nn import functional as F

ARCHIVE = Path(__file__).parents[3] / "shared" / "compat" / "checkpoints-3efc9f3.tar.xz"


@pytest.mark.network
@pytest.mark.skipif(not ARCHIVE.exists(), reason="needs the saved runs in ../shared/compat")
def test_a_saved_server_and_its_clients_continue_as_the_version_that_saved_them(tmp_path: Path) -> None:
    subprocess.run(["tar", "-xf", ARCHIVE, "-C", tmp_path], check=True)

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
