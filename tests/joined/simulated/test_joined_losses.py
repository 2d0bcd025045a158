"""Joined machines go on correctly if one of them fails at an awkward moment."""

from __future__ import annotations

import pytest
from joined_clusters import FAR, THREE, TWO, run
from test_shared_steps_faults import sharing

from stretto.joined.machine.model import Model
from stretto.simulation import Fault

pytestmark = pytest.mark.slow


@pytest.fixture
def strike(monkeypatch):
    """Return a function that plans a fault for the first call of a method of ``Model`` whose arguments fit."""

    def plan(method, label, kind, fits=lambda *_: True, *, after=False):
        original, struck = getattr(Model, method), []

        def call(model, *args):
            result = original(model, *args) if after else None
            process = model._host._process
            if process.label == label and not struck and fits(*args):
                struck.append(Fault(0.0, kind, (label,), 4.0))
                process.cluster.faults = struck
                process.cluster.clock.after(0.0, None, lambda: process.cluster._inject(struck[0]))
                model._host.sleep(6.0)
            return result if after else original(model, *args)

        monkeypatch.setattr(Model, method, call)

    return plan


def ends_after_fault(cluster):
    return cluster.faults and cluster.outcome == "ended"


def test_a_machine_that_returns_within_an_exchange_adopts_the_state_of_the_run(strike):
    strike("exchange", 1, "cut", lambda exchange: exchange.fragments)
    assert ends_after_fault(run(THREE, strategy="local_sgd(8)"))


@pytest.fixture
def equal_saves(monkeypatch):
    """Save each round, and check that all machines save the same weights."""
    monkeypatch.setattr("stretto.simulation.joined.disk._SAVED_ROUNDS", 1.0)
    by_round, snapshot = {}, Model.snapshot

    def compare(model, state):
        assert (by_round.setdefault(state.round, model.copy_shared()) == model.copy_shared()).all()
        return snapshot(model, state)

    monkeypatch.setattr(Model, "snapshot", compare)


@pytest.mark.usefixtures("equal_saves")
def test_a_machine_that_is_cut_off_in_an_exchange_does_not_save_that_round(strike):
    strike("exchange", 1, "cut", lambda exchange: exchange.fragments)
    assert ends_after_fault(run(THREE))


@pytest.mark.usefixtures("equal_saves")
def test_nor_does_one_without_a_script_save_old_weights_of_an_all_reduce(strike):
    strike("_measure_drift", 2, "cut", lambda exchange, _: 2 not in exchange.written, after=True)
    crashes = Fault(2.0, "crash", (2,)), Fault(12.0, "crash", (2,))  # (the last fault ends all cuts)
    cluster = run(sharing(3, steps=64), *crashes)
    assert cluster.faults[0].kind == "cut" and cluster.outcome == "ended"


def test_the_run_continues_after_a_power_cut(monkeypatch):
    monkeypatch.setattr("stretto.simulation.joined.disk._SAVED_ROUNDS", 1.0)
    cluster = run(THREE, Fault(9.0, "blackout", (0,)))
    assert ends_after_fault(cluster) and cluster.observer.commands[-1].weights[0, 0] > 0


def test_the_pieces_after_a_loss_are_a_mean_of_the_remaining_machines(strike):
    strike("exchange", 2, "kill", lambda exchange: exchange.fragments)
    assert ends_after_fault(run(THREE, is_large=True))


def test_the_run_outlives_the_only_machine_that_has_edited_weights(strike):
    strike("exchange", 0, "kill", lambda exchange: list(exchange.written) == [0])
    assert ends_after_fault(run(TWO, Fault(2.0, "crash", (1,)), twist="edit"))


@pytest.mark.parametrize("kind", ["kill", "crash", "cut"])
def test_the_run_outlives_the_machine_that_sends_new_tensors(strike, kind):
    strike("add", 0, kind, lambda slots, _: len(slots) == 1)
    assert ends_after_fault(run(THREE, Fault(2.0, "crash", (2,)), twist="unfreeze", is_exact=False))


@pytest.mark.parametrize("label", [0, 1])
@pytest.mark.parametrize("method", ["publish", "add"])
def test_a_machine_that_is_cut_off_at_the_start_returns(strike, method, label):
    strike(method, label, "cut")
    cluster = run(THREE)
    assert ends_after_fault(cluster) and all(machine.exit_code == 0 for machine in cluster.machines.values())


def test_a_script_that_has_just_started_does_not_wait_for_a_hung_one_for_good():
    faults = Fault(2.0, "crash", (0,)), Fault(5.0, "hang", (1,), 200.0)
    assert any("go on without it" in line for m in run(TWO, *faults).machines.values() for line in m.lines)


def test_a_machine_that_has_just_joined_can_go_on_alone():
    faults = Fault(2.0, "kill", (1,)), Fault(2.5, "restart", (1,)), Fault(6.5, "kill", (0,))
    assert run(TWO, *faults).outcome == "ended"


def test_after_a_power_cut_no_script_trains_ahead_of_those_that_start_later(monkeypatch):
    monkeypatch.setattr("stretto.simulation.joined.disk._SAVED_ROUNDS", 1.0)
    cluster = run(TWO, Fault(2.0, "blackout", (0,)), Fault(2.5, "hang", (1,), 8.0))
    assert all("all machines have the final model" in str(machine.lines) for machine in cluster.machines.values())


def test_a_script_that_dies_in_a_passing_meeting_has_no_weight_in_the_mean():
    assert run(TWO, Fault(10.0, "trip", (1,), pieces=1), seed=FAR).outcome == "ended"


def test_batches_count_as_missed_if_no_update_of_the_last_rounds_has_counted(monkeypatch):
    monkeypatch.setattr("stretto.simulation.joined.disk._SAVED_ROUNDS", 1.0)
    assert run(TWO, Fault(10.0, "blackout", (0,))).outcome == "ended"


def test_an_update_does_not_count_if_its_machine_is_lost_and_returns_in_one_exchange():
    assert (
        run(
            THREE, Fault(5.0, "snap", (1, -1)), seed=FAR, strategy="local_sgd(8)", is_large=True, batches=(18, 12, 6)
        ).outcome
        == "ended"
    )


def test_finished_machines_say_for_which_script_they_wait():
    cluster = run(TWO, Fault(10.0, "hang", (1,), 150.0), batches=(4, 4), step_seconds=(2.8, 2.8))
    assert all("the others wait for machine 1" in str(machine.lines) for machine in cluster.machines.values())


def test_enough_machines_begin_without_a_late_one_which_then_trains_its_share():
    cluster = run(THREE, Fault(0.0, "late", (1,), 3.0))
    assert any("2 of 3 machines train" in str(machine.lines) for machine in cluster.machines.values())
    assert cluster.outcome == "ended" and 1 in {step.machine for step in cluster.observer.steps}


def test_a_part_that_goes_on_alone_ends_with_a_model_of_its_own():
    assert run(TWO, Fault(3.0, "split", (1,), 60.0)).outcome == "ended apart"


def test_a_replacement_resumes_from_the_checkpoint_of_the_leader():
    cluster = run(TWO, Fault(3.0, "kill", (1,)), Fault(3.5, "replace", (1,)), saves_every=5)
    leader, replacement = (cluster.machines[cluster._by_label[label]].script.command for label in range(2))
    assert cluster.outcome == "ended" and set() < set(replacement.start.cells) < set(leader.cells)


@pytest.mark.parametrize("at", [1.0, 10.0], ids=["first round", "last meeting"])
def test_a_script_that_hangs_where_no_round_misses_it_does_not_block_the_end(monkeypatch, at):
    monkeypatch.setattr("stretto.joined.protocol.attendance.LONG_PATIENCE_SECONDS", 30.0)
    assert run(TWO, Fault(at, "hang", (1,)), batches=(4, 4), step_seconds=(2.8, 2.8)).outcome == "ended"
