"""The result of real trainings comes home from hosts with real sshd."""

import re
import sys

import pytest
import torch
from support.launched_scripts import wait_until
from support.ssh_lab import PATIENCE, open_lab

from stretto.checkpoint.tensor_file import read_tensors

pytestmark = [pytest.mark.proof, pytest.mark.network]
SCRIPT = """
import socket, sys, torch
from pathlib import Path
torch.manual_seed(0)
model, out = torch.nn.Linear(64, 64), Path("out")
optimizer = torch.optim.SGD(model.parameters(), 0.01)
Path("found").write_text((out / "name").read_text() if (out / "name").exists() else "")
out.mkdir(exist_ok=True)
(out / "name").write_text(sys.argv[1])
for x in torch.utils.data.DataLoader(torch.randn(320, 64), 8, shuffle=True):
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
if sys.argv[1] in ("fails", f"fails-on-{socket.gethostname()}"):
    sys.exit(3)  # (after exit code 1, it would start again without slices, and find its own name)
torch.save(model.state_dict(), "elsewhere.pt" if sys.argv[1] == "unsaved" else out / "model.pt")
"""


@pytest.fixture
def lab(tmp_path):
    with open_lab(tmp_path, "ab") as lab:
        for name in ("laptop", *"ab"):
            (lab.hosts.work(name) / "train.py").write_text(SCRIPT)
        yield lab


def join(lab, name, *options):
    words = ("--hosts=a,b", "--folder=~/work", "--copy", "--output=out", "--share=1,1", *options)
    return lab.ask("join", *words, "--", sys.executable, "train.py", name)


def found(lab):
    return {(lab.hosts.work(name) / "found").read_text() for name in "ab"}


def test_each_experiment_sees_the_laptops_folder_and_its_model_survives_the_loss_of_the_leader(lab):
    (out := lab.hosts.work("laptop") / "out").mkdir()
    (out / "name").write_text("a trial")
    assert "you can release the hosts" in join(lab, "fails-on-a") and found(lab) == {"a trial"}
    assert (out.rename(out.with_name("first")) / "model.pt").exists()
    join(lab, "second", "--detach")
    wait_until(lambda: not any(map(lab.hosts.processes, "ab")), PATIENCE)
    lab.hosts.power_off("a")
    assert "nothing was trained now" in join(lab, "second") and found(lab) == {""}
    assert (out / "model.pt").read_bytes() == (lab.hosts.work("b") / "out/model.pt").read_bytes()


def test_an_old_folder_is_not_sent_over_checkpoints_and_unsaved_weights_outlive_the_hosts(lab):
    for name, text in {"laptop": "a trial", "a": "ten hours", "b": "ten hours"}.items():
        (lab.hosts.work(name) / "out").mkdir()
        (lab.hosts.work(name) / "out/name").write_text(text)
    assert "lacks the final model" in join(lab, "unsaved") and found(lab) == {"ten hours"}
    for name in "ab":
        lab.hosts.power_off(name)
    lab.ask("weights", "weights")
    exported = read_tensors(lab.hosts.work("laptop") / "weights")[0]
    torch.testing.assert_close(exported, dict(torch.load(lab.hosts.work("a") / "elsewhere.pt")), rtol=0, atol=0)


def test_invited_machines_follow_the_folder_of_the_first_one(lab, tmp_path):
    def start(name, experiment, *words):
        command = (
            sys.executable,
            "-m",
            "stretto",
            "join",
            *words,
            "--share=1",
            "--",
            sys.executable,
            "train.py",
            experiment,
        )
        return lab.hosts.start(name, *command, output=tmp_path / "output")

    def train(experiment, *, closes_terminal=False):
        before = len(lab.output)
        first = start("a", experiment, "--machines=2", "--output=out")
        wait_until(lambda: "stretto://" in lab.output[before:])
        if closes_terminal:
            first.kill()
        second = start("b", experiment, re.findall(r"stretto://\S+", lab.output)[-1])
        assert second.wait(PATIENCE) == (3 if experiment == "fails" else 0)
        lab.check_nothing_runs("ab")

    train("first", closes_terminal=True)
    assert start("a", "first", "--machines=2", "--output=out").wait(PATIENCE) == 0
    assert "nothing was trained now" in lab.output
    train("second")
    assert found(lab) == {"first"}
    for experiment in ("fails", "last"):
        (lab.hosts.work("a") / "out").rename(tmp_path / f"before-{experiment}")
        train(experiment)
        assert found(lab) == {""}
