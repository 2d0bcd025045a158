"""A run of one machine gets the bits of the script alone, also through crashes. This file is also that script."""

import ast
import copy
import functools
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import torch
from support import forked
from test_joined_runs import join as join
from test_parked_weights import large_model as large_model
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader

from stretto.hooks.shared.torch_internals import innermost_dispatch_mode
from stretto.joined.backup.buckets import read_backups
from stretto.joined.machine.script import RunningScript

pytestmark = [pytest.mark.network, pytest.mark.slow]
RESTART = "starts again from the last save"
CRASHES = (17, 43, 71)
KEEPERS = {
    "state": lambda model: copy.deepcopy(model.state_dict()),
    "clones": lambda model: {key: x.cpu().clone().detach() for key, x in model.state_dict().items()},
    "module": copy.deepcopy,
    "in place": lambda model: [torch.empty(x.shape).copy_(x) for x in model.state_dict().values()],
}


class Model(nn.Module):
    """Its loss compares the samples of a batch, and two of its buffers are no statistics of a norm."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 8))
        self.register_buffer("center", torch.zeros(8))
        self.register_buffer("calls", torch.zeros(()), persistent=False)

    def forward(self, x):
        output = self.layers(x)
        if self.training:
            self.center.lerp_(output.detach().mean(0), 1 / self.calls.add_(1))
        return {"loss": nn.functional.cross_entropy((output - self.center) @ x.T, torch.arange(len(x)))}


@functools.cache
def open_log():
    return open(f"{sys.argv[2]}-open.log", "a")


def log_step(step):
    print("step", step, file=open_log(), flush=step == 80)
    with open(f"{sys.argv[2]}.log", "a") as log:
        print("step", step, *[os.getpid()] * (os.environ["LOGS"] == "differ"), file=log)


def crash_once(step, crashes):
    if "LOGS" in os.environ:
        log_step(step)
    if step >= int(os.environ.get("LOST_AT", sys.maxsize)):
        Path("is-lost").touch()
        time.sleep(1)  # The test takes the machine away in one of the next steps.
    if step in crashes and not (mark := Path(f"crashed-{step}")).exists():
        os.mkfifo(mark)  # (no hook follows that)
        os.kill(os.getpid(), signal.SIGKILL)


def plain(model, data, crashes, keeper="state", accumulate=1, bug=None, workers=0):
    """Four epochs of 20 steps. The second one has the best score."""
    average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.99))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 30)
    loader = DataLoader(data, 8 // accumulate, shuffle=True, num_workers=workers)
    losses, scores = [], []
    for epoch in range(4):
        model.train()
        for number, x in enumerate(loader, 1):
            loss = model(x * random.uniform(0.9, 1.1))["loss"]
            assert innermost_dispatch_mode() is None and scheduler.last_epoch != bug
            loss.backward()
            losses.append(loss.item())
            if not number % accumulate:
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
                average.update_parameters(model)
                crash_once(scheduler.last_epoch, crashes)
        model.eval()
        with torch.no_grad():
            scores.append(model(data)["loss"].item() + 100 * (epoch != 1))
        if scores[-1] == min(scores):
            best = KEEPERS[keeper](model)
    return best.state_dict() if keeper == "module" else best, average.state_dict(), losses, scores


def trainer(model, data, crashes):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Crash(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            crash_once(state.global_step, crashes)

    arguments = TrainingArguments(
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        num_train_epochs=4,
        learning_rate=0.01,
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
    )
    Trainer(model, arguments, train_dataset=[{"x": x} for x in data], callbacks=[Crash()]).train()


def lightning(model, data, crashes, keeps=False, averages=False, finds_rate=False):
    from lightning import LightningModule, Trainer
    from lightning.pytorch.callbacks import StochasticWeightAveraging
    from lightning.pytorch.tuner import Tuner

    best = {}

    class Task(LightningModule):
        lr = 0.01

        def training_step(self, x):
            return self.model(x)["loss"]

        def on_train_batch_end(self, *_):
            crash_once(self.global_step, crashes)

        def on_train_epoch_end(self):
            if keeps and self.current_epoch == 1:
                best.update(copy.deepcopy(model.state_dict()))

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), self.lr)

    (task := Task()).model = model
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    callbacks = [StochasticWeightAveraging(0.001, swa_epoch_start=2)] if averages else []
    fitter = Trainer(max_epochs=4, accelerator="cpu", callbacks=callbacks, **quiet)
    loader = DataLoader(data, 8, shuffle=True)
    if finds_rate:
        best["losses"] = Tuner(fitter).lr_find(task, loader, num_training=30, max_lr=0.1).results["loss"]
    fitter.fit(task, loader)
    return best


def accelerated(model, data, crashes):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(data, 8, shuffle=True))
    losses = []
    for x in (x for _ in range(4) for x in loader):
        optimizer.zero_grad()
        accelerator.backward(loss := model(x)["loss"])
        norm = accelerator.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
        losses.append((loss.item(), norm.item()))
        crash_once(len(losses), crashes)
    return losses


def by_hand(model, data, crashes, resumes=False):
    """It has no loader. If it ``resumes``, its own checkpoint lacks the generators."""
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    first = 0
    if resumes and Path("last.pt").exists():
        first, weights, state = torch.load("last.pt")
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
    for epoch in range(first, 4):
        for step, indices in enumerate(torch.randperm(160).split(8), 20 * epoch + 1):
            optimizer.zero_grad()
            model(data[indices] + torch.rand(step).mean())["loss"].backward()
            optimizer.step()
            crash_once(step, crashes)
        if resumes:
            torch.save((epoch + 1, model.state_dict(), optimizer.state_dict()), "last.pt")
    crash_once(81, crashes)


def train(loop, machine, crashes=(), **arguments):
    torch.manual_seed(0)
    random.seed(0)
    model = Model()
    kept = globals()[loop](model, torch.randn(160, 8), crashes, **arguments)
    torch.save((model.state_dict(), kept), f"{machine}.pt")


@pytest.fixture(autouse=True)
def rounds_by_steps(monkeypatch):
    monkeypatch.setattr("stretto.joined.protocol.sync.all_reduce._SECONDS_ALONE", 1e9)
    monkeypatch.setattr("stretto.joined.protocol.sync.all_reduce._MAX_STEPS_ALONE", 9)
    monkeypatch.setattr("stretto.joined.protocol.sync.all_reduce._DELAYS_ALONE", 0)
    monkeypatch.setattr("stretto.joined.machine.disk._ASKING_SECONDS", 1e9)


def compare(join, loop, crashes, verdict="after 80 steps. It matches", **arguments):
    words = [sys.executable, __file__, loop, "alone", *(f"{name}={value!r}" for name, value in arguments.items())]
    assert forked.ForkedPopen(words).wait() == 0
    Path("last.pt").unlink(missing_ok=True)
    ended = join(loop, machines=1, file=__file__, shows_all=False, crashes=crashes, **arguments)
    assert ended.code == 0
    torch.testing.assert_close(ended.saved(0), ended.saved("alone"), rtol=0, atol=0)
    assert verdict in ended.said
    return ended.said


def test_one_machine_offers_no_gradients_and_tests_no_loss(join, monkeypatch):
    monkeypatch.delattr("stretto.hooks.script.link.connection.MachineConnection.offer")
    assert RESTART not in compare(join, "plain", ())


@pytest.mark.parametrize(
    "arguments", [{"keeper": "clones", "accumulate": 2}, {"keeper": "module", "workers": 1}], ids=str
)
def test_a_loop_keeps_its_best_weights_its_average_and_its_numbers_through_three_crashes(join, arguments):
    assert compare(join, "plain", CRASHES, **arguments).count(RESTART) == 3


def test_a_trainer_keeps_its_weights_through_three_crashes(join):
    pytest.importorskip("transformers.trainer")
    assert compare(join, "trainer", CRASHES).count(RESTART) == 3


@pytest.mark.usefixtures("large_model")
def test_a_crash_inside_a_round_goes_back_to_the_last_copy(join, monkeypatch):
    def write(script, blocks, original=RunningScript.write, **options):
        if script.global_step > 45 and not script.predecessors:
            script._command.kill()
        original(script, blocks, **options)

    monkeypatch.setattr(RunningScript, "write", write)
    assert compare(join, "plain", ()).count(RESTART) == 1


def test_a_crash_inside_the_copy_of_the_optimizer_state_goes_back_to_the_copy_before(join, monkeypatch):
    def copy_state(script, offsets, *, writes, copy=RunningScript.copy_state):
        if script.global_step > 45 and not script.predecessors:
            script._command.kill()
        copy(script, offsets, writes=writes)

    monkeypatch.setattr(RunningScript, "copy_state", copy_state)
    assert compare(join, "plain", ()).count(RESTART) == 1


def test_best_weights_that_are_copied_in_place_come_back(join):
    compare(join, "plain", (71,), keeper="in place")


@pytest.mark.parametrize(("options", "restarts"), [((), 1), (("--restarts=0",), 0)])
def test_an_error_that_comes_back_ends_the_run(join, options, restarts):
    ended = join("plain", *options, machines=1, file=__file__, bug=33)
    assert ended.code == 1 and ended.said.count(RESTART) == restarts and "AssertionError" in ended.said


@pytest.mark.proof
def test_the_same_command_outlives_three_losses_of_its_machine_and_its_disk(tmp_path):
    """The second loss comes without a notice, so that only a regular backup is left."""
    bucket, disk = tmp_path / "bucket", tmp_path / "disk"
    script = [sys.executable, __file__, "plain"]
    command = [sys.executable, "-m", "stretto.cli", "join", f"--backup=file://{bucket}", "--", *script, "0"]
    environ = os.environ | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path)), "OMP_NUM_THREADS": "1"}
    subprocess.run([*script, "alone"], cwd=tmp_path, env=environ, check=True)
    saved = 0
    for step, has_notice in [(11, True), (22, False), (63, True), (None, None)]:
        shutil.rmtree(disk, ignore_errors=True)
        disk.mkdir()
        own = {"XDG_STATE_HOME": str(disk / "state"), "LOST_AT": str(step or sys.maxsize)}
        with (disk / "said").open("w") as log:
            job = subprocess.Popen(command, cwd=disk, env=environ | own, stdout=log, stderr=log)
        try:
            while job.poll() is None and not (disk / "is-lost").exists():
                time.sleep(0.05)
            while job.poll() is None and not has_notice and step_in(bucket) <= saved:
                time.sleep(0.05)
            if has_notice:
                job.terminate()
                job.wait()
        finally:
            cut_power(job)
            print(said := (disk / "said").read_text())
        assert not saved or f"and then trains on after step {saved}\n" in said
        assert step is None or saved < step_in(bucket) < 80
        saved = step_in(bucket)
    assert job.returncode == 0 and "after 80 steps. It matches" in said
    torch.testing.assert_close(torch.load(disk / "0.pt"), torch.load(tmp_path / "alone.pt"), rtol=0, atol=0)


def step_in(bucket):
    return max((backup.global_step for backup in read_backups(f"file://{bucket}")), default=0)


def cut_power(job):
    """All processes stop before any ends, so that none can react."""
    processes = [top := psutil.Process(job.pid), *top.children(recursive=True)] if job.poll() is None else []
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)
    job.wait()


def test_a_loop_around_accelerate_logs_the_true_loss_and_norm_of_the_saved_step(join):
    pytest.importorskip("accelerate")
    compare(join, "accelerated", (53,))


def test_a_loop_that_shuffles_by_itself_keeps_its_order(join):
    assert compare(join, "by_hand", (33, 50, 58)).count(RESTART) == 3


@pytest.mark.parametrize("step", [43, 58, 81])
def test_a_restarted_script_does_not_find_its_own_checkpoint(join, step):
    compare(join, "by_hand", (step,), resumes=True)


@pytest.mark.parametrize("feature", ["averages", "finds_rate"])
def test_weight_averaging_and_the_rate_finder_of_lightning_outlast_a_crash(join, feature):
    pytest.importorskip("lightning")
    said = compare(join, "lightning", (53,), "It matches", **{feature: True})
    assert "begins again" not in said


def test_weights_that_a_hook_keeps_come_back(join):
    pytest.importorskip("lightning")
    compare(join, "lightning", (53,), keeps=True)


@pytest.mark.parametrize(("loop", "package"), [("plain", "torch"), ("lightning", "lightning")])
def test_three_crashes_change_no_weight_and_append_no_line_twice(join, monkeypatch, loop, package):
    pytest.importorskip(package)
    monkeypatch.setenv("LOGS", "equal")
    assert compare(join, loop, CRASHES).count(RESTART) == 3
    assert Path("0.log").read_text() == Path("0-open.log").read_text() == Path("alone.log").read_text()


def test_a_log_whose_repeated_lines_differ_has_each_step_once(join, monkeypatch):
    monkeypatch.setenv("LOGS", "differ")
    compare(join, "plain", (43,))
    assert [int(line.split()[1]) for line in Path("0.log").read_text().splitlines()] == [*range(1, 81)]


if __name__ == "__main__":
    if sys.argv[2] != "alone" and "FORKED" in os.environ:
        from stretto.hooks.install import install

        install()  # (a fork runs no sitecustomize)
    train(*sys.argv[1:3], **{name: ast.literal_eval(value) for name, value in (x.split("=") for x in sys.argv[3:])})
