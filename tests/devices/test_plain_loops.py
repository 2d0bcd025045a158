"""Plain loops on a device keep their training without options. This file is also their script."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch
from support.device_memory import assert_within_budget, make_wide_layers, watch_memory
from support.devices import DEVICE, PYTHONPATH, in_fork
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from stretto.hooks.loss.trace import Trace
from stretto.hooks.loss.watcher import Watcher


def train(accumulation, machine):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(20, 35), nn.Tanh(), make_wide_layers(35), nn.Linear(35, 3)).to(DEVICE)
    watch_memory(model, machine)
    computed = []
    model.register_forward_hook(lambda _, __, output: computed.append(len(output)))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scaler = torch.amp.GradScaler(DEVICE, 256.0)
    loader = DataLoader(TensorDataset(torch.randn(480, 20), torch.randint(3, (480,))), 6, shuffle=True)
    for number, (x, y) in enumerate(loader, 1):
        with torch.autocast(DEVICE, torch.float16):
            loss = nn.functional.cross_entropy(model(x.to(DEVICE)), y.to(DEVICE))
        calls = len(computed)
        scaler.scale(loss).backward()
        del computed[calls:]  # The first comparisons of gradients would weigh much in so few steps.
        assert 0 < loss.item() < 3
        if not number % accumulation:
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
    torch.save([[p.cpu() for p in model.parameters()], sum(computed)], f"{machine}.pt")


def run_alone_and_joined(tmp_path, argument):
    environ = os.environ | {"PYTHONPATH": PYTHONPATH}
    script = [sys.executable, __file__, argument]
    for words in (
        [*script, "alone"],
        [sys.executable, "-m", "stretto", "join", "--local=2", "--share=1,1", "--", *script, "{machine}"],
    ):
        subprocess.run(words, cwd=tmp_path, env=environ, check=True)
    return [torch.load(tmp_path / f"{name}.pt") for name in ("alone", 0, 1)]


@pytest.mark.proof
@pytest.mark.parametrize("accumulation", [1, 4], ids=["slices", "micro-batches"])
def test_a_loop_with_amp_gets_its_own_weights_for_about_half_of_the_work(tmp_path, accumulation):
    (alone, whole), *joined = run_alone_and_joined(tmp_path, str(accumulation))
    torch.testing.assert_close([weights for weights, _ in joined], [alone, alone], rtol=0, atol=1e-3)
    assert sum(part for _, part in joined) < 1.2 * whole
    assert_within_budget(tmp_path, processes=2)


def restart(machine):
    """Machine 1 fails once, and the other one goes slowly until it is back."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(20, 35), nn.Tanh(), make_wide_layers(35), nn.Linear(35, 3)).to(DEVICE)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scaler = torch.amp.GradScaler(DEVICE, 256.0)
    rows = TensorDataset(torch.randn(60, 20), torch.randint(3, (60,)))
    write_peak = watch_memory(model, machine)
    history = []
    for epoch in range(20):
        if machine == "1" and epoch == 4:
            Path("back" if Path("died").exists() else "died").touch()
            if not Path("back").exists():
                write_peak()
                os._exit(1)
        for x, y in DataLoader(rows, 6, shuffle=True):
            with torch.autocast(DEVICE, torch.float16):
                loss = nn.functional.cross_entropy(model(x.to(DEVICE)), y.to(DEVICE))
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            if machine == "0" and epoch >= 4:
                time.sleep(0.05 if Path("back").exists() else 1)
        with torch.no_grad():
            history.append(model(rows[:2][0].to(DEVICE)).cpu().tolist())
    torch.save(history, f"{machine}.pt")


@pytest.mark.proof
def test_a_restarted_loop_gets_its_evaluations_and_misses_no_slice(tmp_path):
    alone, first, restarted = run_alone_and_joined(tmp_path, "restart")
    assert restarted == first
    torch.testing.assert_close(restarted, alone, rtol=0, atol=5e-3)
    assert_within_budget(tmp_path, processes=3)


@pytest.mark.network
@in_fork
def test_a_ctc_loss_may_have_its_lengths_on_the_cpu_while_it_is_tested():
    scores = torch.randn(12, 8, 6).to(DEVICE).log_softmax(-1)
    arguments = (scores, torch.randint(1, 6, (8, 4)).to(DEVICE), torch.full([8], 12), torch.full([8], 4))
    watcher = Watcher()
    watcher.trace = Trace(None)
    watcher.update()
    try:
        watched = nn.CTCLoss()(*arguments)
    finally:
        watcher.trace = None
        watcher.update()
    torch.testing.assert_close(watched.cpu(), nn.CTCLoss()(*arguments).cpu())


if __name__ == "__main__":
    restart(sys.argv[2]) if sys.argv[1] == "restart" else train(int(sys.argv[1]), sys.argv[2])
