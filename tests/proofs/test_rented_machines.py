"""The unattended starts in the manual, on test hosts that follow the documented rules of the providers."""

import re
import shutil
from pathlib import Path

import pytest
from support.images import PYTHON, UV, write_program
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
    """The root of a container is the home of a test host."""
    return re.sub(r"(/workspace|/venv/main|/start\.sh)", r"$HOME\1", re.search(pattern, PAGE.read_text())[1])


def reset(home):
    """Leave nothing but the volume and the image. On vast.ai, only /venv/main has PyTorch."""
    for path in home.iterdir():
        if path.name not in ("workspace", "work"):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    write_program(home / "bin/uv", UV)
    write_program(home / "bin/pip", "true")
    write_program(home / "bin/python3", "exit 1")
    write_program(home / "bin/python", "exit 1" if home.name == "vast" else PYTHON)
    write_program(home / "start.sh", "touch ~/sshd-started")
    if home.name == "vast":
        write_program(home / "venv/main/bin/python", PYTHON)
        write_program(home / "venv/main/bin/activate", "PATH=~/venv/main/bin:$PATH")


def upload(volume):
    (volume / "project").mkdir(parents=True)
    (volume / "project/train.py").write_text(TRAIN)
    (volume / "stretto").symlink_to(ROOT)
    (volume / "join.sh").write_text(from_page(r"join.sh`:\s+```bash\n([^`]+)") + "echo ended well\n")
    (volume / "join.log").touch()


def test_another_provider_takes_over_and_the_first_pod_gets_the_model_after_its_reset(tmp_path):
    ports = {"runpod": {10027: 29400}, "vast": {33526: 29400}, "sky": {}}
    volumes = [tmp_path / name / "workspace" for name in ("runpod", "vast")]
    with open_lab(tmp_path, list(ports), ports) as lab:
        pod, instance = map(lab.hosts.address, ("runpod", "vast"))

        def start(name, line, *variables):
            reset(tmp_path / name)
            words = ("env", f"PATH={tmp_path / name}/bin:/usr/bin:/bin", *variables, "bash", "-ec", line)
            return lab.hosts.start(name, *words, output=tmp_path / "output")

        def start_pod():
            (port,) = ports["runpod"]
            variables = f"RUNPOD_PUBLIC_IP={pod}", f"RUNPOD_TCP_PORT_29400={port}"
            assert start("runpod", from_page(r"\n(bash -c .*)"), *variables).wait(PATIENCE) == 0
            assert (tmp_path / "runpod/sshd-started").exists()

        def said():
            return lab.output + "".join((volume / "join.log").read_text() for volume in volumes)

        start_pod()
        start("vast", from_page(r"\n(\(until .*)"), f"PUBLIC_IPADDR={instance}", "VAST_TCP_PORT_29400=33526")
        invite = from_page(r"\n(stretto invite .*)").replace("203.0.113.1", pod)
        assert start("laptop", f"python -m {invite}").wait(PATIENCE) == 0
        invitation = (lab.hosts.work("laptop") / "invitation").read_text().strip()
        for volume in volumes:
            upload(volume)
        (volumes[0] / "first").touch()
        for volume in volumes:
            (volume / "invitation").write_text(invitation)
        (lab.hosts.work("sky") / "train.py").write_text(TRAIN)
        job = "\n".join([f"ln -s '{ROOT}' ~/stretto", from_page(r"\nsetup: (.*)"), from_page(r"\nrun: (.*)")])
        sky = start("sky", job, f"STRETTO_INVITATION={invitation}")
        wait_until((tmp_path / "runpod/trains").exists, PATIENCE)  # (a batch of one sample leaves the others as spares)

        lab.hosts.power_off("runpod")
        wait_until(lambda: "from the last copy" in said(), PATIENCE)  # (through the port of the other container)
        ports["runpod"] = {10555: 29400}
        lab.hosts.boot("runpod")
        start_pod()
        wait_until(lambda: "machine 0 (runpod) has joined the run as a spare" in said(), PATIENCE)
        (tmp_path / "hurry").touch()
        assert sky.wait(PATIENCE) == 0
        wait_until(lambda: said().count("ended well") == 2, PATIENCE)
        assert (volumes[0] / "project/out/saved-by").read_text() in ("vast", "sky")

        start_pod()
        wait_until(lambda: said().count("ended well") == 3, PATIENCE)
        assert "has finished this command" in said()
        assert said().count("installing Stretto") == len(ports)
        assert invitation[-32:] not in said()
        lab.check_nothing_runs(ports)
