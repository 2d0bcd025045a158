"""Whole runs of the default protocol. Its exchange is a plain mean here, so that the weights count the samples."""

from pathlib import Path

import pytest
import torch
from test_joined_runs import divide_epochs as divide_epochs
from test_joined_runs import join as join

from stretto.joined.protocol.run_state import Cadence

pytestmark = [pytest.mark.network, pytest.mark.slow]


@pytest.fixture(autouse=True)
def _overlapped_plain_mean(monkeypatch):
    strategy = "streaming_diloco(16, 8, 0, outer_lr=1, outer_momentum=0)"
    monkeypatch.setattr("stretto.joined.machine.model.default_strategy", lambda *_, **__: strategy)
    monkeypatch.setattr("stretto.joined.protocol.sync.cadence.choose", lambda *_, **__: Cadence(24, 8))


def assert_each_sample_counts_once(ended, machines=2):
    assert ended.code == 0 and "lacks" not in ended.said
    for machine in range(machines):
        for epoch, counts in enumerate(ended.saved(machine)["counts"], 1):
            torch.testing.assert_close(counts * machines, torch.full_like(counts, epoch))


@pytest.mark.sampled(1, among="bfloat16")
@pytest.mark.parametrize("arguments", [{"dtype": "bfloat16"}, {"ranks": 2}], ids=str)
def test_fragments_land_one_at_a_time_and_no_step_is_lost(divide_epochs, arguments):
    ended = divide_epochs("counting", **arguments)
    assert_each_sample_counts_once(ended)
    changed = ended.saved(0)["changed_tensors"][:59]
    assert sum(map(bool, changed)) == 14 and max(changed) < 8


@pytest.mark.proof
def test_a_streamed_model_exchanges_two_fragments_in_a_round(divide_epochs, monkeypatch):
    monkeypatch.setattr("stretto.agent.prepare.synchronizers.MIN_ROUND_BYTES", 1)
    monkeypatch.setattr("stretto.joined.protocol.sync.cadence.choose", lambda *_, **__: Cadence(16, 4))
    assert_each_sample_counts_once(divide_epochs("counting"))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("samples", "options"), [(81, ()), (85, ()), (81, ("--strategy=local_sgd(4)",))], ids=str)
def test_machines_end_a_pass_together_although_one_has_a_batch_more(divide_epochs, monkeypatch, samples, options):
    monkeypatch.setattr("stretto.hooks.data.shards.Seat.fills", False)  # as in a run of an earlier release
    assert_each_sample_counts_once(divide_epochs("counting", *options, samples=samples, epochs=4))


def test_a_machine_with_three_times_the_share_makes_three_times_the_steps_and_weighs_as_much(divide_epochs):
    ended = divide_epochs("counting", "--share=1,3")
    assert [ended.saved(machine)["steps"] for machine in (0, 1)] == [60, 180]
    assert torch.equal(ended.saved(0)["counts"], ended.saved(1)["counts"])
    assert ended.saved(0)["counts"][0, -1].sort().values.tolist() == [0.25] * 60 + [0.75] * 180


@pytest.mark.sampled(1, among="inf")
@pytest.mark.parametrize(("step", "scale"), [(20, "1e6"), (40, "inf")])
def test_a_bad_update_reaches_nobody_and_its_machine_contributes_again(divide_epochs, step, scale):
    ended = divide_epochs("counting", machines=3, spoil={(2, step): scale})
    first, second = ended.saved(2)["counts"]
    assert ended.code == 0 and "an update of machine 2 is not finite, or far larger" in ended.said
    assert float(first.max()) <= 0.51 and "on the data of machine 2" in ended.said
    torch.testing.assert_close(second - first, torch.full_like(first, 1 / 3))


@pytest.mark.proof
def test_if_all_scripts_diverge_they_keep_their_weights(divide_epochs):
    ended = divide_epochs("counting", spoil={(0, 20): "nan", (1, 20): "nan"})
    assert "no script has finite weights" in ended.said and "all machines have" not in ended.said
    assert all(ended.saved(machine)["counts"][-1].isnan().any() for machine in (0, 1))


def test_all_machines_use_the_learning_rate_of_the_leader(divide_epochs):
    ended = divide_epochs("counting", rates=(1, 1000))
    assert "machine 1 begins with the learning rate 1000, and machine 0 with 1" in ended.said
    assert float(ended.saved(1)["counts"].max()) == 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("options", "goes_on"), [((), False), (("--data=own",), True)])
def test_the_end_of_the_leader_ends_the_training_unless_others_have_more_data(divide_epochs, options, goes_on):
    ended = divide_epochs("counting", *options, stop=(0, 30), epochs=1 if goes_on else 1000, seeds=(0, int(goes_on)))
    assert ended.code == 0 and Path("1.pt").exists() == goes_on
    assert f"only machine {int(goes_on)} has the final model" in ended.said


@pytest.mark.proof
def test_the_others_go_on_without_a_silent_leader_which_still_finishes(divide_epochs, monkeypatch):
    monkeypatch.setattr("stretto.joined.protocol.attendance.PATIENCE_SECONDS", 1.0)
    monkeypatch.setattr("stretto.joined.protocol.machine._STEPPING_SECONDS", 0.5)
    ended = divide_epochs("counting", hangs=(0, 30))
    assert "the others go on without it" in ended.said and "only machine 0 has the final model" in ended.said
    assert ended.saved(0)["counts"][-1].sum() > ended.saved(1)["counts"][-1].sum()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kills", ["machine", "script"])
def test_a_failed_machine_returns_into_overlapped_rounds(divide_epochs, kills):
    ended = divide_epochs("failing", machines=3, kills=kills, spares=7)
    assert ended.code == 0 and torch.load("back.pt")["weights"][0] > 1
    assert float(ended.saved(0)["weights"].sum()) == pytest.approx(14 + 386 * 0.25, abs=2.5)
