"""Plain loops on a device keep their training without options. This file is also their script."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from support.devices import DEVICE
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


def train(accumulation, machine):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(20, 35), nn.Tanh(), nn.Linear(35, 3)).to(DEVICE)
    computed = []
    model.register_forward_hook(lambda _, __, output: computed.append(len(output)))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scaler = torch.amp.GradScaler(DEVICE, 256.0)
    loader = DataLoader(TensorDataset(torch.randn(480, 20), torch.randint(3, (480,))), 6, shuffle=True)
    for number, (x, y) in enumerate(loader, 1):
        with torch.autocast(DEVICE, torch.float16):
            loss = nn.functional.cross_entropy(model(x.to(DEVICE)), y.to(DEVICE))
        scaler.scale(loss).backward()
        assert 0 < loss.item() < 3
        if not number % accumulation:
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
    torch.save([[p.cpu() for p in model.parameters()], sum(computed)], f"{machine}.pt")


@pytest.mark.proof
@pytest.mark.parametrize("accumulation", [1, 4], ids=["slices", "micro-batches"])
def test_a_loop_with_amp_gets_its_own_weights_for_about_half_of_the_work(tmp_path, accumulation):
    environ = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])}
    script = [sys.executable, __file__, str(accumulation)]
    for words in [*script, "alone"], [sys.executable, "-m", "stretto", "join", "--local=2", "--", *script, "{machine}"]:
        subprocess.run(words, cwd=tmp_path, env=environ, check=True)
    (alone, whole), *joined = (torch.load(tmp_path / f"{name}.pt") for name in ("alone", 0, 1))
    torch.testing.assert_close([weights for weights, _ in joined], [alone, alone], rtol=0, atol=1e-3)
    assert sum(part for _, part in joined) < 1.2 * whole


if __name__ == "__main__":
    train(int(sys.argv[1]), sys.argv[2])
