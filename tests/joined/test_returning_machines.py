"""Two machines train. The first one, which has the majority of the votes, fails and comes back without them."""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest
from support.launched_scripts import wait_until
from support.ports import free_port
from support.ssh_lab import open_lab

from stretto.launch.hosts.run_folder import RunFolder

pytestmark = [pytest.mark.network, pytest.mark.slow]
PATIENCE = 120
SCRIPT = """
import pathlib, time, torch
torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step, x in enumerate(torch.utils.data.DataLoader(torch.randn(320, 8), 8)):
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 20:
        pathlib.Path("trains").touch()
        while not pathlib.Path("../has-failed").exists():
            time.sleep(0.05)
pathlib.Path("weight").write_text(str(model.weight.sum().item()))
"""


class Machine:
    """A machine whose disk is a folder."""

    def __init__(self, disk):
        self.disk = disk
        self.output = disk.with_suffix(".log")
        self._processes = []

    def start(self, *words):
        self.disk.mkdir(exist_ok=True)
        (self.disk / "train.py").write_text(SCRIPT)
        variables = os.environ | {"XDG_STATE_HOME": str(self.disk / "state")}
        self.output.unlink(missing_ok=True)  # (an earlier command may still write)
        with self.output.open("w") as file:
            command = [sys.executable, "-m", "stretto", *words]
            self._processes.append(subprocess.Popen(command, cwd=self.disk, env=variables, stdout=file, stderr=file))
        return self._processes[-1]

    def join(self, *options):
        return self.start("join", *options, "--share=1", "--", sys.executable, "train.py")

    def read_invitation(self):
        wait_until(lambda: "stretto://" in self.output.read_text())
        return re.search(r"stretto://\S+", self.output.read_text())[0]

    def cut_power(self):
        own = [
            process
            for process in psutil.process_iter(["environ"])
            if (process.info["environ"] or {}).get("XDG_STATE_HOME") == str(self.disk / "state")
        ]
        for action in (psutil.Process.suspend, psutil.Process.kill):
            for process in own:
                with suppress(psutil.NoSuchProcess):
                    action(process)
        for process in self._processes:
            process.wait()


@pytest.fixture
def machines(tmp_path):
    both = Machine(tmp_path / "first"), Machine(tmp_path / "second")
    yield both
    for machine in both:
        machine.cut_power()


def train_alone(folder):
    folder.mkdir()
    subprocess.run([sys.executable, "-c", SCRIPT], cwd=folder, check=True)
    return float((folder / "weight").read_text())


@pytest.mark.sampled(1, among="disk")
@pytest.mark.parametrize("loss", ["disk", "vote"])
def test_the_second_machine_trains_on_when_the_first_is_back_without_its_votes(machines, loss, tmp_path):
    """An agent deletes its vote when it leaves, as after Ctrl-C. The new disk comes before the old one is missed."""
    first, second = machines
    port = free_port()
    first.join("--machines=2", f"--port={port}", f"--address=127.0.0.1:{port}")
    invitation = first.read_invitation()
    survivor = second.join(invitation)
    wait_until((second.disk / "trains").exists, PATIENCE)
    first.cut_power()
    (tmp_path / "has-failed").touch()
    if loss == "disk":
        shutil.rmtree(first.disk)
        assert second.start("invite").wait(PATIENCE) == 0
        first.join(second.read_invitation(), "--machine=0")
    else:
        next(first.disk.rglob("vote-0")).unlink()
        first.join(invitation)
    assert survivor.wait(PATIENCE) == 0
    assert float((second.disk / "weight").read_text()) == pytest.approx(train_alone(tmp_path / "alone"), abs=1e-6)


@pytest.mark.sampled(1, among="DataLoader")
@pytest.mark.parametrize("batches", ["DataLoader(range(320), 8)", "range(20)"])
def test_a_shard_that_no_machine_trains_ends_the_run_with_an_error_and_with_its_model(machines, batches):
    script = f"""
import os, sys, torch
from torch.utils.data import DataLoader
torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
batches = {batches}
for step, _ in enumerate(_ for epoch in range(4) for _ in batches):
    model(torch.randn(8, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 24 and os.getcwd().endswith("second"):
        sys.exit(1)
os.makedirs("out", exist_ok=True)
torch.save(model.state_dict(), "out/model.pt")
"""
    command = "--restarts=0", "--output=out", "--", sys.executable, "-c", script
    first, second = machines
    port = free_port()
    job = first.start(
        "join", "--machines=2", "--divide=epochs", f"--port={port}", f"--address=127.0.0.1:{port}", *command
    )
    second.start("join", first.read_invitation(), *command)
    code = job.wait(PATIENCE)
    print(said := first.output.read_text())
    assert code == 5 and "has ended without the shard of machine 1" in said and (first.disk / "out/model.pt").exists()


@pytest.mark.proof
def test_a_spare_succeeds_since_the_first_machine_has_the_result(machines, tmp_path):
    (tmp_path / "has-failed").touch()
    saving = "; import os; os.makedirs('out', exist_ok=True); torch.save(model.state_dict(), 'out/model.pt')"
    command = "--output=out", "--", sys.executable, "-c", SCRIPT.rstrip() + saving
    first, second = machines
    port = free_port()
    jobs = [first.start("join", "--machines=2", f"--port={port}", f"--address=127.0.0.1:{port}", *command)]
    jobs.append(second.start("join", first.read_invitation(), *command))
    assert [job.wait(PATIENCE) for job in jobs] == [0, 0] and (first.disk / "out/model.pt").exists()
    assert sum((machine.disk / "weight").exists() for machine in machines) == 1


@pytest.mark.proof
@pytest.mark.parametrize(("lost", "emptied"), [("a", ["a"]), ("ab", ["a"]), ("ab", ["a", "laptop"])], ids=str)
def test_the_second_host_continues_when_ssh_finds_the_first_without_its_files(lost, emptied, tmp_path):
    with open_lab(tmp_path, "ab") as lab:
        (lab.hosts.work("laptop") / "train.py").write_text(SCRIPT)
        options = "--hosts=a,b", "--folder=~/work", "--copy", "--share=1,1", "--detach"
        lab.ask(*(command := ("join", *options, "--", sys.executable, "train.py")))
        wait_until((lab.hosts.work("b") / "trains").exists, PATIENCE)
        wait_until(lambda: any((tmp_path / "b/.local/state").rglob(RunFolder("", 1).saved_state.name)), PATIENCE)
        for name in lost:
            lab.hosts.power_off(name)
        for name in emptied:
            shutil.rmtree(tmp_path / name / ".local/state")
        if lost == "ab":
            (lab.hosts.work("a") / "train.py").unlink()
        for name in ("laptop", *"ab"):
            (tmp_path / name / "has-failed").touch()
        for name in lost:
            lab.hosts.boot(name)
        if lost == "ab":
            lab.ask(*command)
        wait_until((weight := lab.hosts.work("b") / "weight").exists, PATIENCE)
        lab.check_nothing_runs("ab")
        assert ("continues from its saved state" in lab.ask("logs")) == (lost == "ab")
        assert float(weight.read_text()) == pytest.approx(train_alone(tmp_path / "laptop/alone"), abs=1e-6)


@pytest.mark.proof
def test_a_host_that_is_back_without_its_files_does_not_start_over_despite_a_backup(tmp_path):
    with open_lab(tmp_path, "a") as lab:
        (lab.hosts.work("laptop") / "train.py").write_text(SCRIPT)
        options = "--hosts=a", "--folder=~/work", "--copy"
        launcher = lab.start("join", *options, "--", sys.executable, "train.py")
        wait_until((lab.hosts.work("a") / "trains").exists, PATIENCE)
        wait_until(lambda: "is safe on this machine" in lab.ask("status"), PATIENCE)
        lab.hosts.power_off("a")
        shutil.rmtree(tmp_path / "a/.local/state")
        (tmp_path / "a/has-failed").touch()
        lab.hosts.boot("a")
        wait_until(lambda: "no files of the run" in lab.output or launcher.poll() is not None, PATIENCE)
        assert "--resume" in lab.output and launcher.poll() is None
        launcher.send_signal(signal.SIGHUP)
        launcher.wait(PATIENCE)
        assert "sending the backup" in lab.ask("join", *options, "--resume", "--", sys.executable, "train.py")
        (tmp_path / "laptop/has-failed").touch()
        weight = float((lab.hosts.work("a") / "weight").read_text())
        assert weight == train_alone(tmp_path / "laptop/alone")
