"""A rank measures the gradient noise of a loop whose noise is known. This file is also the script.

Each sample's gradient is one fixed vector plus noise, whatever the weights. So the weights add up what was trained.
"""

import ast
import sys

import pytest
import torch
from support import scripted_policy
from test_joined_runs import join as join
from torch import nn
from torch.utils.data import DataLoader

from stretto.hooks.settings import Options
from stretto.joined.protocol.divisions import measuring
from stretto.joined.protocol.reporting.sync_modes import summarize_model
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.sharing import Sharing

pytestmark = [pytest.mark.network, pytest.mark.slow]
WIDTH = 400
BATCH = 4
STEPS = 200


class Linear(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(WIDTH))

    def forward(self, x):
        return -(x @ self.weight)


class Derived(torch.optim.SGD):
    def step(self, closure=None):
        return super().step(closure)


def train(_, machine, noise_scale, habit=""):
    torch.manual_seed(0)
    samples = 1 + (noise_scale * BATCH) ** 0.5 * torch.randn(STEPS * BATCH, WIDTH)
    model = Linear()
    optimizer = torch.optim.SGD(model.parameters(), 1.0, momentum=0.99 if habit == "momentum" else 0)
    if habit == "subclass":  # The hooks then see two steps, one inside the other.
        optimizer = Derived(model.parameters(), 1.0)
    scaler = torch.amp.GradScaler("cpu", growth_interval=7, init_scale=1.0, enabled=habit == "scaler")
    norms = []
    for x in DataLoader(samples, BATCH, shuffle=True):

        def compute(x=x):
            optimizer.zero_grad()
            scaler.scale(model(x).mean()).backward()

        if habit == "closure":
            optimizer.step(compute)
            continue
        compute()
        if habit == "clip":
            clipped = [nn.utils.clip_grad_norm_(model.parameters(), limit).item() for limit in (1.0, 5.0)]
            norms.append([*clipped, model.weight.grad.norm().item()])
        scaler.step(optimizer)
        scaler.update()
    torch.save({"weights": model.state_dict(), "norms": torch.tensor(norms)}, f"{machine}.pt")


@pytest.fixture
def run(join, monkeypatch, tmp_path):
    """Return the end of a run, and the last noise scale that it knew."""

    def measure_noise(*args, original=measuring.measure_noise):
        found = original(*args)
        if found[0] is not None:
            with (tmp_path / "noise").open("a") as file:
                print(found[0], file=file)
        return found

    def run(*options, **arguments):
        (tmp_path / "noise").write_text("nan\n")
        ended = join("train", *options, file=__file__, **arguments)
        assert ended.code == 0
        return ended, float((tmp_path / "noise").read_text().split()[-1])

    monkeypatch.setattr(measuring, "measure_noise", measure_noise)
    return run


def test_the_result_of_turns_also_names_the_measurements_before_them():
    state = RunState(global_step=900, sharing=Sharing(turns_since=600, has_paired_batches=True))
    config = RunConfig(options=Options(), machines=2)
    said = summarize_model(state, config, has_all_data=True, explains=True)
    assert "took turns from step 600" in said and "combined two batches" in said


@pytest.mark.sampled(4, among="scaler|alone-subclass")
@pytest.mark.parametrize(
    ("way", "habit"),
    [
        *((way, "scaler") for way in ("alone", "steps", "turns")),
        ("alone", "closure"),
        ("turns", "closure"),
        ("alone", "subclass"),
        ("steps", "subclass"),
    ],
)
def test_each_division_finds_the_noise_scale(run, monkeypatch, way, habit):
    scripted_policy.follow(monkeypatch, lambda _: way, needs_noise=True)
    ended, found = run("--divide=turns" if way == "turns" else "--fastest", noise_scale=3, habit=habit)
    assert found == pytest.approx(3, rel=0.25)
    assert ("combined two batches" in ended.said) == (way == "alone")


def test_a_pair_of_noisy_batches_loses_neither_of_them(run, monkeypatch):
    scripted_policy.follow(monkeypatch, lambda _: "alone", needs_noise=True)
    ended, _ = run("--fastest", noise_scale=30)
    train("", "alone", 30)
    joined, alone = (ended.saved(name)["weights"]["weight"] for name in (0, "alone"))
    assert not joined.equal(alone) and (joined - alone).norm() < 0.02 * alone.norm()


def test_a_run_that_needs_no_noise_keeps_the_bits_of_the_script(run, monkeypatch):
    scripted_policy.follow(monkeypatch, lambda _: "alone")
    ended, _ = run("--fastest", noise_scale=3)
    train("", "alone", 3)
    assert ended.saved(0)["weights"]["weight"].equal(ended.saved("alone")["weights"]["weight"])


def test_steps_without_an_update_show_the_norms_before_and_after_each_clipping(run):
    """Machine 0 has one turn in a cycle, and machine 1 adds up three."""
    ended, _ = run("--divide=turns", "--share=1,3", noise_scale=0.01, habit="clip")
    expected = torch.tensor([WIDTH**0.5, 1, 1]).expand(STEPS, 3)
    for machine in (0, 1):
        torch.testing.assert_close(ended.saved(machine)["norms"], expected, rtol=0.05, atol=0)


def test_forced_turns_warn_of_an_optimizer_without_a_rule(run):
    ended, _ = run("--divide=turns", noise_scale=3, habit="momentum")
    assert "turns may harm this run, since the optimizer" in ended.said


if __name__ == "__main__":
    from stretto.hooks.install import install

    install()  # (a fork runs no sitecustomize)
    train(*sys.argv[1:3], **{name: ast.literal_eval(text) for name, text in (x.split("=", 1) for x in sys.argv[3:])})
