"""A script that raises under one of Stretto's shortcuts starts again without it. This file is also that script."""

import ast
import copy
import signal
import sys
import time
from pathlib import Path

import pytest
import torch
from support import forked, scripted_policy
from test_default_runs import CLAIM
from test_joined_runs import join as join
from test_parked_weights import large_model as large_model
from torch import nn
from torch.utils.data import DataLoader

from stretto.hooks.shared.torch_internals import innermost_dispatch_mode

pytestmark = [pytest.mark.network, pytest.mark.slow]
RETRY = "the scripts start again without"


def doubled(x):
    return x * 2


def train(fault, machine, accumulate=1, at=50):
    """Three epochs of 30 steps. Only the script's "own" faults occur alone too."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.1 * (accumulate > 1)), nn.Linear(8, 1))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    loader = DataLoader(torch.randn(240 * accumulate, 8), 8, shuffle=True)
    step = 0
    for epoch in range(3):
        labels = []
        for number, x in enumerate(loader, 1):
            output = model(x)
            if fault == "epoch":  # A weight outside its module keeps the slices from being filled.
                output = output + model[2].bias
            loss = (output - x[:, :1]).square().mean()
            loss.backward()
            labels += x[:, 0].tolist()
            if step == at:
                assert fault != "own", "a bug of the script"
                assert fault != "test" or innermost_dispatch_mode() is None
                assert fault != "slice" or len(x.unique(dim=0)) == 8
                assert fault != "class" or type(output) is torch.Tensor
                if fault == "placeholder" and number % accumulate == 1:
                    torch.jit._script.script(doubled)(output)
            if not number % accumulate:
                optimizer.step()
                optimizer.zero_grad()
                step += 1
                if fault == "placeholder" and step > at:
                    wait_for_return(machine)
        assert fault != "epoch" or len(labels) == len(loader.dataset)
        if fault == "own at the end" and not epoch:
            best = copy.deepcopy(model.state_dict())
    torch.save(model.state_dict(), f"{machine}.pt")
    if fault == "own at the end":
        torch.save(best, "best.pt")
        raise ValueError


def wait_for_return(machine):
    Path(f"passed-{machine}").touch()
    if machine != "alone" and len(list(Path().glob("passed-?"))) < 2:
        time.sleep(0.5)


@pytest.fixture
def default(monkeypatch):
    """One machine trains, and no turns begin, once the steps cannot be shared. The clock decides nothing."""
    scripted_policy.share_if_possible(monkeypatch)
    monkeypatch.setattr("stretto.joined.machine.disk._ASKING_SECONDS", 1e9)
    monkeypatch.setattr("stretto.joined.machine.saving.Saver.is_due", False)


def compare(join, fault, **arguments):
    words = [sys.executable, __file__, fault, "alone", *(f"{name}={value}" for name, value in arguments.items())]
    assert forked.ForkedPopen(words).wait() == 0
    ended = join(fault, *["--divide=steps"] * (fault == "epoch"), chooses=True, file=__file__, **arguments)
    assert ended.code == 0 and CLAIM in ended.said
    torch.testing.assert_close(ended.saved(0), ended.saved("alone"))
    return ended.said


@pytest.mark.usefixtures("default")
@pytest.mark.parametrize(
    ("fault", "arguments", "shortcut", "kept"),
    [
        ("slice", {}, "slices", 46),
        ("epoch", {}, "slices", 30),
        ("test", {"at": 64}, "the test of the loss and slices", 60),
        ("class", {"accumulate": 2}, "placeholders and tracked outputs", 46),
    ],
)
def test_scripts_that_all_raise_keep_their_progress_and_get_their_own_weights(join, fault, arguments, shortcut, kept):
    said = compare(join, fault, **arguments)
    assert said.count(RETRY) == 1 and f"{RETRY} {shortcut}," in said and f"after step {kept}" in said


@pytest.mark.usefixtures("large_model", "default")
def test_a_large_model_continues_from_the_last_copy_of_its_weights(join):
    said = compare(join, "slice")
    assert "only checksums" in said and "after step 30" in said


@pytest.mark.usefixtures("default")
def test_a_script_that_raises_on_a_placeholder_returns_without_them_while_the_other_trains(join):
    said = compare(join, "placeholder", accumulate=2, at=10)
    assert "restarted (1st time) without placeholders" in said and RETRY not in said


def test_a_script_that_raises_in_the_first_test_of_its_loss_still_trains(join):
    ended = join("test", file=__file__, at=0)
    assert ended.code == 0 and f"{RETRY} the test of the loss" in ended.said


@pytest.mark.parametrize("arguments", [{"at": 0}, {}, {"accumulate": 2}], ids=str)
def test_an_error_of_the_script_ends_the_run_after_one_more_start(join, arguments):
    ended = join("own", file=__file__, **arguments)
    assert ended.code == 1 and ended.said.count("scripts start") == 1
    assert "| AssertionError: a bug of the script" in ended.said


def test_a_start_that_fails_at_the_same_place_leaves_the_best_model_of_the_first_one(join):
    assert forked.ForkedPopen([sys.executable, __file__, "own at the end", "alone"]).wait() == 1
    alone = torch.load(Path("best.pt").rename("alone.pt"))
    ended = join("own at the end", file=__file__)
    assert ended.code == 1 and RETRY in ended.said
    torch.testing.assert_close(ended.saved("best"), alone)


if __name__ == "__main__":
    if sys.argv[2] != "alone":
        from stretto.hooks.install import install

        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        install()  # (a fork runs no sitecustomize)
    train(*sys.argv[1:3], **{name: ast.literal_eval(value) for name, value in (x.split("=") for x in sys.argv[3:])})
