"""A run outlives all its hosts: through the laptop over real ssh, and through a bucket of a real S3 server."""

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import torch
from support.launched_scripts import wait_until
from support.network_namespaces import only_loopback
from support.ssh_lab import PATIENCE, open_lab
from support.stores import seaweedfs

from stretto.checkpoint.tensor_file import read_tensors

pytestmark = [pytest.mark.proof, pytest.mark.network]
MODES = {"all-reduce": ("--strategy=allreduce",), "local": ("--strategy=diloco(8)", "--divide=steps")}
TRAINER = Path(__file__).with_name("spot_trainer.py")


def steps_in(folder):
    return sorted({*map(int, (folder / "steps").read_text().split())}) if (folder / "steps").exists() else []


def read_result(out):
    state = json.loads((out / "trainer_state.json").read_text())
    evaluations = [(entry["step"], entry["eval_loss"]) for entry in state["log_history"] if "eval_loss" in entry]
    models = {str(path.parent.relative_to(out)): read_tensors(path)[0] for path in out.glob("[!.]*/model.safetensors")}
    return evaluations, models | {"final": read_tensors(out / "model.safetensors")[0]}


def list_names(out):
    return {path.relative_to(out) for path in out.rglob("*")}


@pytest.mark.parametrize("mode", MODES)
def test_a_trainer_keeps_its_history_when_each_host_is_replaced_and_then_all_are_lost(tmp_path, mode):
    (slow_from := tmp_path / "slow").write_text("70")

    def join(hosts, *more):
        options = (f"--hosts={hosts}", "--folder=~/work", "--copy", "--output=out", *MODES[mode], *more)
        return lab.start("join", *options, "--", sys.executable, TRAINER.name, str(slow_from))

    def scrap(name):
        lab.hosts.power_off(name)
        shutil.rmtree(tmp_path / name)

    def safe_step():
        manifests = tmp_path.glob("laptop/.local/state/stretto/hosts/*/launcher/backup/*.json")
        with suppress(FileNotFoundError):
            return max((json.loads(path.read_text())["global_step"] for path in manifests), default=0)
        return 0

    with open_lab(tmp_path, "abcdef") as lab:
        work = lab.hosts.work
        shutil.copy(TRAINER, work("laptop"))
        launcher = join("a,b")
        wait_until(lambda: 70 in steps_in(work("a")), PATIENCE)
        for old, new in ("ac", "bd"):
            scrap(old)
            lab.ask("add", new, "--copy")
            wait_until(lambda new=new: len(steps_in(work(new))) > 15, PATIENCE)
        replaced_at = steps_in(work("d"))[-1]
        wait_until(lambda: safe_step() >= replaced_at, PATIENCE)
        scrap("c")
        scrap("d")
        launcher.kill()
        assert f"the work up to step {safe_step()} is safe on this machine" in lab.ask("status")
        assert f"from the backup of step {safe_step()}" in lab.ask("weights", str(tmp_path / "weights"))
        slow_from.write_text("1000")
        assert join("e,f", "--resume").wait(2 * PATIENCE) == 0
        assert "you can release the hosts" in lab.output and not safe_step()
        assert steps_in(work("e"))[2] >= replaced_at
        lab.check_nothing_runs("ef")

    evaluations, models = read_result(work("laptop") / "out")
    best = min(evaluations, key=lambda one: one[1])[0]
    assert best < 70 and [step for step, _ in evaluations] == [*range(10, best + 501, 10)]
    assert models.keys() == {"final", *(f"checkpoint-{best + later}" for later in (0, 490, 500))}
    torch.testing.assert_close(models["final"], models[f"checkpoint-{best}"], rtol=0, atol=0)
    if mode == "all-reduce":
        subprocess.run([sys.executable, TRAINER, slow_from], cwd=tmp_path, check=True)
        torch.testing.assert_close((evaluations, models), read_result(tmp_path / "out"), rtol=0, atol=1e-3)
        assert list_names(work("laptop") / "out") == list_names(tmp_path / "out")


LOOP = """
import os, random, sys, time, torch
from pathlib import Path
torch.manual_seed(0)
model, out = torch.nn.Linear(16, 16), Path("out")
optimizer = torch.optim.Adam(model.parameters(), 0.001, eps=1e-3)
if not out.exists():
    out.mkdir()
    (out / "large").write_bytes(random.Random(0).randbytes(64_000_000))  # (in pieces, of which no two are equal)
    (out / "settings").write_text(sys.argv[1])
for x in torch.utils.data.DataLoader(torch.randn(3200, 16), 8):
    time.sleep(float(os.environ["PAUSE"]))
    (model(x) - x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
torch.save(model.state_dict(), out / "model.pt")
"""
TOKEN = "a-token-of-the-user"
READ_BUCKET = """
import s3fs, sys
sys.stdout.buffer.writelines(s3fs.S3FileSystem().cat(s3fs.S3FileSystem().find("runs")).values())
"""


def test_new_invited_machines_continue_from_a_bucket_that_has_no_secret(tmp_path):
    command = (sys.executable, "train.py", f"--hub_token={TOKEN}")
    stretto = (sys.executable, "-m", "stretto")
    started = []

    def start(name, *words, pause=0.0):
        (work := tmp_path / name / "work").mkdir(parents=True, exist_ok=True)
        (work / "train.py").write_text(LOOP)
        own = {"HOME": str(tmp_path / name), "PATH": os.environ["PATH"], "PAUSE": str(pause), "OMP_NUM_THREADS": "1"}
        with (tmp_path / f"{name}.log").open("ab") as log:
            started.append(subprocess.Popen(words, cwd=work, env=variables | own, stdout=log, stderr=log))
        return started[-1]

    def said(name):
        return (tmp_path / f"{name}.log").read_text()

    def join(first, second, *more, pause=0.0):
        options = ("--machines=2", "--output=out", "--strategy=allreduce", "--backup=s3://runs/mine", *more)
        process = start(first, *stretto, "join", "--all-output", *options, "--", *command, pause=pause)
        wait_until(lambda: "stretto://" in said(first), PATIENCE)
        start(second, *stretto, "join", re.findall(r"stretto://\S+", said(first))[0], "--", *command, pause=pause)
        return process

    def power_off():
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if Path(process.environ().get("HOME", "/")).parent == tmp_path:
                    process.kill()
        for process in started:
            process.wait()

    with only_loopback(), seaweedfs(tmp_path / "store", "runs") as variables:
        try:
            join("a", "b", pause=0.3)
            wait_until(lambda: "is safe in s3://runs/mine" in said("a") + said("b"), PATIENCE)
            assert start("b", *stretto, "status", "--json=status.json").wait(PATIENCE) == 0
            assert json.loads((tmp_path / "b/work/status.json").read_text())["safe_step"] > 0
            power_off()
            run = json.loads(next(tmp_path.glob("a/**/0/run.json")).read_text())
            content = subprocess.check_output([sys.executable, "-c", READ_BUCKET], env=variables)
            secrets = (TOKEN, run["secret"], run["invitation"], variables["AWS_SECRET_ACCESS_KEY"])
            assert len(content) > 64e6 and not any(secret.encode() in content for secret in secrets)
            for name in "ab":
                shutil.rmtree(tmp_path / name)
            assert join("c", "d", "--resume").wait(PATIENCE) == 0, said("c")
            assert start("alone", *command).wait(PATIENCE) == 0
        finally:
            power_off()
    assert "continues from its saved state" in said("c") and "'settings' (it contains a secret)" in said("c")
    joined, alone = (tmp_path / name / "work/out" for name in ("c", "alone"))
    assert (joined / "large").read_bytes() == (alone / "large").read_bytes() and not (joined / "settings").exists()
    torch.testing.assert_close(torch.load(joined / "model.pt"), torch.load(alone / "model.pt"), rtol=0, atol=1e-5)
