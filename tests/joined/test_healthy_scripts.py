"""No check and no hook stops a healthy training."""

import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
from test_joined_runs import join as join

from stretto.hooks.encoding import encode
from stretto.hooks.settings import VARIABLE, Options, Settings
from stretto.hooks.shared.import_watch import fall_back
from stretto.joined.machine import working_folder
from stretto.monitoring import Run

pytestmark = [pytest.mark.network, pytest.mark.slow]
both_divisions = pytest.mark.parametrize("divide", ["epochs", pytest.param("steps", marks=pytest.mark.proof)])


@pytest.fixture
def healthy(join, monkeypatch, tmp_path):
    monkeypatch.setenv("STRETTO_TRACE", str(tmp_path / "events.jsonl"))
    return partial(join, file=str(Path(__file__).with_name("healthy_scripts.py")))


def picture():
    run = Run("")
    assert all(map(run.add_line, Path("events.jsonl").read_bytes().splitlines()))
    return run.snapshot()


@both_divisions
@pytest.mark.parametrize(
    "script", ["offloading", "caching", *(pytest.param(x, marks=pytest.mark.proof) for x in ("baseline", "sharded"))]
)
def test_the_script_ends_with_one_model(healthy, script, divide):
    if script in ("caching", "baseline"):
        assert pytest.importorskip("transformers").Trainer  # (forks then need not import it)
    ended = healthy(script, f"--divide={divide}")
    assert ended.code == 0 and ended.has_one_model()
    if script == "baseline":  # The machines divide the evaluation that follows the training.
        assert {*ended.saved(0)["evaluated"], *ended.saved(1)["evaluated"]} == set(range(24))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["parameter", "buffer", "called"])
def test_the_sleeping_copy_of_an_inference_engine_is_never_read(healthy, kind):
    ended = healthy("with_engine", "--strategy=allreduce", "--restarts=0", kind=kind)
    assert ended.code == 0 and ended.has_one_model() and "all machines have the final model" in ended.said


@pytest.mark.sampled(1)
@pytest.mark.parametrize("has_closure", [False, True])
def test_an_optimizer_draws_the_same_numbers_on_all_machines_and_a_forward_pass_does_not(healthy, has_closure):
    ended = healthy("with_noise", "--strategy=allreduce", has_closure=has_closure)
    first, second = map(ended.saved, (0, 1))
    assert torch.equal(first["updates"], second["updates"]) and not first["replaced"]
    assert len({*first["own"][3:], *second["own"][3:]}) == 2 * len(first["own"][3:]) > 0


def test_five_images_end_with_one_model_and_without_a_round_for_each_epoch(healthy):
    ended = healthy("five_images", "--steps=40")
    assert ended.code == 0 and ended.has_one_model() and " 0 missed" in ended.said
    assert picture().joined.now.round < 40 // 3


@pytest.mark.proof
def test_a_checkpoint_resumes_with_the_lengths_that_it_was_made_with(healthy):
    def length(resumes):
        ended = healthy("resuming", "--divide=auto" if resumes else "--divide=epochs", resumes=resumes)
        assert ended.code == 0
        return ended.saved(1)["length"]

    assert [length(False), length(True)] == [5, 5]
    working_folder.save_machines(2, fills_shares=False)
    assert [length(True), length(True), length(False)] == [4, 4, 5]


def test_a_run_records_the_loss_of_a_closure(healthy):
    assert healthy("with_closure").code == 0 and picture().loss


def test_the_gradients_of_a_closure_are_compared_like_any_others(healthy):
    said = healthy("slicing_in_a_closure").said
    assert "slice each batch" in said and "It matches" in said


def test_warnings_pass_a_filter_for_warnings(healthy):
    assert "No DataLoader is divided" in healthy("quiet", "--divide=epochs").said


@pytest.mark.proof
@both_divisions
def test_the_others_wait_for_a_script_that_only_makes_forward_passes(healthy, monkeypatch, divide):
    monkeypatch.setattr("stretto.joined.protocol.attendance.PATIENCE_SECONDS", 4)
    monkeypatch.setattr("stretto.joined.protocol.machine._STEPPING_SECONDS", 0.5)
    monkeypatch.setattr("stretto.hooks.script.link.heartbeat._SECONDS", 0.1)
    monkeypatch.setattr("stretto.hooks.script.link.heartbeat.has_compiled", lambda: False)  # other tests compile
    ended = healthy("evaluating_alone", f"--divide={divide}", seconds=8)
    assert ended.code == 0 and ended.has_one_model() and "stalled" not in ended.said


@pytest.mark.proof
def test_a_function_that_creates_a_module_compiles_into_one_graph():
    code = (
        "import torch; from stretto.hooks.install import install; install();"
        "torch.compile(lambda x: torch.nn.MSELoss()(x, x), fullgraph=True, backend='eager')(torch.ones(1))"
    )
    settings = encode(Settings(machine=0, machines=2, options=Options(), address="")).decode()
    assert (
        subprocess.run([sys.executable, "-c", code], env=os.environ | {VARIABLE: settings}, check=False).returncode == 0
    )


def test_an_adapter_that_meets_an_unknown_version_says_so():
    said = []
    fall_back(lambda module: module.Trainer, said.append)(sys)
    assert "does not know this version of sys" in said[0]
