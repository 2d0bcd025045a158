"""A run of one machine saves all that a loop keeps on its device. This file is also that script."""

import copy
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from support.device_memory import assert_within_budget, make_wide_layers, watch_memory
from support.devices import DEVICE, PYTHONPATH
from torch import nn
from torch.utils.data import DataLoader


def train(machine):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(20, 35), nn.BatchNorm1d(35), nn.Dropout(), nn.Linear(35, 20)).to(DEVICE)
    model.append(make_wide_layers(20).to(DEVICE))
    write_peak = watch_memory(model, machine)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    scaler = torch.amp.GradScaler(DEVICE, 256.0, growth_interval=7)
    loader = DataLoader(torch.randn(120, 20), 6, shuffle=True, num_workers=1)
    for epoch in range(4):
        for x in loader:
            with torch.autocast(DEVICE, torch.float16):
                loss = nn.functional.mse_loss(model(x.to(DEVICE)), x.to(DEVICE))
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        if epoch == 0:
            best = copy.deepcopy(model.state_dict())
        if epoch == 2 and machine != "alone" and not Path("died").exists():
            os.mkfifo("died")  # (a restart would hide a regular file)
            write_peak()
            os._exit(9)
    torch.save([x.cpu() for state in (best, model.state_dict()) for x in state.values()], f"{machine}.pt")


@pytest.mark.proof
def test_a_loop_with_amp_and_dropout_gets_its_own_weights_and_its_best_ones_after_a_crash(tmp_path):
    environ = os.environ | {"PYTHONPATH": PYTHONPATH, "OMP_NUM_THREADS": "1"}
    script = [sys.executable, __file__]
    for words in [*script, "alone"], [sys.executable, "-m", "stretto", "join", "--local=1", "--", *script, "0"]:
        subprocess.run(words, cwd=tmp_path, env=environ, check=True)
    assert (tmp_path / "died").exists()
    torch.testing.assert_close(torch.load(tmp_path / "0.pt"), torch.load(tmp_path / "alone.pt"))
    assert_within_budget(tmp_path, processes=2)


if __name__ == "__main__":
    train(sys.argv[1])
