"""Machines take turns at whole batches, and each loop keeps its own count. This file is also the script.

The model has one weight for each sample, which a step of SGD raises by 1. So the weights count what was trained.
"""

import ast
import itertools
import os
import random
import signal
import sys
import time
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import torch
from support import scripted_policy
from test_joined_runs import import_framework
from test_joined_runs import join as join
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset

from stretto.hooks.frameworks.foreign_optimizers import _StandIn
from stretto.hooks.script.optimizers.larger_batches import scale_settings

pytestmark = pytest.mark.network
slow = pytest.mark.slow
TURNS = "--divide=turns"
SAMPLES = 239  # The last batch is short.
BATCH = 4
EPOCHS = 2
STEPS = 120
COUNTS = Counter()


class Numbers(Dataset):
    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        COUNTS["loaded"] += 1
        return {"index": index, "x": torch.tensor([float(index)])}


class Stream(IterableDataset):
    def __iter__(self):
        return map(Numbers().__getitem__, range(SAMPLES))


@torch.compiler.disable
def count_call(trains):
    COUNTS["computed"] += trains


class Tally(nn.Module):
    returns_mean = False

    def __init__(self, has_norm=True):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(SAMPLES))
        self.norm = nn.BatchNorm1d(1, affine=False) if has_norm else nn.Identity()

    def forward(self, index, x):
        count_call(self.training)
        self.norm(x)
        # A model that returns a sum gets no slices.
        total = -self.weight[index].mean() if self.returns_mean else -self.weight[index].sum()
        return {"loss": total, "x": x + 0 * self.weight[index, None]}


def prefetch(loader):
    batches = iter(loader)
    batch = next(batches)
    for following in batches:
        yield batch
        batch = following
    yield batch


def plain(model, on_step, *, accumulate=1, workers=0, habit=""):
    data = Stream() if habit == "stream" else Numbers()
    loader = DataLoader(data, BATCH, shuffle=habit != "stream", num_workers=workers)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    scaler = torch.amp.GradScaler("cpu", growth_interval=7, enabled=habit == "scaler")
    forward = torch.compile(model, backend="eager") if habit == "compile" else model
    own_generator = random.Random(0)
    passes = (prefetch(loader) if habit == "prefetch" else loader for _ in range(EPOCHS))
    batches = (
        itertools.islice(itertools.cycle(loader), STEPS) if habit == "cycle" else itertools.chain.from_iterable(passes)
    )
    for number, batch in enumerate(batches, 1):
        assert batch["x"].flatten().equal(batch["index"].float())
        if habit == "noise":
            batch["x"] += torch.rand(()) + random.random() + np.random.rand()
        elif habit == "generator":
            batch["x"] += own_generator.random()
        elif habit == "evaluate":
            with torch.no_grad():
                assert model.eval()(**batch)["loss"] == -model.weight[batch["index"]].sum()
            model.train()
        outputs = forward(**batch)
        assert outputs["x"].equal(batch["x"])
        outputs["x"].add_(1)
        COUNTS["samples"] += len(batch["x"])
        scaler.scale(outputs["loss"]).backward()
        if not number % accumulate:
            scaler.unscale_(optimizer)
            assert nn.utils.clip_grad_norm_(model.parameters(), 1e6) < 10 and model.weight.grad is not None
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad(set_to_none=habit != "zeros")
            on_step()


def counting(model, on_step):
    """It asserts nothing, so it also suits slices and replays."""
    model.returns_mean = True
    loader = DataLoader(Numbers(), BATCH, shuffle=True)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    for _ in range(EPOCHS):
        for batch in loader:
            optimizer.zero_grad()
            (model(**batch)["loss"] * len(batch["x"])).backward()
            optimizer.step()
            on_step()


def foreign(model, on_step):
    model.optimizer = _StandIn()
    counting(model, on_step)


def indexing(model, on_step, habit=""):
    """It has no loader."""
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    scaler = torch.amp.GradScaler("cpu", growth_interval=7, enabled=habit == "scaler")
    for _ in range(EPOCHS):
        for index in torch.randperm(SAMPLES).split(BATCH):
            outputs = model(index, index[:, None].float())
            loss = outputs["loss"] + (int(sys.argv[2]) if habit == "own data" else 0)
            optimizer.zero_grad()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            COUNTS["loss"] += loss.item()
            on_step()


def gan(model, on_step):
    """The critic has a gradient penalty, and both networks have an optimizer."""
    model.critic = critic = nn.Sequential(nn.Linear(1, 4), nn.Tanh(), nn.Linear(4, 1))
    of_critic, of_model = torch.optim.Adam(critic.parameters()), torch.optim.SGD([model.weight], 1.0)
    loader = DataLoader(Numbers(), BATCH, shuffle=True)
    for _ in range(EPOCHS):
        for batch in loader:
            mixed = model(**batch)["x"] * torch.rand(()) / SAMPLES
            (slope,) = torch.autograd.grad(critic(mixed).sum(), mixed, create_graph=True)
            assert slope.any()
            of_critic.zero_grad()
            (critic(batch["x"]).mean() + slope.square().mean()).backward()
            of_critic.step()
            outputs = model(batch["index"], noise := torch.randn_like(batch["x"]))
            assert outputs["x"].equal(noise)
            of_model.zero_grad()
            (outputs["loss"] + critic(outputs["x"]).mean()).backward()
            of_model.step()
            on_step()
    COUNTS["computed"] //= 2


def accelerate(model, on_step, accumulate=1):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=accumulate)
    loader = DataLoader(Numbers(), BATCH, shuffle=True)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), accumulate), loader)
    for _ in range(EPOCHS):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                on_step()


def trainer(model, on_step, accumulate=1):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Steps(TrainerCallback):
        def on_step_end(self, *_, **__):
            on_step()

    arguments = TrainingArguments(
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=accumulate,
        num_train_epochs=EPOCHS,
        optim="sgd",
        learning_rate=float(accumulate),
        lr_scheduler_type="constant",
        max_grad_norm=1e6,
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
    )
    Trainer(model, arguments, train_dataset=Numbers(), callbacks=[Steps()]).train()


def lightning(model, on_step, accumulate=1):
    from lightning import LightningModule, Trainer

    class Task(LightningModule):
        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def on_train_batch_end(self, _, __, index):
            if not (index + 1) % accumulate:
                on_step()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), float(accumulate))

    (task := Task()).model = model
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    fit = Trainer(max_epochs=EPOCHS, accelerator="cpu", accumulate_grad_batches=accumulate, **quiet).fit
    fit(task, DataLoader(Numbers(), BATCH, shuffle=True))


def train(loop, machine, *, has_norm=True, killed_at=0, waits_from=STEPS, **arguments):
    def on_step():
        COUNTS["steps"] += 1
        if machine == "1" and COUNTS["steps"] == killed_at and not Path("killed").exists():
            os.mkfifo("killed")  # (no hook follows that)
            os.kill(os.getpid(), signal.SIGKILL)
        if machine == "0" and COUNTS["steps"] > waits_from and not Path("admitted").exists():
            time.sleep(0.2)  # (a start and a replay are quicker than the steps that are left)

    torch.manual_seed(0)
    model = Tally(has_norm)
    globals()[loop](model, on_step, **arguments)
    torch.save({"weights": model.state_dict(), **COUNTS}, f"{machine}.pt")


@pytest.fixture(autouse=True)
def linear_rate(monkeypatch):
    """An update of N batches has N times the rate from the start, and the clock deals no turns."""
    scale = "stretto.hooks.script.optimizers.learning_rates.scale_settings"
    monkeypatch.setattr(scale, lambda _, group, batches: {"lr": group["lr"] * batches})
    monkeypatch.setattr("stretto.hooks.script.rank.warm_up", lambda batches, _: batches)
    monkeypatch.setattr("stretto.joined.protocol.divisions.dealing.NOISE_SECONDS", 1e3)


@pytest.fixture
def run(join, monkeypatch):
    from stretto.joined.protocol.reporting.notices import Notices

    def on_round(self, before, plan, *args, original=Notices.on_round):
        if plan.admitted:
            Path("admitted").touch()
        for machine in plan.admitted:
            Path(f"admitted-{machine}").touch()
        original(self, before, plan, *args)

    def run(loop, *options, **arguments):
        import_framework(loop)
        return join(loop, *options, file=__file__, **arguments)

    monkeypatch.setattr(Notices, "on_round", on_round)
    return run


def assert_each_sample_once(ended, machines=2, steps=STEPS):
    assert ended.code == 0 and "missed no sample" in ended.said and "again" not in ended.said
    for machine in range(machines):
        saved = ended.saved(machine)
        assert saved["steps"] == steps
        torch.testing.assert_close(saved["weights"]["weight"], torch.full([SAMPLES], float(EPOCHS)))
        torch.testing.assert_close(saved["weights"], ended.saved(0)["weights"], rtol=0, atol=0)


def test_each_machine_loads_and_computes_its_part_and_each_loop_counts_all(run):
    assert_each_sample_once(ended := run("plain", TURNS, machines=3), machines=3)
    for saved in map(ended.saved, range(3)):
        assert saved["samples"] == EPOCHS * SAMPLES and saved["loaded"] < SAMPLES
        assert saved["weights"]["norm.num_batches_tracked"] <= saved["computed"] < 0.4 * STEPS
    assert "took turns from step 3 on" in ended.said and "It matches" not in ended.said


@slow
@pytest.mark.parametrize("habit", ["noise", "evaluate", "stream", "compile"])
def test_the_habits_of_a_loop_change_neither_the_model_nor_the_savings(run, habit):
    assert_each_sample_once(ended := run("plain", TURNS, habit=habit))
    assert ended.saved(1)["computed"] < 0.6 * STEPS


@slow
def test_a_loop_that_draws_a_batch_ahead_trains_each_once(run):
    saved = run("plain", TURNS, habit="prefetch").saved(1)
    assert saved["weights"]["weight"].eq(EPOCHS).all() and saved["computed"] < 0.6 * STEPS


@slow
def test_scripts_without_a_loader_whose_first_losses_differ_keep_their_own_data(run):
    assert "draws or generates data of its own" in run("indexing", habit="own data").said


@slow
def test_a_loop_without_a_loader_catches_up_and_has_a_loss_of_the_right_size(run):
    ended = run("indexing", TURNS, killed_at=20, waits_from=20)
    saved = ended.saved(1)
    assert "machine 1 has caught up" in ended.said and "again" not in ended.said
    assert saved["weights"]["weight"].lt(EPOCHS).sum() <= 4 * BATCH  # (the last cycle may lack its update)
    assert saved["loss"] == pytest.approx(-SAMPLES, rel=0.1)


@slow
def test_a_call_with_other_inputs_is_computed_and_batch_norm_does_not_count_it(run):
    assert_each_sample_once(ended := run("plain", TURNS, habit="generator"))
    saved = ended.saved(0)
    assert saved["computed"] == STEPS and saved["weights"]["norm.num_batches_tracked"] < 0.6 * STEPS
    assert "Turns save little time" in ended.said


@slow
@pytest.mark.parametrize(
    ("loop", "arguments"),
    [
        pytest.param("plain", {"workers": 2}, marks=pytest.mark.proof),
        ("plain", {"accumulate": 2, "habit": "scaler"}),
        ("plain", {"accumulate": 2, "habit": "noise", "workers": 1}),
        ("gan", {}),
        ("indexing", {"habit": "scaler"}),
        ("accelerate", {}),
        ("trainer", {"accumulate": 2}),
        *(pytest.param(loop, {"accumulate": 2}, marks=pytest.mark.proof) for loop in ("accelerate", "lightning")),
    ],
    ids=str,
)
def test_each_kind_of_loop_takes_turns(run, loop, arguments):
    assert_each_sample_once(ended := run(loop, TURNS, **arguments), steps=STEPS // arguments.get("accumulate", 1))
    assert ended.saved(1)["computed"] < 0.65 * STEPS


@slow
@pytest.mark.parametrize(
    ("loop", "arguments"),
    [("plain", {"habit": "scaler"}), ("plain", {"habit": "zeros"}), ("trainer", {}), ("lightning", {})],
    ids=str,
)
def test_a_faster_machine_adds_up_its_turns(run, loop, arguments):
    assert_each_sample_once(ended := run(loop, TURNS, "--share=3,1", **arguments))
    assert ended.saved(0)["computed"] > 2 * ended.saved(1)["computed"]


@slow
def test_a_lost_script_costs_a_few_batches_and_the_run_counts_them(run):
    ended = run("counting", TURNS, "--restarts=1", machines=3, killed_at=20, waits_from=20)
    weights = ended.saved(0)["weights"]["weight"]
    missed = int((weights < EPOCHS - 0.01).sum())
    assert ended.code == 0 and 0 < missed <= 3 * BATCH and f"missed about {missed} samples" in ended.said
    assert "machine 1 has caught up" in ended.said and ended.saved(1)["weights"]["weight"].equal(weights)


@slow
def test_with_local_steps_each_batch_is_trained_by_one_machine(run):
    ended = run("plain", TURNS, "--strategy=local_sgd(4)")
    weights = ended.saved(0)["weights"]["weight"]
    common_samples = 3 * BATCH - 1
    assert weights.min() == pytest.approx(1) and weights.sum() == pytest.approx(SAMPLES + common_samples)
    assert ended.saved(1)["weights"]["weight"].equal(weights)


@slow
def test_a_script_that_keeps_its_batches_starts_again_without_turns(run):
    ended = run("plain", TURNS, habit="cycle")
    assert "itertools.cycle()" in ended.said and "start again without turns" in ended.said
    torch.testing.assert_close(ended.saved(0)["weights"]["weight"], torch.full([SAMPLES], float(EPOCHS)))


@slow
def test_a_returning_script_gets_the_momentum_that_only_turns_give_its_optimizer(run, monkeypatch):
    monkeypatch.setattr("stretto.hooks.script.optimizers.learning_rates.scale_settings", scale_settings)
    monkeypatch.delattr("stretto.joined.protocol.sync.all_reduce._blame_drift")  # Unequal weights end the run.
    ended = run("counting", TURNS, machines=3, killed_at=20, waits_from=20)
    assert ended.code == 0 and "machine 1 has caught up" in ended.said


@slow
def test_an_optimizer_of_keras_is_refused_since_its_closure_would_update_in_each_step(run):
    ended = run("foreign", TURNS)
    assert ended.code and "cannot take turns, since the optimizer is one of Keras" in ended.said


@pytest.fixture
def default(monkeypatch):
    """Turns pay from step 16 on, and shared steps beat one machine."""
    scripted_policy.follow(monkeypatch, lambda step: "turns" if step >= 16 else "steps")


@slow
@pytest.mark.sampled(2, among="counting|trainer")
@pytest.mark.parametrize("loop", ["counting", "trainer", "lightning"])
def test_steps_that_cannot_be_shared_begin_on_one_machine_and_go_on_with_turns(run, default, loop):
    assert_each_sample_once(ended := run(loop, "--fastest", waits_from=20))
    assert ended.said.index("machine 0 trains alone") < ended.said.index("the machines take turns")


@slow
@pytest.mark.parametrize(
    ("loop", "arguments"),
    [("counting", {}), *((x, {"accumulate": 2}) for x in ("plain", "accelerate", "trainer", "lightning"))],
    ids=str,
)
def test_shared_steps_change_to_turns_and_back_without_a_restart(run, default, monkeypatch, loop, arguments):
    steps = STEPS // arguments.get("accumulate", 1)
    scripted_policy.follow(monkeypatch, lambda step: "turns" if 16 <= step < steps // 2 else "steps")
    assert_each_sample_once(ended := run(loop, "--fastest", has_norm=False, **arguments), steps=steps)
    assert ended.said.index("the machines take turns") < ended.said.index("stop taking turns")


if __name__ == "__main__":
    from stretto.hooks.install import install

    install()  # (a fork runs no sitecustomize)
    train(*sys.argv[1:3], **{name: ast.literal_eval(text) for name, text in (x.split("=", 1) for x in sys.argv[3:])})
