"""Joined machines keep their guarantees in simulated storms, and the simulator finds faults that are planted."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from click.testing import CliRunner
from joined_clusters import FAR, NEAR, THREE, TWO, run

from stretto.cli.simulate import simulate
from stretto.simulation import Fault, InvariantError, SimulationOptions, run_seeds
from stretto.simulation.faults import JOINED_SECONDS, draw_joined_faults
from stretto.simulation.joined.cluster import JoinedCluster
from stretto.simulation.joined.disk import ToyDisk
from stretto.simulation.joined.training import draw_shared_training, draw_training
from stretto.simulation.search import JOINED, SHARED_STEPS, draw_run
from stretto.training.local.pseudo_gradients import PseudoGradients

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("options", "seeds"), [([], "12"), (["--shared-steps", "--agents", "2"], "4")])
def test_the_command_runs_storms_that_violate_no_guarantee(options, seeds):
    result = CliRunner().invoke(simulate, ["--joined", *options, "--seeds", seeds, "--jobs", "1"])
    assert result.exit_code == 0, result.output
    assert f"{seeds} runs" in result.output


@pytest.mark.parametrize("seed", [895, 1060, 1078], ids=["old record", "fastest machine lost", "share never seen"])
def test_rare_storms_violate_no_guarantee(seed):
    """They need a run without checkpoints and without ``--min-machines``."""
    size, faults = draw_run(seed, SimulationOptions("storm", 1, 5), joined=True)
    training = draw_training(random.Random(f"training {seed}"), size, JOINED_SECONDS)
    assert run(training, *(x for x in faults if x.kind not in ("late", "split")), seed=seed, saves_every=0).outcome


def test_a_sum_that_is_rounded_twice_is_not_taken_for_a_wrong_factor():
    assert not run_seeds([83], SHARED_STEPS, SimulationOptions("storm", 2, 5)).breaks


def test_a_script_whose_first_steps_are_left_out_gets_those_of_the_others():
    assert not run_seeds([5242], SHARED_STEPS, SimulationOptions("storm", 1, 5)).breaks


def test_a_new_script_waits_for_the_only_one_with_the_weights_while_that_hangs():
    tally = run_seeds([5461], SHARED_STEPS, SimulationOptions("storm", 1, 5))
    assert not tally.breaks and tally.outcomes == {"script hangs": 1}


def test_a_spare_that_has_missed_the_first_steps_gets_a_copy():
    assert not run_seeds([5138], SHARED_STEPS, SimulationOptions("storm", 1, 5)).breaks


def test_a_new_spare_begins_again_if_the_trainer_is_lost_before_it_has_a_copy():
    tally = run_seeds([710], SHARED_STEPS, SimulationOptions("storm", 1, 5))
    assert not tally.breaks and tally.outcomes == {"ended": 1}


def test_a_spare_that_loses_its_copy_is_found(monkeypatch):
    monkeypatch.setattr(ToyDisk, "find_last_copy", lambda _: None)
    [found] = run_seeds([710], SHARED_STEPS, SimulationOptions("storm", 1, 5)).breaks
    assert "no machine has a copy" in str(found)


def test_a_script_that_lags_is_ended_when_the_others_have_finished():
    lines = []
    run(TWO, Fault(7.0, "crash", (1,)), log=lines.append, is_divided=False, batches=(64, 64))
    said = "\n".join(lines)
    assert "is ended, because the run is over" in said
    assert "on the data of machine 1, which failed or lagged" in said


@pytest.mark.proof
@pytest.mark.parametrize(
    ("machines", "seeds"),
    [
        *(((2, 5), range(first, first + 100)) for first in (0, 100)),
        ((6, 16), range(20)),
        ((64, 64), range(1)),
    ],
    ids=str,
)
@pytest.mark.parametrize("subject", [JOINED, SHARED_STEPS])
def test_more_storms_violate_no_guarantee(subject, machines, seeds):
    tally = run_seeds(seeds, subject, SimulationOptions("storm", *machines))
    assert not tally.breaks and tally.outcomes["ended"] > len(seeds) / 2


@pytest.mark.proof
def test_storms_around_both_changes_of_mode_violate_no_guarantee():
    returns = 0
    for seed in range(30):
        rng = random.Random(seed)
        size = rng.randint(2, 3)
        drawn = draw_shared_training(rng, size, JOINED_SECONDS)
        training = replace(drawn, strategy=None, shared=replace(drawn.shared, hides_gradients=False))
        later = [replace(x, time=x.time + 28) for x in draw_joined_faults(rng, "storm", size) if x.kind != "late"]
        jam = Fault(2.0, "jam", (0,), 29.0, pieces=450)
        cluster = run(training, jam, *later, batches=(40,) * size, epochs=3, step_seconds=(0.3 * size,) * size)
        returns += any(snapshot.state.all_reduce.returns for snapshot in cluster.observer.snapshots)
    assert returns >= 15


@pytest.mark.parametrize(("seed", "overlaps"), [(NEAR, False), (FAR, True)])
def test_unequal_machines_end_with_one_complete_model_whether_or_not_their_scripts_wait(seed, overlaps):
    cluster = run(THREE, seed=seed, has_buffer=True)
    assert cluster.outcome == "ended"
    assert any(snapshot.state.cadence.parts > 1 for snapshot in cluster.observer.snapshots) == overlaps


def test_a_seed_determines_the_run():
    logs = [], []
    for log in logs:
        run(TWO, Fault(5.0, "kill", (1,)), Fault(6.0, "restart", (1,)), log=log.append)
    assert logs[0] == logs[1]


@pytest.mark.parametrize(
    ("target", "planted", "kinds", "finding"),
    [
        ("sync_points.SyncPoints.correct_later", lambda *_: None, [], "no sum of steps"),
        ("start.Start.measure_delay", lambda self: self._host.now(), [], "different states: delay"),
        ("rounds.judge_updates", lambda plan, _: plan, ["nan"], "no sum of steps"),
        ("attendance.find_stalled", lambda *_: [], ["hang"], "did not end"),
        ("machine._STEPPING_SECONDS", 0.0, ["hang"], "without a pause"),
        ("reporting.summary._steps", lambda count: f"{count + 1} steps", [], "but the steps were"),
    ],
)
def test_a_planted_fault_is_found(monkeypatch, target, planted, kinds, finding):
    monkeypatch.setattr(f"stretto.joined.protocol.{target}", planted)
    monkeypatch.setattr(JoinedCluster, "seconds_to_end", 800.0)
    with pytest.raises(InvariantError, match=finding):
        run(TWO, *(Fault(8.0, kind, (1,)) for kind in kinds), seed=FAR)


def test_storms_find_a_newcomer_that_keeps_its_own_weights(monkeypatch):
    load = PseudoGradients.load_shared

    def load_wrongly(self, state):
        self.parameters[-1].data.zero_()
        load(self, state)

    monkeypatch.setattr(PseudoGradients, "load_shared", load_wrongly)
    tallies = (run_seeds(range(seed, seed + 1), JOINED, SimulationOptions("deaths", 2, 2)) for seed in range(20))
    failure = next(failure for tally in tallies for failure in tally.breaks)
    assert "different shared weights" in failure.why and len(failure.faults) <= 2


@pytest.mark.parametrize(
    "seed",
    [38, 1535, 1857],
    ids=["leader cut off while it admits", "newcomer lost in its first mean", "three machines, two batches"],
)
def test_rare_storms_of_shared_steps_violate_no_guarantee(seed):
    assert not run_seeds(range(seed, seed + 1), SHARED_STEPS, SimulationOptions("storm", 2, 4)).breaks


@pytest.mark.parametrize(
    "seed",
    [424442, 424410, 424362],
    ids=["one script's checkpoint is beyond the save", "a script catches up with NaN", "going back after steps apart"],
)
def test_storms_with_old_weights_violate_no_guarantee(seed):
    assert not run_seeds([seed], SHARED_STEPS, SimulationOptions("storm", 1, 5)).breaks


def test_a_machine_may_be_lost_between_two_pieces_of_a_tensor():
    assert not run_seeds(range(1175, 1176), JOINED, SimulationOptions("storm", 1, 5)).breaks
