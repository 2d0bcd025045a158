"""Loops that skip, stop, look ahead or carry a state while the machines take turns. This file is also the script."""

import ast
import sys
from collections import deque

import pytest
import torch
from test_joined_runs import import_framework
from test_joined_runs import join as join
from test_turns import BATCH, COUNTS, EPOCHS, SAMPLES, STEPS, TURNS, Numbers, Tally
from test_turns import linear_rate as linear_rate
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

pytestmark = [pytest.mark.network, pytest.mark.slow]
BAD = 101
FRAMEWORKS = {"skipping_prepared": "accelerate", "manual": "lightning", "evaluating": "trainer"}


def step(model, optimizer, batch):
    optimizer.zero_grad()
    model(**batch)["loss"].backward()
    optimizer.step()
    COUNTS["steps"] += 1


def epochs(**options):
    loader = DataLoader(Numbers(), BATCH, shuffle=True, **options)
    for _ in range(EPOCHS):
        yield from loader


def skipping(model, optimizer):
    for batch in epochs():
        if BAD not in batch["index"]:
            step(model, optimizer, batch)


def skipping_prepared(model, optimizer):
    """Accelerate's loader reads one batch ahead."""
    from accelerate import Accelerator

    for batch in Accelerator(cpu=True).prepare(DataLoader(Numbers(), BATCH, shuffle=True)):
        if BAD not in batch["index"]:
            step(model, optimizer, batch)


def resuming(model, optimizer, skipped):
    for number, batch in enumerate(DataLoader(Numbers(), BATCH, shuffle=True)):
        if number >= skipped:
            step(model, optimizer, batch)


class Damaged(Numbers):
    def __getitem__(self, index):
        if index == BAD:
            raise OSError("a damaged file")
        return super().__getitem__(index)


def catching(model, optimizer):
    batches = iter(DataLoader(Damaged(), BATCH, shuffle=True))
    while COUNTS["errors"] < 10:
        try:
            step(model, optimizer, next(batches))
        except OSError:
            COUNTS["errors"] += 1
        except StopIteration:
            break


def breaking(model, optimizer):
    loader = DataLoader(Numbers(), BATCH, shuffle=True)
    for length in range(10, 16):
        for number, batch in enumerate(loader):
            if number == length:
                break
            before = model.weight.sum().item()
            step(model, optimizer, batch)
            COUNTS["first samples"] += 0 if number else round(model.weight.sum().item() - before)


def reading_ahead(model, optimizer):
    waiting = deque()
    for batch in DataLoader(Numbers(), BATCH, shuffle=True):
        waiting.append(batch)
        if len(waiting) > 2:
            step(model, optimizer, waiting.popleft())
    for batch in waiting:
        step(model, optimizer, batch)


class Stateful(DataLoader):
    def state_dict(self):
        return {}


def saving(model, optimizer):
    for batch in Stateful(Numbers(), BATCH, shuffle=True):
        step(model, optimizer, batch)


def accumulating(model, optimizer, count, **options):
    for number, batch in enumerate(epochs(**options), 1):
        model(**batch)["loss"].backward()
        if not number % count or number == STEPS:
            optimizer.step()
            optimizer.zero_grad()


def penalizing(model, optimizer):
    for number, batch in enumerate(epochs(), 1):
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        if not number % 7:
            (0 * model.weight.sum()).backward()
        optimizer.step()


def criticizing(model, optimizer, period):
    """The generator steps now and then, with what it has made for the critic."""
    model.generator = nn.Linear(1, 1)
    nn.init.zeros_(model.generator.bias)
    of_generator = torch.optim.SGD(model.generator.parameters(), 1.0)
    for number, batch in enumerate(epochs(), 1):
        fake = model.generator(batch["x"])
        step(model, optimizer, batch)
        if not number % period:
            of_generator.zero_grad()
            (-fake.mean()).backward()
            of_generator.step()


def clearing_afterward(model, optimizer, period):
    """The generator's gradients stay as they are from one of its steps to the next."""
    model.generator = nn.Linear(1, 1)
    of_generator = torch.optim.SGD(model.generator.parameters(), 1.0)
    for number, batch in enumerate(epochs(), 1):
        fake = model.generator(batch["x"])
        step(model, optimizer, batch)
        if not number % period:
            (-fake.mean()).backward()
            if (gradient := model.generator.bias.grad) is not None:
                COUNTS["largest gradient"] = max(COUNTS["largest gradient"], -gradient.item())
            of_generator.step()
            of_generator.zero_grad()


class Recomputed(nn.Sequential):
    def forward(self, x):
        return checkpoint(super().forward, x, use_reentrant=False)


def recomputing(model, optimizer):
    model.norm = Recomputed(nn.Linear(1, 1), nn.BatchNorm1d(1))
    optimizer.add_param_group({"params": model.norm.parameters()})
    for batch in epochs():
        optimizer.zero_grad()
        (model(**batch)["loss"] + 0 * model.norm(batch["x"]).sum()).backward()
        optimizer.step()


def inspecting(model, optimizer, steps, habit):
    """It has no loader, and looks at its model afterward."""
    batches = [{"index": x, "x": x[:, None].float()} for x in torch.arange(SAMPLES).split(BATCH)]
    for batch in batches[:steps]:
        step(model, optimizer, batch)
    for batch in batches[:3]:
        loss = model(**batch)["loss"]
        if habit == "fisher":
            model.zero_grad()
            loss.backward()
            COUNTS["gradient"] += model.weight.grad[batch["index"]].sum().item()
        COUNTS["loss"] += loss.item()


class Recurrent(nn.Linear):
    def __init__(self, habit):
        super().__init__(1, 1)
        self.habit = habit
        self.register_buffer("calls", torch.tensor(0))

    def forward(self, x, state):
        state = super().forward(x) + state.detach().mean().tanh()
        if self.habit == "inside":
            self.state = state.detach()
        self.calls += self.habit == "count"
        return state


def remembering(model, optimizer, habit, shuffle=False):
    model.cell = Recurrent(habit)
    state = torch.zeros(BATCH, 1)
    for batch in DataLoader(Numbers(), BATCH, shuffle=shuffle):
        state = model.cell(batch["x"], state if habit == "passed" else torch.zeros(1))
        step(model, optimizer, batch)


class Eager(torch.optim.Optimizer):
    """It counts in its group, as schedule-free optimizers do, and may fill in gradients, as Muon does."""

    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        (p,) = group["params"]
        COUNTS["counted"] = group["k"] = group["k"] + 1
        COUNTS["updates"] += p.grad is not None
        if p.grad is not None or group["fills"]:
            p.sub_(0 if p.grad is None else p.grad, alpha=group["lr"])


def optimizing(model, _, fills):
    optimizer = Eager(model.parameters(), {"lr": 1.0, "k": 0, "fills": fills})
    for batch in epochs():
        step(model, optimizer, batch)


def sharpening(model, optimizer):
    """Sharpness-aware minimization."""
    for batch in epochs():
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        model.weight.data += (shift := model.weight.grad.clone())
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        model.weight.data -= shift
        optimizer.step()


def overflowing(model, optimizer):
    scaler = torch.amp.GradScaler("cpu")
    for batch in epochs():
        optimizer.zero_grad()
        scaler.scale(model(**batch)["loss"] * (1e38 if BAD in batch["index"] else 1)).backward()
        scaler.step(optimizer)
        scaler.update()


def guarding(model, optimizer):
    scaler = torch.amp.GradScaler("cpu")
    for batch in epochs():
        optimizer.zero_grad()
        scaler.scale(model(**batch)["loss"] * (1e38 if BAD in batch["index"] else 1)).backward()
        scaler.unscale_(optimizer)
        if nn.utils.clip_grad_norm_(model.parameters(), 1e6).isfinite():
            scaler.step(optimizer)
        else:
            COUNTS["skipped"] += 1
        scaler.update()


def manual(model, optimizer, period):
    from lightning import LightningModule, Trainer

    class Task(LightningModule):
        def training_step(self, batch, number):
            first, second = self.optimizers()
            losses = {first: model(**batch)["loss"], second: -model.generator(batch["x"]).mean()}
            for one in [first] if number % period else losses:
                one.zero_grad()
                self.manual_backward(losses[one])
                one.step()

        def configure_optimizers(self):
            return optimizer, torch.optim.SGD(model.generator.parameters(), 1.0)

    model.generator = nn.Linear(1, 1)
    nn.init.zeros_(model.generator.bias)
    (task := Task()).model = model
    task.automatic_optimization = False
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    Trainer(max_epochs=EPOCHS, accelerator="cpu", **quiet).fit(task, DataLoader(Numbers(), BATCH, shuffle=True))


def evaluating(model, optimizer):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Check(TrainerCallback):
        def on_evaluate(self, *_, metrics, **__):
            assert metrics["eval_loss"] == pytest.approx(-model.weight.sum().item() / 60, rel=0.02)

    arguments = TrainingArguments(
        per_device_train_batch_size=BATCH,
        per_device_eval_batch_size=BATCH,
        num_train_epochs=EPOCHS,
        lr_scheduler_type="constant",
        max_grad_norm=1e6,
        label_names=["index"],
        eval_strategy="steps",
        eval_steps=25,
        save_steps=25,
        use_cpu=True,
        disable_tqdm=True,
    )
    data = {"train_dataset": Numbers(), "eval_dataset": Numbers()}
    Trainer(model, arguments, **data, optimizers=(optimizer, None), callbacks=[Check()]).train()


@pytest.fixture
def run(join):
    def run(loop, *options, **arguments):
        import_framework(FRAMEWORKS.get(loop))
        return join(loop, *options, file=__file__, **arguments)

    return run


def read_equal_weights(ended):
    assert ended.code == 0 and "took turns" in ended.said and "caught up" not in ended.said
    torch.testing.assert_close(weights := ended.saved(0)["weights"], ended.saved(1)["weights"], rtol=0, atol=0)
    return weights


@pytest.mark.parametrize(
    ("loop", "options", "arguments"),
    [
        ("accumulating", [], {"count": 7}),
        ("accumulating", [], {"count": 1, "num_workers": 1, "persistent_workers": True}),
        ("penalizing", ["--share=3,1"], {}),
        ("recomputing", [], {}),
        ("sharpening", [], {}),
        ("evaluating", [], {}),
    ],
    ids=str,
)
def test_each_sample_is_trained_once(run, loop, options, arguments):
    ended = run(loop, TURNS, *options, **arguments)
    assert read_equal_weights(ended)["weight"].tolist() == pytest.approx([EPOCHS] * SAMPLES, abs=1e-4)
    assert "again" not in ended.said


@pytest.mark.parametrize(
    ("loop", "passes"), [("skipping", EPOCHS), ("skipping_prepared", 1), ("catching", 1), ("overflowing", EPOCHS)]
)
def test_a_bad_batch_that_one_machine_sees_changes_only_a_neighbor(run, loop, passes):
    weight = read_equal_weights(run(loop, TURNS))["weight"]
    assert weight[BAD] == 0 and weight.ne(passes).sum() <= 2 * BATCH * passes


def test_a_loop_that_guards_the_step_of_its_scaler_skips_only_for_the_bad_batch(run):
    ended = run("guarding", TURNS)
    assert read_equal_weights(ended)["weight"][BAD] == 0 and "again" not in ended.said
    assert 0 < ended.saved(0)["skipped"] <= 2 * EPOCHS


@pytest.mark.parametrize("period", [3, 5])
def test_what_an_idle_step_shows_does_not_get_into_the_update_of_an_optimizer_that_has_rested(run, period):
    ended = run("clearing_afterward", TURNS, period=period)
    read_equal_weights(ended)
    assert ended.saved(0)["largest gradient"] == pytest.approx(1)


def test_a_loop_that_only_seems_to_draw_ahead_ends_the_turns_of_its_pass(run):
    assert "stop taking turns" in run("resuming", TURNS, skipped=1).said


def test_a_loop_that_counts_off_its_first_batches_trains_the_others_once(run):
    weight = read_equal_weights(run("resuming", TURNS, skipped=20))["weight"]
    assert weight.eq(1).sum() == weight.sum() == SAMPLES - 20 * BATCH


def test_a_pass_does_not_inherit_the_turn_in_which_the_loop_has_left_the_one_before(run):
    assert run("breaking", TURNS).saved(0)["first samples"] == 6 * BATCH


@pytest.mark.parametrize(("loop", "period"), [("criticizing", 3), ("manual", 1), ("manual", 3)])
def test_an_optimizer_that_steps_now_and_then_keeps_its_part_of_the_updates(run, loop, period):
    weights = read_equal_weights(run(loop, TURNS, period=period))
    assert weights["weight"].eq(EPOCHS).all()
    assert weights["generator.bias"].item() == pytest.approx(STEPS / period, rel=0.2)


@pytest.mark.parametrize(("loop", "reason"), [("reading_ahead", "several batches ahead"), ("saving", "its position")])
def test_turns_are_refused_if_they_would_lose_batches(run, loop, reason):
    ended = run(loop, TURNS)
    assert ended.code == 2 and reason in ended.said


@pytest.mark.parametrize(("habit", "shuffle"), [("inside", False), ("inside", True), ("passed", False)])
def test_a_state_that_goes_from_batch_to_batch_is_noticed(run, habit, shuffle):
    assert ("sequences" in run("remembering", TURNS, habit=habit, shuffle=shuffle).said) != shuffle


def test_a_model_that_counts_in_a_buffer_gets_all_calls(run):
    assert read_equal_weights(run("remembering", TURNS, habit="count"))["cell.calls"] == STEPS // EPOCHS


def test_a_parameter_group_counts_only_its_updates(run):
    saved = run("optimizing", TURNS, fills=False).saved(0)
    assert saved["counted"] == saved["updates"] < 0.6 * STEPS


def test_an_optimizer_that_needs_no_gradients_ends_the_turns(run):
    assert "since the optimizer changes weights" in run("optimizing", TURNS, fills=True).said


@pytest.mark.parametrize("habit", ["loss", "fisher"])
def test_a_loop_without_a_loader_sees_true_values_after_its_training(run, habit):
    saved = run("inspecting", TURNS, steps=30, habit=habit).saved(0)
    assert saved["loss"] == saved.get("gradient", saved["loss"]) == -3 * BATCH


if __name__ == "__main__":
    from stretto.hooks.install import install

    install()  # (a fork runs no sitecustomize)
    torch.manual_seed(0)
    tally = Tally()
    given = {name: ast.literal_eval(text) for name, text in (x.split("=", 1) for x in sys.argv[3:])}
    globals()[sys.argv[1]](tally, torch.optim.SGD(tally.parameters(), 1.0), **given)
    torch.save({"weights": tally.state_dict(), **COUNTS}, f"{sys.argv[2]}.pt")
