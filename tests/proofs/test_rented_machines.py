"""The unattended starts in the manual, on test hosts with the variables and the mapped ports of the providers."""

import re
import shutil
import sys
from pathlib import Path

import pytest
from support.launched_scripts import wait_until
from support.ssh_lab import PATIENCE, open_lab

pytestmark = [pytest.mark.proof, pytest.mark.network]
ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/how-to/train-on-rented-machines.md"
TRAIN = """
import pathlib, socket, sys, time, torch
torch.manual_seed(0)
model, out, home = torch.nn.Linear(8, 8), pathlib.Path(sys.argv[2]), pathlib.Path.home()
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step, x in enumerate(torch.utils.data.DataLoader(torch.randn(4800, 8), shuffle=True)):
    time.sleep(0.005 if (home.parent / "hurry").exists() else 0.2)
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 20:
        (home / "trains").touch()
out.mkdir(exist_ok=True)
(out / "saved-by").write_text(socket.gethostname())
"""


def from_page(pattern):
    return re.search(pattern, PAGE.read_text())[1]


def make_image(home):
    """A container that restarts has lost all but its workspace."""
    shutil.rmtree(home / ".local", ignore_errors=True)
    for folder in (".local/bin", "workspace/project"):
        (home / folder).mkdir(parents=True, exist_ok=True)
    for name, words in {"python": "", "stretto": "-m stretto"}.items():
        (program := home / ".local/bin" / name).write_text(f'#!/bin/sh\nexec {sys.executable} {words} "$@"\n')
        program.chmod(0o755)
    for folder in ("work", "workspace/project"):
        (home / folder / "train.py").write_text(TRAIN)


def test_three_providers_train_together_and_the_first_pod_gets_the_model_after_its_reboot(tmp_path):
    ports = {"runpod": {10027: 29400}, "vast": {33526: 29400}, "sky": {}}
    with open_lab(tmp_path, list(ports), ports) as lab:
        pod, instance = map(lab.hosts.address, ("runpod", "vast"))
        on_start = from_page(r"on-start script:\s+```bash\n([^`]+)").replace("/workspace", "$HOME/workspace")
        lines = {
            "laptop": from_page(r"\n(stretto invite .*)").replace("203.0.113.1", pod),
            "runpod": f"export FIRST=1 RUNPOD_PUBLIC_IP={pod} RUNPOD_TCP_PORT_29400=10027\n{on_start}",
            "vast": f"export PUBLIC_IPADDR={instance} VAST_TCP_PORT_29400=33526\n{on_start}",
            "sky": from_page(r"\nrun: (.*)"),
        }

        def start(name, *variables):
            make_image(tmp_path / name)
            words = ("env", f"PYTHONPATH={ROOT}", *variables, "bash", "-ec", f"PATH=~/.local/bin:$PATH\n{lines[name]}")
            return lab.hosts.start(name, *words, output=tmp_path / "output")

        assert start("laptop").wait(PATIENCE) == 0
        secret = "STRETTO_INVITATION=" + re.search(r"stretto://\S+", lab.output)[0]
        *others, _ = (start(name, secret) for name in reversed(ports))
        wait_until(lambda: all((tmp_path / name / "trains").exists() for name in ports), PATIENCE)
        lab.hosts.power_off("runpod")
        wait_until(lambda: "leads from now on" in lab.output, PATIENCE)  # (through the port of the other container)
        lab.hosts.boot("runpod")
        first = start("runpod", secret)
        wait_until(lambda: "machine 0 has the current weights" in lab.output, PATIENCE)
        (tmp_path / "hurry").touch()
        assert [machine.wait(PATIENCE) for machine in (first, *others)] == [0, 0, 0]
        assert (tmp_path / "runpod/workspace/project/out/saved-by").read_text() in ("vast", "sky")
        assert start("runpod", secret).wait(PATIENCE) == 0 and "has finished this command" in lab.output
        assert lab.output.count(secret[-32:]) == 1
        lab.check_nothing_runs(ports)
