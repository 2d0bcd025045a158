"""The adapters with whichever releases are installed. ``make versions`` runs this file with older ones."""

import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from support import forked
from test_joined_runs import join as join

from stretto.hooks.frameworks.signatures import has

SCRIPTS = str(Path(__file__).with_name("release_scripts.py"))
PACKAGES = {"trainer": "transformers", "lightning": "pytorch_lightning"}


def train_alone(loop: str, **arguments: object) -> dict:
    assert pytest.importorskip(PACKAGES[loop]).Trainer  # (forks then need not import it)
    words = [sys.executable, SCRIPTS, loop, "alone", *(f"{k}={v!r}" for k, v in arguments.items())]
    assert forked.ForkedPopen(words).wait() == 0
    return torch.load("alone.pt")


def test_a_method_fits_an_adapter_only_with_the_expected_parameters():
    owner = SimpleNamespace(loop=SimpleNamespace(run=lambda optimizer, kwargs: None, count=0))
    assert all(has(owner, need) for need in ("loop.count", "loop.run", "loop.run(optimizer, kwargs)"))
    assert not any(has(owner, need) for need in ("gone.run", "loop.count()", "loop.run(optimizer, index, kwargs)"))
    assert has(owner, "loop.run(optimizer, ...)") and not has(owner, "loop.run(kwargs, ...)")
    assert not has(SimpleNamespace(run=lambda *, optimizer: None), "run(optimizer, ...)")


def test_an_attribute_that_only_a_training_sets_is_found_before_it():
    class Trainer:
        def train(self):
            self._total_loss: float = 0.0

    assert has(Trainer, "self._total_loss") and not has(Trainer, "self._total")


@pytest.mark.proof
@pytest.mark.parametrize(
    ("loop", "machines", "arguments"),
    [
        ("lightning", 2, {}),
        ("trainer", 2, {}),
        ("trainer", 3, {"samples": 98}),
        ("trainer", 2, {"streams": True}),
        ("trainer", 3, {"batch": 7, "accumulate": 2}),
    ],
    ids=str,
)
def test_all_reduce_keeps_the_weights_if_an_epoch_ends_inside_an_accumulation(join, loop, machines, arguments):
    expected = train_alone(loop, **arguments)
    ended = join(loop, "--strategy=allreduce", machines=machines, file=SCRIPTS, **arguments)
    assert ended.code == 0 and ended.has_one_model(machines)
    joined = ended.saved(0)
    assert joined["steps"] == expected["steps"] and joined["samples"] < 0.6 * expected["samples"]
    torch.testing.assert_close(joined["weights"], expected["weights"], atol=1e-5, rtol=0)


@pytest.mark.proof
@pytest.mark.parametrize("options", [(), ("--strategy=local_sgd(1)", "--divide=steps"), ("--divide=epochs",)], ids=str)
@pytest.mark.parametrize("loop", PACKAGES)
def test_the_other_modes_end_with_one_model(join, loop, options):
    expected = train_alone(loop)
    ended = join(loop, *options, file=SCRIPTS)
    assert ended.code == 0 and ended.has_one_model()
    assert ended.saved(0)["samples"] < 0.6 * expected["samples"]
    if "--divide=steps" in options:  # (not exact, since averaged weights count unequal parts of a step equally)
        torch.testing.assert_close(ended.saved(0)["weights"], expected["weights"], atol=5e-3, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize(("loop", "adapter"), [("trainer", "transformers"), ("lightning", "lightning")])
def test_an_adapter_that_misses_a_private_name_says_so_and_the_machines_still_train(join, loop, adapter, monkeypatch):
    monkeypatch.setattr(f"stretto.hooks.frameworks.{adapter}.adapter._NEEDED", ["_renamed"])
    expected = train_alone(loop)
    ended = join(loop, file=SCRIPTS)
    assert "has no _renamed, so its training counts as a plain loop" in ended.said
    assert ended.code == 0 and ended.has_one_model()
    assert ended.saved(0)["samples"] < 0.6 * expected["samples"]


@pytest.mark.proof
def test_a_trainer_that_steps_inside_its_accumulation_is_stopped(join):
    assert pytest.importorskip("transformers").Trainer
    ended = join("trainer", "--strategy=allreduce", file=SCRIPTS, cuts=True)
    assert ended.code != 0 and "--divide epochs" in ended.said and not Path("0.pt").exists()
