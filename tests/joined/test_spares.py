"""The default lets one machine train alone, and a spare carries on after it. This file is also the script.

The clock decides nothing here: each test says which choice is the faster one.
"""

import ast
import os
import random
import signal
import sys
import time
from pathlib import Path

import pytest
import torch
from support import forked, scripted_policy
from support.divided_data import Endless
from test_joined_runs import import_framework
from test_joined_runs import join as join
from test_parked_weights import large_model as large_model
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from stretto.joined.machine.disk import ThisDisk
from stretto.joined.machine.spare_copies import SpareCopies
from stretto.joined.protocol.divisions.shared_steps import SharedSteps

pytestmark = [pytest.mark.network, pytest.mark.slow]
ALONE = "machine 0 trains alone"
STEPS = 120


def wait_for(name):
    deadline = time.monotonic() + 60
    while not Path(name).exists():
        assert time.monotonic() < deadline, f"{name} has not come"
        time.sleep(0.02)


def disturb(step, fault, machine):
    if step == 95 and fault and machine != "alone" and not Path("disturbed").exists():
        if fault == "bug" or (fault == "broken" and machine == "0"):
            raise RuntimeError("it fails each time")
        os.mkfifo("disturbed")  # (no hook follows that)
        if fault == "machine":
            wait_for("copied")
            os.kill(os.getppid(), signal.SIGKILL)
        if fault in ("machine", "script"):
            os.kill(os.getpid(), signal.SIGKILL)


def save_and_rotate(step, machine):
    (folder := Path(f"out-{machine}")).mkdir(exist_ok=True)
    torch.save(step, folder / f"step-{step}.pt")
    torch.save(step, folder / "last.pt")
    (folder / f"step-{step - 30}.pt").unlink(missing_ok=True)


class Model(nn.Sequential):
    def forward(self, x):
        return {"loss": (super().forward(x) - x).square().mean()}


class Shuffled:
    """Draws from Python's generator when a pass begins, and from PyTorch's for each index if it ``is_lazy``."""

    def __init__(self, size, *, is_lazy=False):
        self.size, self.is_lazy = size, is_lazy

    def __len__(self):
        return self.size

    def __iter__(self):
        left = random.sample(range(self.size), self.size)
        while left:
            yield left.pop(int(torch.randint(len(left), ())) if self.is_lazy else -1)


class Stream(IterableDataset):
    def __init__(self, data):
        self.data = data

    def __iter__(self):
        return (self.data[index] for index in Shuffled(len(self.data)))


class Noisy:
    def __init__(self, data):
        self.data, self.generators = data, [torch.Generator().manual_seed(1)]

    def __len__(self):
        return len(self.data)

    def __getitem__(self, index):
        return self.data[index] + torch.rand((), generator=self.generators[0])


def make_loader(data, size, order, workers=0):
    if order in ("sampler", "lazy"):
        return DataLoader(data, size, sampler=Shuffled(len(data), is_lazy=order == "lazy"), num_workers=workers)
    if order == "stream":
        return DataLoader(Stream(data), size, num_workers=workers)
    kind = Endless if order == "endless" else DataLoader
    return kind(Noisy(data) if order == "noisy" else data, size, shuffle=True, num_workers=workers)


def plain(model, data, on_step, accumulate=1, workers=0, order=""):
    """Two epochs of 60 steps."""
    optimizer = torch.optim.Adam(model.parameters(), 0.003)
    loader = make_loader(data, 32 // accumulate, order, workers)
    losses = []
    for _ in range(2):
        for x in loader:
            loss = model(x)["loss"]
            loss.backward()
            losses.append(loss.item() * len(x))
            if not len(losses) % accumulate:
                optimizer.step()
                optimizer.zero_grad()
                on_step(len(losses) // accumulate)
    return losses


def trainer(model, data, on_step, accumulate=1):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Steps(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            on_step(state.global_step)

    arguments = TrainingArguments(
        per_device_train_batch_size=32 // accumulate,
        gradient_accumulation_steps=accumulate,
        num_train_epochs=2,
        learning_rate=0.003,
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
    )
    Trainer(model, arguments, train_dataset=[{"x": x} for x in data], callbacks=[Steps()]).train()


def lightning(model, data, on_step, accumulate=1, order=""):
    from lightning import LightningModule, Trainer

    class Task(LightningModule):
        def training_step(self, x):
            return self.model(x)["loss"]

        def on_train_batch_end(self, *_):
            on_step(self.global_step)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.003)

    (task := Task()).model = model
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    fit = Trainer(max_epochs=2, accelerator="cpu", accumulate_grad_batches=accumulate, **quiet).fit
    fit(task, make_loader(data, 32 // accumulate, order))


def train(
    loop, machine, *, is_random=False, fault="", saves=False, logs=False, awaits_spare=False, noise=0.0, **arguments
):
    def on_step(step):
        if saves and step in (20, 50, 80):
            save_and_rotate(step, machine)
        if logs:
            print(step, file=log, flush=True)
            with open("appended.log", "a") as appended:
                print(step, file=appended)
        disturb(step + 65 * logs, fault, machine)
        if awaits_spare and machine == "1" and Path("called").exists():
            Path("restarted").touch()
        elif awaits_spare and machine == "0" and step > 52 and not Path("admitted").exists():
            wait_for("restarted")
            time.sleep(0.1 * 1.04 ** (step - 52))  # (a busy machine needs longer for the replay)

    log = open("open.log", "w") if logs else None  # noqa: SIM115
    torch.manual_seed(0)
    random.seed(0)
    middle = [nn.BatchNorm1d(8), nn.Dropout(0.2)] if is_random else []
    model = Model(nn.Linear(8, 8), *middle, nn.Tanh(), nn.Linear(8, 8))
    if noise and machine == "1":
        model[0].weight.register_hook(lambda gradient: gradient + noise)
    losses = globals()[loop](model, torch.randn(1920, 8), on_step, **arguments)
    torch.save({"weights": model.state_dict(), "losses": losses}, f"{machine}.pt")


@pytest.fixture(autouse=True)
def choose(monkeypatch):
    """Return a function that says from which step on one machine is faster, and from which one on sharing is."""
    plan = {"alone": 0, "shared": STEPS + 1}

    def plan_round(*args, original=SharedSteps.plan):
        planned = original(*args)
        if planned.state.use.calls:
            Path("called" if planned.state.use.trainer is not None else "admitted").touch()
        return planned

    def fetch(self, source, original=SpareCopies._fetch):
        original(self, source)
        if self.latest is not None:
            Path("copied").touch()

    monkeypatch.setattr(SharedSteps, "plan", plan_round)
    monkeypatch.setattr(SpareCopies, "_fetch", fetch)
    scripted_policy.follow(monkeypatch, lambda step: "alone" if plan["alone"] <= step < plan["shared"] else "steps")
    return plan.update


def compare(join, loop, *options, result=0, machines=2, **arguments):
    """A script with batch norm and dropout must get its own bits and losses. Any other may differ by float error."""
    import_framework(loop)
    words = [sys.executable, __file__, loop, "alone", *(f"{name}={value!r}" for name, value in arguments.items())]
    assert forked.ForkedPopen(words).wait() == 0
    ended = join(loop, *options, machines=machines, chooses=True, file=__file__, shows_all=False, **arguments)
    assert ended.code == 0 and f"after {STEPS} steps" in ended.said and "It matches" in ended.said
    if arguments.get("is_random"):
        torch.testing.assert_close(ended.saved(result), ended.saved("alone"), rtol=0, atol=0)
    torch.testing.assert_close(ended.saved(result)["weights"], ended.saved("alone")["weights"], rtol=0, atol=1e-5)
    return ended


def test_a_choice_before_the_first_slice_keeps_the_scripts_bits_and_losses(join):
    said = compare(join, "plain", is_random=True, workers=2).said
    assert ALONE in said and "slice" not in said and not Path("1.pt").exists()


@pytest.mark.parametrize("accumulate", [1, 2])
def test_no_gradient_travels_before_the_choice(join, large_model, monkeypatch, accumulate):
    monkeypatch.delattr("stretto.joined.protocol.sync.sum_plans.SumPlans._make_plan")
    monkeypatch.delattr("stretto.joined.machine.model.Model.exchange")
    assert ALONE in compare(join, "plain", is_random=True, accumulate=accumulate, machines=3).said


@pytest.mark.parametrize(("accumulate", "noise"), [(1, 0.0), (2, 1e-9)])
def test_machines_that_have_begun_apart_can_share_their_steps(join, choose, accumulate, noise):
    choose(alone=STEPS + 1)
    ended = compare(join, "plain", accumulate=accumulate, noise=noise)
    assert ended.has_one_model() and ALONE not in ended.said and "2 machines" in ended.said


@pytest.mark.parametrize(("fault", "result"), [("script", 0), ("machine", 1), ("broken", 1)])
def test_the_run_survives_its_only_trainer_with_the_scripts_bits(join, fault, result):
    said = compare(join, "plain", is_random=True, fault=fault, result=result).said
    assert ("machine 1 continues from the last copy" in said) == (result == 1)


@pytest.mark.sampled(2, among="plain-(lazy|endless)")
@pytest.mark.parametrize("order", ["endless", "lazy", "stream", "noisy"])
@pytest.mark.parametrize("loop", ["plain", "lightning"])
def test_the_trainer_and_the_spare_after_it_draw_the_scripts_own_numbers(join, loop, order):
    said = compare(join, loop, is_random=True, fault="machine", result=1, order=order).said
    assert ALONE in said and "begins again" not in said


@pytest.mark.sampled(1, among="sampler")
@pytest.mark.parametrize("order", ["sampler", "endless", "stream"])
def test_a_spare_that_comes_back_inside_an_epoch_has_the_trainers_order(join, choose, large_model, order):
    choose(shared=20)
    ended = join("plain", chooses=True, file=__file__, awaits_spare=True, order=order, accumulate=2)
    assert "machine 1 has caught up" in ended.said and "It matches" in ended.said
    torch.testing.assert_close(ended.saved(0)["weights"], ended.saved(1)["weights"], rtol=0, atol=0)


def test_a_spare_has_the_trainers_files_and_none_of_their_earlier_versions(join, monkeypatch):
    def mirror_now(self, statuses, state, original=ThisDisk.on_statuses):
        original(self, statuses, state)
        if state.use.is_spare(self._machine):
            self._result.mirror(self._machine, 0)

    monkeypatch.setattr(ThisDisk, "on_statuses", mirror_now)
    compare(join, "plain", "--output=out-{machine}", saves=True)
    assert sorted(path.name for path in Path("out-1").rglob("*.pt")) == ["last.pt", "step-80.pt"]
    assert torch.load("out-1/last.pt") == 80


def test_an_error_of_the_script_is_tried_on_only_one_spare(join):
    ended = join("plain", machines=3, chooses=True, file=__file__, fault="bug")
    assert ended.code == 1 and ended.said.count("continues from the last copy") == 1


@pytest.mark.sampled(2, among="plain.*accumulate|lightning")
@pytest.mark.parametrize(
    ("loop", "arguments"),
    [("plain", {"accumulate": 2}), ("plain", {"workers": 2}), ("trainer", {"accumulate": 2}), ("lightning", {})],
    ids=str,
)
def test_a_spare_continues_a_run_that_has_shared_its_first_steps(join, choose, loop, arguments):
    choose(alone=30)
    assert ALONE in compare(join, loop, fault="machine", result=1, **arguments).said


@pytest.mark.sampled(1, among="plain-{}")
@pytest.mark.parametrize(
    ("loop", "arguments"),
    [("plain", {}), ("plain", {"workers": 2}), ("trainer", {}), ("lightning", {"accumulate": 2})],
    ids=str,
)
def test_the_spares_come_back_when_sharing_gets_faster(join, choose, large_model, loop, arguments):
    choose(shared=20)
    ended = compare(join, loop, awaits_spare=True, **arguments)
    assert ALONE in ended.said and "machine 1 has caught up" in ended.said and ended.has_one_model()


def test_a_spare_that_comes_back_leaves_the_logs_of_a_restarted_trainer_whole(join, choose):
    choose(shared=31)
    said = compare(join, "plain", awaits_spare=True, logs=True, fault="script").said
    steps = [str(step + 1) for step in range(STEPS)]
    assert "replays its" in said and "machine 1 has caught up" in said
    assert Path("open.log").read_text().split() == steps and Path("appended.log").read_text().split() == 2 * steps


@pytest.mark.sampled(2, among="trainer-1|lightning-2")
@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize("loop", ["trainer", "lightning"])
def test_a_framework_that_stays_on_one_machine_keeps_its_bits(join, loop, accumulate):
    assert ALONE in compare(join, loop, is_random=True, accumulate=accumulate).said


if __name__ == "__main__":
    if sys.argv[2] != "alone":
        from stretto.hooks.install import install

        install()  # (a fork runs no sitecustomize)
    train(*sys.argv[1:3], **{name: ast.literal_eval(text) for name, text in (x.split("=", 1) for x in sys.argv[3:])})
