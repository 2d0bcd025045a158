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
from stretto.launch.hosts.run_folder import RUN_VARIABLE, RunFolder

EPOCHS, SAMPLES = 3, 480


def train(machine):
    """Each weight belongs to one sample of one epoch. Machine 1 is killed in the second epoch, and then machine 0."""
    weights = [torch.nn.Parameter(torch.zeros(SAMPLES)) for _ in range(EPOCHS)]
    optimizer, loader = torch.optim.SGD(weights, 1.0), DataLoader(range(SAMPLES), 4, shuffle=True)
    is_restarted = Path(f"killed-{machine}").exists()
    pause = 0.05
    for step, (epoch, batch) in enumerate((epoch, batch) for epoch in range(EPOCHS) for batch in loader):
        if not is_restarted and (step == 70 if machine else Path("back-1").exists()):
            Path(f"killed-{machine}").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if is_restarted and step == 16:
            Path(f"back-{machine}").touch()
        if Path(f"killed-{1 - machine}").exists() and not Path(f"back-{1 - machine}").exists():
            time.sleep(pause)
            pause = min(2.0, 1.1 * pause)  # A busy machine needs longer to start a script.
        torch.stack(weights)[epoch, batch].sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.save({"trained": torch.stack(weights) < -1e-3, "steps": step + 1}, f"{machine}.pt")


def train_across_a_stop(machine):
    """All scripts fail once in the second epoch, and have no checkpoint. The learning rate decays."""
    weights = torch.nn.Parameter(torch.zeros(EPOCHS, SAMPLES))
    optimizer, loader = torch.optim.SGD([weights], 1.0), DataLoader(range(SAMPLES), 4, shuffle=True)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / (EPOCHS * len(loader)))
    for step, (epoch, batch) in enumerate((epoch, batch) for epoch in range(EPOCHS) for batch in loader):
        if step == 102 and not Path("again").exists():
            sys.exit(1)
        weights[epoch, batch].sum().backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    torch.save({"rates": -2 * weights.detach(), "steps": step + 1}, f"{machine}.pt")


@pytest.mark.network
@pytest.mark.proof
def test_a_saved_run_continues_in_its_data_and_with_its_learning_rate(join, monkeypatch, tmp_path):
    monkeypatch.setattr("test_joined_runs.SCRIPTS", __file__)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv(RUN_VARIABLE, "run")
    for machine in 0, 1:
        RunFolder("run", machine).create()
    assert join("train_across_a_stop", "--strategy=local_sgd(4)", "--restarts=0").code == 1
    Path("again").touch()
    ended = join("train_across_a_stop", "--strategy=local_sgd(4)")
    final = ended.saved(0)
    assert ended.code == 0 and final["steps"] < 90 and torch.equal(final["rates"], ended.saved(1)["rates"])
    assert "1,440 samples were trained" in ended.said and final["rates"].min() > 0
    assert final["rates"][-1].sort().values[::8].tolist() == pytest.approx([n / 180 for n in range(1, 61)], abs=1e-4)


def train_without_machine_2(machine):
    weights = torch.nn.Parameter(torch.zeros(EPOCHS, SAMPLES))
    loader, optimizer = DataLoader(range(SAMPLES), 4), torch.optim.SGD([weights], 1.0)
    for step, (epoch, batch) in enumerate((epoch, batch) for epoch in range(EPOCHS) for batch in loader):
        if (machine, step) == (2, 10):
            sys.exit(1)
        weights[epoch, batch].sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.save({"missed": weights == 0}, f"{machine}.pt")


@pytest.mark.network
@pytest.mark.slow
def test_no_sample_of_a_lost_share_is_missed_in_two_epochs_in_a_row(join, monkeypatch):
    monkeypatch.setattr("test_joined_runs.SCRIPTS", __file__)
    ended = join("train_without_machine_2", "--strategy=local_sgd(4)", "--restarts=0", machines=3)
    missed = ended.saved(0)["missed"]
    assert ended.code == 5 and f"0 repeated and {missed.sum()} missed\n" in ended.said
    assert f"without the shard of machine 2, and {missed.float().mean():.0%} of the data stayed" in ended.said
    assert missed[-1].sum() == SAMPLES // 3 and not (missed[1:] & missed[:-1]).any()


@pytest.mark.network
@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("parts", [1, 2])
def test_the_run_ends_with_its_data_although_no_script_makes_all_its_steps(join, monkeypatch, parts):
    strategy = "streaming_diloco(16, 2, 0, outer_lr=1, outer_momentum=0)"
    monkeypatch.setattr("stretto.joined.machine.model.default_strategy", lambda *_, **__: strategy)
    monkeypatch.setattr("stretto.joined.protocol.sync.cadence.choose", lambda *_, **__: Cadence(4, parts))
    monkeypatch.setattr("test_joined_runs.SCRIPTS", __file__)
    ended = join("train", "--divide=epochs")
    assert ended.code == 0 and Path("killed-0").exists()
    found = re.search(r"(\d+) samples were trained (\d+) repeated and (\d+) missed", ended.said.replace(",", ""))
    trained, repeated, missed = map(int, found.groups())
    final = ended.saved(int("only machine 1" in ended.said))
    assert final["steps"] < 130 and trained + missed == EPOCHS * SAMPLES and repeated <= 32
    assert trained == pytest.approx(int(final["trained"].sum()), abs=32 * (parts - 1))  # (a part of an interval)


if __name__ == "__main__":
    from stretto.hooks.install import install

    install()
    globals()[sys.argv[1]](int(sys.argv[2]))
