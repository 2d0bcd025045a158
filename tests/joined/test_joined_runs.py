"""Whole runs of ``stretto join --local``. Machine processes and scripts are forked, so that they start quickly."""

import os
import re
import signal
import sys
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from support import forked, processes

import stretto.hooks.install  # noqa: F401  (forks then need not import it)
from stretto.cli import main
from stretto.joined.launcher import MACHINE_MODULE
from stretto.joined.machine import command
from stretto.monitoring import Run

pytestmark = [pytest.mark.network, pytest.mark.slow]
SCRIPTS = str(Path(__file__).with_name("joined_scripts.py"))
EXACT = "--strategy=local_sgd(4)"
_DIVIDING = "--(fastest|share|resume|steps|lr-factor|data=own|divide(?!=auto)|strategy(?!=auto))"


@dataclass
class Ended:
    code: int
    said: str

    def saved(self, machine):
        return torch.load(f"{machine}.pt")

    def has_one_model(self, machines=2):
        first, *others = (self.saved(machine)["weights"] for machine in range(machines))
        return all(torch.equal(first[name], other[name]) for other in others for name in first)


@pytest.fixture
def join(monkeypatch, tmp_path, capfd):
    def start(cleanup, words, *args, **options):
        return forked.start(cleanup, [x for x in words if x != "-P" or MACHINE_MODULE not in words], *args, **options)

    processes.warm_up()
    monkeypatch.setattr("stretto.launch.process_groups.CleanupProcess.start", start)
    monkeypatch.setattr(command, "subprocess", SimpleNamespace(Popen=forked.ForkedPopen))
    monkeypatch.setattr("torch._dynamo.eval_frame.cached_backends", {})  # (an earlier test may have compiled)
    monkeypatch.setattr("torch._dynamo.convert_frame.FRAME_COUNTER", 0)
    monkeypatch.setenv("FORKED", "1")
    monkeypatch.setenv("LAUNCHER", str(os.getpid()))
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.chdir(tmp_path)

    def run(script, *options, machines=2, file=None, shows_all=True, chooses=False, **arguments):
        """A toy is faster on one machine. So unless the run ``chooses``, ``--share`` makes all machines train."""
        if machines > 1 and not chooses and not any(re.match(_DIVIDING, option) for option in options):
            options = (*options, "--share=" + ",".join("1" * machines))
        words = [sys.executable, file or SCRIPTS, script, "{machine}", *(f"{k}={v!r}" for k, v in arguments.items())]
        with pytest.raises(SystemExit) as ending:
            main(["join", f"--local={machines}", *["--all-output"] * shows_all, *options, "--", *words])
        said = capfd.readouterr().err
        print(said)
        has_reason = "the model is that of one machine" in said or "one machine has made" in said
        assert "It matches" not in said or has_reason or not shows_all
        return Ended(ending.value.code, said)

    return run


def import_framework(loop):
    """Import the framework that a loop is named after. Otherwise each fork takes seconds for that."""
    if loop == "trainer":
        assert pytest.importorskip("transformers").Trainer
    elif loop in ("accelerate", "lightning"):
        pytest.importorskip(loop)


@pytest.fixture
def divide_epochs(join):
    return lambda script, *options, **arguments: join(script, "--divide=epochs", *options, **arguments)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("machines", "arguments"),
    [
        (2, {"ranks": (2, 1)}),
        (2, {}),
        (2, {"accumulate": 3}),
        (3, {"samples": 100}),
        (2, {"samples": 8, "epochs": 5}),
    ],
    ids=str,
)
def test_each_sample_is_in_the_weights_once_for_each_epoch(join, machines, arguments):
    ended = join("tally", EXACT, machines=machines, **arguments)
    assert ended.code == 0
    counts = ended.saved(0)["counts"] * machines
    assert counts.tolist() == pytest.approx([arguments.get("epochs", 2)] * arguments.get("samples", 96), abs=1e-4)
    assert "lacks" not in ended.said
    assert f"{counts.sum():.0f} samples were trained, 0 repeated and 0 missed" in ended.said


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "strategy",
    [
        "auto",
        "streaming_diloco(8, fragments=2, codec=int4)",
        "eager_diloco(4)",
        "sparse_loco(4)",
        "post_local_sgd(3, 5)",
    ],
)
def test_all_machines_save_one_model_after_the_named_last_step(join, strategy):
    ended = join("regression", f"--strategy={strategy}", "--steps=43", steps=43)
    assert ended.code == 0 and ended.has_one_model()
    assert "all machines have the final model, after 43 steps" in ended.said


def test_local_steps_get_room_for_a_model_of_any_size(divide_epochs, monkeypatch):
    """The agent is prepared without weights, and reserves little."""
    monkeypatch.setattr("stretto.training.buckets.memory._BYTES_FOR_NEW_PARAMETERS", 0)
    monkeypatch.setattr("stretto.training.buckets.memory._MESSAGE_BYTES", 0)
    monkeypatch.setattr("stretto.training.buckets.memory._EXTRA_PER_TENSOR", 0)
    ended = divide_epochs("regression", "--steps=43", steps=43)
    assert ended.code == 0 and ended.has_one_model()


def test_the_event_log_has_the_training_of_the_scripts(join, monkeypatch, tmp_path):
    monkeypatch.setenv("STRETTO_TRACE", str(log := tmp_path / "events.jsonl"))
    assert join("tally", EXACT, "--lr-factor=2").said.count("They divide loader 1") == 1
    run = Run("")
    assert all(map(run.add_line, log.read_bytes().splitlines()))
    now = run.snapshot().joined.now
    assert (now.step, now.epoch, now.trained, now.rate, now.outcome) == (24, 2, 192, 2, "finished")
    assert now.loss < 0 and [(row.state, row.waiting > 0) for row in now.machines] == [("finished", True)] * 2


def test_an_evaluation_after_each_short_epoch_does_not_count_as_steps(join, monkeypatch, tmp_path):
    monkeypatch.setenv("STRETTO_TRACE", str(log := tmp_path / "events.jsonl"))
    assert join("evaluating", "--divide=epochs").code == 0
    run = Run("")
    assert all(map(run.add_line, log.read_bytes().splitlines()))
    assert all(row.speed > 0.1 for row in run.snapshot().joined.now.machines), "with it, 16 samples take 1,000 s"


def test_the_summary_says_what_the_furthest_model_lacks_if_machines_end_at_different_steps(join):
    ended = join("tally", EXACT, stop=(11, 6))
    assert ended.code == 0
    assert "machine 0 has the final model, after 11 steps" in ended.said
    assert "machine 1 has ended early, after step 6" in ended.said
    assert "lacks 2 steps on the data of machine 1" in ended.said and "--steps 11" in ended.said
    assert float(ended.saved(0)["counts"].sum()) == 4 * 11  # (a machine that has finished does not dilute the mean)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("changes", [{"unfreeze_at": 6, "add_at": 13, "freeze_at": 8}, {}], ids=str)
def test_several_optimizers_and_layers_that_train_for_a_while_end_equal(join, changes):
    ended = join("several_optimizers", "--strategy=diloco(4, codec=int4)", "--steps=24", **changes)
    assert ended.code == 0 and ended.has_one_model()
    if changes:
        saved = ended.saved(0)
        assert torch.equal(saved["at_freeze"], saved["weights"]["1.0.weight"])


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("interval", "at"), [(4, (5, 10, 13, 17, 22)), (1, (13,))], ids=str)
def test_weights_that_the_script_loads_and_trains_on_from_pass_through_no_codec_and_no_momentum(join, interval, at):
    ended = join("rolling_back", f"--strategy=diloco({interval}, codec=int4)", "--steps=24", at=at)
    assert ended.code == 0 and ended.has_one_model()
    torch.testing.assert_close(ended.saved(1)["weights"], ended.saved(1)["other"], rtol=0, atol=1e-6)


@pytest.mark.proof
def test_weights_that_the_script_swaps_in_for_an_evaluation_reach_nobody(join):
    ended = join("rolling_back", "--steps=24", swaps_back=True)
    assert ended.code == 0 and ended.has_one_model()
    assert float(ended.saved(1)["weights"]["0.weight"].abs().max()) < 1
    assert "lacks" not in ended.said


@pytest.mark.parametrize("machines", [1, 2])
def test_one_machine_refuses_weights_that_are_swapped_into_the_optimizer(join, machines):
    ended = join("swapped_masters", machines=machines, chooses=True)
    assert ended.code and "as in DeepSpeed" in ended.said and "--divide epochs" in ended.said
    assert not list(Path().glob("?.pt"))


def test_master_weights_that_are_swapped_into_the_optimizer_reach_the_model(join):
    ended = join("swapped_masters", "--steps=24")
    assert ended.code == 0 and ended.has_one_model()


@pytest.mark.proof
def test_progress_below_the_precision_of_bfloat16_is_kept(join):
    ended = join("small_steps_in_bfloat16", "--strategy=local_sgd(1)", machines=3, steps=30)
    assert ended.code == 0
    assert float(ended.saved(1)["weight"]) == pytest.approx(1 + 10 * 2**-7, abs=2**-8)


@pytest.mark.proof
def test_master_weights_in_the_state_of_an_optimizer_do_not_undo_an_exchange(join):
    ended = join("masters_in_the_state", EXACT)
    assert ended.saved(1)["weights"].tolist() == [1 + 12 / 2] * 4


def test_shards_that_begin_with_equal_values_are_not_mixed(join):
    ended = join("sharded", EXACT)
    assert ended.code == 0
    assert ended.saved(1)["weights"].tolist() == [12 * 1.5] * 6 + [12 * 11.5] * 6


@pytest.mark.proof
def test_the_first_machine_s_weights_win(join):
    ended = join("regression", EXACT, seeds=(1, 2))
    assert ended.code == 0 and ended.has_one_model()
    assert "all get those of machine 0" in ended.said


@pytest.mark.proof
@pytest.mark.parametrize("strategy", [EXACT, "--strategy=auto"])
def test_after_a_stop_the_furthest_checkpoint_wins(join, strategy):
    ended = join("resuming", strategy, "--steps=52")
    assert ended.code == 0
    assert "machine 1 has the final model, after 52 steps" in ended.said
    assert ended.saved(1)["weights"].tolist() == pytest.approx([40, 40], abs=0.1)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("script", "arguments", "code", "message"),
    [
        ("regression", {"same_batches": True}, 4, "compute the same updates"),
        ("regression", {"widths": (16, 32)}, 4, "is float32 [16, 8] on the former, and float32 [32, 8] on the latter"),
        ("regression", {"frozen": (1, 2)}, 4, "different frozen weights"),
        ("regression", {"order": ((1, 2), (2, 1))}, 4, "in different orders"),
        ("sharded", {"ranks": (2, 3)}, 4, "split into 2 shards"),
        ("no_training", {}, 2, "before its second optimizer step"),
        ("no_training", {"exit_code": 17}, 17, "ended with exit code 17"),
        ("regression", {"exit_code": 18}, 18, "failed with exit code 18"),
    ],
    ids=str,
)
def test_a_run_that_cannot_work_ends_with_its_cause(join, script, arguments, code, message):
    ended = join(script, EXACT, **arguments)
    assert (ended.code, message in ended.said) == (code, True)


@pytest.mark.sampled(1, among="{}")
@pytest.mark.parametrize(
    ("strategy", "arguments"),
    [(EXACT, {}), ("--strategy=auto", {"kills": "machine"}), (EXACT, {"kills": "machine", "victim": 0, "add_at": 4})],
    ids=str,
)
def test_a_machine_that_fails_rejoins_with_the_rates_of_the_others_and_supplies_no_final_model(
    join, strategy, arguments
):
    ended, victim = join("failing", strategy, "--steps=400", machines=3, **arguments), arguments.get("victim", 1)
    others = [machine for machine in range(3) if machine != victim]
    assert ended.code == 0
    back = torch.load("back.pt")
    assert back["weights"][others[0]] > 3  # (it has the others' progress)
    assert (
        back["moves"].count(pytest.approx(0.25, abs=1e-3)) >= 6 and 1.0 not in back["moves"][2:]
    )  # (its own schedule says 1)
    assert "no metrics" not in ended.said
    if arguments.get("kills") == "machine":
        assert f"machine {victim} has left the run or is lost" in ended.said
        assert f"machine {victim} has joined the run" in ended.said
    assert torch.equal(ended.saved(others[0])["weights"], ended.saved(others[1])["weights"])
    further = float(ended.saved(others[0])["weights"].sum()) - (14 + 386 * 0.25)
    assert further > -2.5 and (further < 2.5 or strategy != EXACT)  # (the outer momentum goes further)
    assert f"machines {others[0]}, {others[1]} have the final model" in ended.said
    assert f"steps on the data of machine {victim}" in ended.said
    # A script that lags trains on until the leader's command has exited, so it may reach its own end before that.
    if f"machine {victim} has ended with another model" not in ended.said:
        assert "which failed or lagged" in ended.said and not Path(f"{victim}.pt").exists()


@pytest.mark.proof
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_stop_lets_each_script_finish_its_step_and_save(join, number):
    ended = join("stopped", "--strategy=local_sgd(1)", number=int(number))
    assert ended.code == 128 + number
    assert min(ended.saved(machine)["step"] for machine in (0, 1)) > 10


@pytest.mark.proof
@pytest.mark.parametrize(("strategy", "at"), [(EXACT, 10), ("--strategy=auto", 0)])
def test_a_machine_that_was_paused_returns_without_pulling_the_weights_back(join, strategy, at):
    ended = join("paused", strategy, "--steps=300", machines=3, at=at)
    assert ended.code == 0
    weights = ended.saved(0)["weights"]
    assert weights[1] > 10 and weights.sum() > 299.99
    assert weights.sum() < 300.01 or strategy != EXACT  # (the outer momentum goes further)
    assert "machines 0, 2 have the final model" in ended.said


@pytest.mark.proof
def test_if_all_scripts_fail_none_is_restarted(join):
    assert join("failing_after_training", EXACT).code == 1
    assert [Path(f"starts-{machine}").read_text() for machine in (0, 1)] == ["x", "x"]


@pytest.mark.proof
def test_an_optimizer_that_replaces_one_whose_step_has_failed_is_linked_too(join):
    ended = join("replacing_its_optimizer", EXACT, steps=25)
    assert ended.code == 0 and ended.has_one_model()


@pytest.mark.proof
@pytest.mark.parametrize(
    ("script", "strategy"), [("swapped_masters", "diloco(4)"), ("regression", "streaming_diloco(8, fragments=2)")]
)
def test_the_summary_does_not_call_models_equal_that_differ(join, script, strategy):
    ended = join(script, f"--strategy={strategy}")
    assert not ended.has_one_model()
    assert "only machine 0 has the final model" in ended.said and "--steps 24" in ended.said


@pytest.mark.proof
def test_an_equal_first_epoch_is_named_and_needs_no_option(join, monkeypatch):
    monkeypatch.setattr("torch._dynamo.convert_frame.FRAME_COUNTER", 0)  # other tests compile
    ended = join("permuted", EXACT)
    assert "at first, the machines trained the same batches" in ended.said
    assert ended.code == 0 and ended.saved(0) != ended.saved(1)


@pytest.mark.proof
def test_a_script_that_catches_an_interrupt_inside_a_round_leaves_the_run_and_can_save(join):
    ended = join("interrupted_in_a_round", EXACT)
    assert ended.code == 0 and "trains alone from here on" in ended.said
    assert ended.saved(0)["weights"][0] >= 16


@pytest.mark.proof
def test_a_lack_of_memory_is_named_before_the_first_round(join, monkeypatch):
    monkeypatch.setattr("stretto.joined.machine.host.free_memory", lambda: 100)
    ended = join("regression", EXACT)
    assert ended.code == 0 and ended.said.index("2 machines of --local need") < ended.said.index("weights together")


@pytest.mark.proof
@pytest.mark.parametrize(("version", "is_accepted"), [("2.99.0+cu{}", True), ("2.99.{}", False)])
def test_machine_processes_may_differ_in_the_build_of_pytorch_only(join, monkeypatch, version, is_accepted):
    class OfMachine(type(torch.__version__)):
        def __str__(self):
            return version.format(os.environ.get("STRETTO_RANK", "0"))

    monkeypatch.setattr(torch, "__version__", OfMachine(torch.__version__))
    ended = join("regression", EXACT)
    assert (ended.code == 0) == is_accepted
    assert ended.has_one_model() if is_accepted else "torch 2.99.1" in ended.said


@pytest.mark.proof
def test_a_frozen_base_is_compared_in_all_shards_of_fsdp(join):
    ended = join("frozen_under_fsdp", EXACT, "--steps=8", biases=(1, 1))
    assert ended.code == 0 and ended.has_one_model() and "cannot read" not in ended.said
    ended = join("frozen_under_fsdp", EXACT, biases=(1, 2))
    assert ended.code and "0.bias of the former is different" in ended.said


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("option", "factor"), [("--strategy=auto", 2**0.375), ("--lr-factor=3", 3), (EXACT, 1)])
def test_steps_have_the_factor_and_the_script_keeps_its_learning_rate(join, option, factor):
    saved = join("constant_gradient", "--divide=epochs", option).saved(0)
    assert saved["moves"][41] == pytest.approx(factor, rel=1e-3) and saved["lr"] == 1


def test_idle_machines_do_not_change_the_outer_step(join):
    options = "two_that_work", "--strategy=diloco(4, outer=isotropic)", "--steps=40"
    two, beside_idle = (join(*options, machines=count).saved(0)["distance"] for count in (2, 4))
    assert beside_idle == pytest.approx(two, rel=0.01)
