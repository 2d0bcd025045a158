"""Scripts that are killed in turn continue in their shares. This file is also the script."""

import os
import re
import signal
import sys
import time
from pathlib import Path

import pytest
import torch
from test_joined_runs import join as join
from torch.utils.data import DataLoader

from stretto.joined.protocol.run_state import Cadence

EPOCHS, SAMPLES = 3, 480


def train(machine):
    """Each weight belongs to one sample of one epoch. Machine 1 is killed in the second epoch, and then machine 0."""
    weights = [torch.nn.Parameter(torch.zeros(SAMPLES)) for _ in range(EPOCHS)]
    optimizer, loader = torch.optim.SGD(weights, 1.0), DataLoader(range(SAMPLES), 4, shuffle=True)
    is_restarted = Path(f"killed-{machine}").exists()
    for step, (epoch, batch) in enumerate((epoch, batch) for epoch in range(EPOCHS) for batch in loader):
        if not is_restarted and (step == 70 if machine else Path("back-1").exists()):
            Path(f"killed-{machine}").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if is_restarted and step == 16:
            Path(f"back-{machine}").touch()
        if Path(f"killed-{1 - machine}").exists() and not Path(f"back-{1 - machine}").exists():
            time.sleep(0.05)
        torch.stack(weights)[epoch, batch].sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.save({"trained": torch.stack(weights) < -1e-3, "steps": step + 1}, f"{machine}.pt")


@pytest.mark.network
@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("parts", [1, 2])
def test_the_run_ends_with_its_data_although_no_script_makes_all_its_steps(join, monkeypatch, parts):
    strategy = "streaming_diloco(16, 2, 0, outer_lr=1, outer_momentum=0)"
    monkeypatch.setattr("stretto.joined.machine.model.default_strategy", lambda *_, **__: strategy)
    monkeypatch.setattr("stretto.joined.protocol.cadence.choose", lambda *_, **__: Cadence(4, parts))
    monkeypatch.setattr("test_joined_runs.SCRIPTS", __file__)
    ended = join("train")
    assert ended.code == 0 and Path("killed-0").exists()
    found = re.search(r"(\d+) samples were trained (\d+) repeated and (\d+) missed", ended.said.replace(",", ""))
    trained, repeated, missed = map(int, found.groups())
    final = ended.saved(int("only machine 1" in ended.said))
    assert final["steps"] < 130 and trained + missed == EPOCHS * SAMPLES and repeated <= 32
    assert trained == pytest.approx(int(final["trained"].sum()), abs=32 * (parts - 1))  # (a part of an interval)


if __name__ == "__main__":
    from stretto.hooks.script.install import install

    install()
    train(int(sys.argv[2]))
