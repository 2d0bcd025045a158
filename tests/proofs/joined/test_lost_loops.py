"""A plain loop without resume code outlives each of its hosts, and then all of them, over real ssh."""

import json
import os
import re
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest
import torch
from support.launched_scripts import wait_until
from support.ssh_lab import PATIENCE, open_lab

pytestmark = [pytest.mark.proof, pytest.mark.network]
SCRIPT = Path(__file__).with_name("early_stopping_loop.py")


def test_a_loop_stops_in_its_own_epoch_with_its_own_best_model(tmp_path):
    (pause := tmp_path / "pause").write_text("0.15")
    command = (sys.executable, SCRIPT.name, str(pause))

    def join(hosts, *more):
        # Without its pause, a step is so short that the run would choose local steps on a busy machine.
        options = (f"--hosts={hosts}", "--folder=~/work", "--copy", "--output=out", "--strategy=allreduce", *more)
        return lab.start("join", *options, "--", *command, "out")

    def scrap(name):
        lab.hosts.power_off(name)
        shutil.rmtree(tmp_path / name)

    def safe_step():
        manifests = tmp_path.glob("laptop/.local/state/stretto/hosts/*/launcher/backup/*.json")
        with suppress(FileNotFoundError):
            return max((json.loads(path.read_text())["global_step"] for path in manifests), default=0)
        return 0

    def list_admissions():
        return [int(step.replace(",", "")) for step in re.findall(r"shares the steps after step ([\d,]+)", lab.output)]

    with open_lab(tmp_path, "abcdef") as lab:
        home = lab.hosts.work("laptop")
        shutil.copy(SCRIPT, home)
        launcher = join("a,b")
        wait_until((lab.hosts.work("a") / "out/best.pt").exists, PATIENCE)
        for count, (old, new) in enumerate(("ac", "bd"), 1):
            scrap(old)
            lab.ask("add", new, "--copy")
            wait_until(lambda count=count: len(list_admissions()) >= count, PATIENCE)
            best = lab.hosts.work(new) / "out/best.pt"
            admitted_at = time.time()
            wait_until(lambda best=best, since=admitted_at: best.stat().st_mtime > since, PATIENCE)
        wait_until(lambda: safe_step() >= list_admissions()[-1], PATIENCE)
        scrap("c")
        scrap("d")
        launcher.kill()
        pause.write_text("0")
        assert join("e,f", "--resume").wait(2 * PATIENCE) == 0
        assert "It matches" in lab.output and "supply the result" not in lab.output
        lab.check_nothing_runs("ef")

    subprocess.run([*command, "alone"], cwd=home, env=os.environ | {"OMP_NUM_THREADS": "1"}, check=True)
    joined, alone = (json.loads((home / name / "result.json").read_text()) for name in ("out", "alone"))
    print(joined, alone)
    assert joined == pytest.approx(alone, rel=1e-4)
    torch.testing.assert_close(torch.load(home / "out/best.pt"), torch.load(home / "alone/best.pt"), rtol=0, atol=1e-3)
    assert sorted(os.listdir(home / "out")) == sorted(os.listdir(home / "alone"))
