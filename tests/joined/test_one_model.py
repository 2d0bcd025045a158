"""Joined machines end with one model, whatever a script does beside plain steps. If not, the last lines say so."""

from pathlib import Path

import pytest
import torch
from support.edited_scripts import SIZES, STEPS, Reference, assert_same_weights, draw_script, draw_strategy
from test_joined_runs import EXACT
from test_joined_runs import join as join

from stretto.joined.protocol.run_state import Cadence

pytestmark = [pytest.mark.network, pytest.mark.slow]
EQUAL = "all machines have the final model"


@pytest.fixture(autouse=True)
def _scripts_and_overlapped_rounds(monkeypatch):
    monkeypatch.setattr(
        "stretto.joined.protocol.sync.cadence.choose", lambda *_, fragments, **__: Cadence(16, fragments)
    )
    monkeypatch.setattr("test_joined_runs.SCRIPTS", str(Path(__file__).with_name("model_scripts.py")))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("ranks", [None, (1, 2)], ids=str)
def test_all_that_training_changes_is_equal_after_a_pass_and_constants_stay(join, ranks):
    ended = join("with_followers", "--divide=epochs", ranks=ranks)
    assert ended.code == 0 and ended.has_one_model() and EQUAL in ended.said
    saved = ended.saved(1)
    assert (saved["weights"]["0.codes"][0], saved["weights"]["0.queue"][0], saved["constant"]) == (15, 10, 1)


def test_a_moving_average_has_nothing_of_initial_weights_that_the_run_has_replaced(join):
    ended = join("averaging_from_other_weights", "--divide=epochs")
    assert ended.has_one_model() and abs(ended.saved(0)["weights"]["2.bias"]) < 1


@pytest.mark.sampled(1, among="best")
@pytest.mark.parametrize(("how", "reason"), [("with the best", "another model"), ("abruptly", "not compared")])
def test_models_are_called_equal_only_if_they_were_at_the_exit(join, how, reason):
    said = join("ending", EXACT, how=how).said
    assert EQUAL not in said and reason in said and "--steps" not in said
    assert f"machine 0, whose command has run in {Path.cwd()}" in said


@pytest.mark.sampled(2, among="skips first|in backward")
@pytest.mark.parametrize(
    ("kind", "has_loader"),
    [("critic", False), ("skips first", True), ("skips last", False), ("skips last", True), ("in backward", True)],
)
def test_the_last_iteration_exchanges(join, kind, has_loader):
    ended = join("irregular", "--divide=epochs" if has_loader else "--steps=12", kind=kind, has_loader=has_loader)
    assert ended.code == 0 and ended.has_one_model() and EQUAL in ended.said


@pytest.mark.sampled(1)
@pytest.mark.parametrize("ranks", [(0,), (0, 1)], ids=str)
def test_a_step_counts_as_skipped_only_if_all_ranks_have_skipped_it(join, monkeypatch, ranks):
    monkeypatch.setattr("stretto.joined.machine.ranks._PROPOSAL_SECONDS", 60 * (len(ranks) - 1))
    monkeypatch.setattr("stretto.joined.machine.ranks._PATIENCE", 20)
    ended = join("with_passes_without_a_step", "--steps=12", ranks=ranks)
    assert ended.code == 0 and ended.has_one_model()


def test_machines_end_a_pass_together_although_only_one_trains_its_generator_last(join, monkeypatch):
    monkeypatch.setattr("stretto.hooks.data.shards.Seat.fills", False)  # as in a run of an earlier release
    ended = join("with_clamped_critic", "--divide=epochs")
    assert ended.has_one_model() and EQUAL in ended.said and "lacks" not in ended.said


@pytest.mark.proof
def test_an_option_that_was_given_is_not_advised(join):
    said = join("irregular", "--steps=13", kind="critic", has_loader=False).said
    assert "ended in step 12, not in step 13" in said and "name it" not in said


@pytest.mark.sampled(1)
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_pruned_weights_stay_zero(join, dtype):
    ended = join("pruning", "--divide=epochs", dtype=dtype)
    assert ended.has_one_model() and not ended.saved(1)["weights"]["0.weight"].triu(1).any()


def test_with_lookahead_the_steps_of_all_machines_count_alike(join):
    first, second = join("looking_ahead", EXACT, "--steps=48").saved(0)["weights"]
    assert first.min() > 24 and torch.allclose(first, second)


class JoinedReference(Reference):
    """Machines cannot synchronize before they look or save. So loads may differ, and only writers count."""

    def __init__(self, strategy, size):
        super().__init__(strategy, size, late=False)
        self._writers = {}

    def _write(self, action):
        super()._write(action)
        for index in () if action.restores else action.parameters:
            self._writers.setdefault(index, set()).update(action.writers)

    def _look(self, action):
        return False

    def _end_steps(self):
        is_new, self._ended = self._ended < self._step > 1, self._step
        is_scheduled = self._step % self._every == 0
        if is_new and (is_scheduled or self._step == STEPS or (self._step == 2 and self._writers)):
            for index, ranks in self._writers.items():
                mean = torch.stack([self._own[rank].split(SIZES)[index] for rank in ranks]).mean(0)
                for weights in self._own:
                    weights.split(SIZES)[index].copy_(mean)
            self._loaded, self._writers = set(self._writers), {}
            self._exchange(scheduled=is_scheduled)


@pytest.mark.sampled(2, among="4")
@pytest.mark.parametrize("seed", range(0, 16, 2))
def test_random_scripts_compute_what_the_reference_of_the_rule_does(join, seed):
    strategy, size = draw_strategy(seed)
    ended = join("randomly_edited", f"--strategy={strategy}", f"--steps={STEPS}", machines=size, seed=seed, size=size)
    script = draw_script(seed, size)
    for machine, expected in enumerate(JoinedReference(strategy, size).run(script)):
        assert ended.saved(machine)["seen"].keys() == expected.keys()
        assert_same_weights(ended.saved(machine)["seen"], expected, script)


@pytest.mark.parametrize(
    ("script", "reason"), [("by_hand", "without an optimizer step"), ("fitting_inputs", "new tensors for each step")]
)
def test_a_training_that_cannot_be_linked_is_stopped_early(join, script, reason):
    ended = join(script)
    assert ended.code and reason in ended.said and not Path("0.pt").exists()


@pytest.mark.proof
def test_inputs_may_be_updated_by_hand(join):
    assert join("fitting_inputs", with_optimizer=False).code == 0
