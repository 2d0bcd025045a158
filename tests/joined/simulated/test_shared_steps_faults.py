"""Joined machines that share their steps go on correctly, and say the truth, whichever of them fails."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace

import numpy as np
import pytest
from joined_clusters import FAR, run

from stretto.hooks.shared.recipes import Recipe
from stretto.hooks.step.controller import StepController
from stretto.hooks.step.orders import RunOrders
from stretto.hooks.step.work import StepWork
from stretto.joined.protocol.divisions import StepTally
from stretto.joined.protocol.state_transfer import StateTransfer
from stretto.simulation import Fault, InvariantError, search
from stretto.simulation.joined.script import ToyScript
from stretto.simulation.joined.shared_samples import ONE_MACHINE, ROUNDED, count_samples
from stretto.simulation.joined.step_loop import StepLoop
from stretto.simulation.joined.training import ROUNDING, ToySteps, ToyTraining

pytestmark = pytest.mark.slow

TRAINER = ToySteps(
    recipe=Recipe(framework="Trainer", micro_batches=6, batch_size=1, counts_steps=True), recomputes=True
)
PLAIN = ToySteps(recipe=Recipe(batch_size=12, slices=12), read_ahead=2)


def sharing(machines, shared=TRAINER, steps=24, strategy="allreduce"):
    """A step takes a quarter of a second."""
    return ToyTraining(
        shares=(0,) * machines,
        batches=(steps,) * machines,
        step_seconds=(0.25 * machines,) * machines,
        strategy=strategy,
        shared=shared,
    )


def local(machines, shared=TRAINER, steps=48):
    return sharing(machines, replace(shared, hides_gradients=True), steps, strategy=None)


def said(cluster):
    assert cluster.outcome == "ended"
    return "\n".join(line for machine in cluster.machines.values() for line in machine.lines)


def missed_steps(cluster):
    final = next(command for command in cluster.observer.commands if command.exit_code == 0)
    counts = count_samples(cluster.observer, cluster.observer.training.shared, final.weights[0] > ROUNDING)
    return (counts == 0).mean(1).sum()


def last_parts(cluster):
    """The number of samples that each machine has computed of the last step."""
    last = cluster.observer.training.batches[0] - 1
    return {step.machine: len(step.samples) for step in cluster.observer.steps if step.batch == last}


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "fault",
    [
        Fault(2.0, "kill", (0,)),
        Fault(2.0, "crash", (0,)),
        Fault(2.0, "trip", (1,), pieces=1),
        Fault(2.0, "trip", (1,), pieces=2),
        Fault(2.0, "cut", (1,), 5.0),
        Fault(2.0, "hang", (0,), 75.0),
    ],
    ids=lambda fault: fault.kind,
)
def test_a_trainer_gets_the_model_of_one_machine_whichever_fails(fault):
    assert ONE_MACHINE in said(run(sharing(2), fault))


def test_a_lost_machine_costs_at_most_its_part_of_an_interval():
    assert 0 < missed_steps(run(local(3), Fault(6.0, "kill", (1,)))) <= 16 / 3 + 1e-9


@pytest.mark.parametrize("training", [sharing(2, steps=14), local(2, steps=40)], ids=["all-reduce", "local steps"])
def test_an_added_machine_gets_an_equal_part(training):
    assert last_parts(run(training, Fault(1.5, "add", (0,)))) == {0: 2, 1: 2, 2: 2}


@pytest.mark.parametrize("slowdown", [3, 20])
def test_a_slow_machine_gets_fewer_samples_and_none_is_missed_while_rounds_overlap(slowdown):
    cluster = run(local(2, PLAIN, 64), Fault(9.0, "slow", (1,), pieces=slowdown), seed=FAR)
    assert any(snapshot.state.cadence.parts > 1 for snapshot in cluster.observer.snapshots)
    assert last_parts(cluster)[0] > 7 and "missed no sample" in said(cluster)


def test_a_script_that_restarts_far_behind_the_run_catches_up():
    assert last_parts(run(local(2, steps=70), Fault(6.0, "crash", (1,)))) == {0: 3, 1: 3}


def test_a_slow_link_ends_the_all_reduce():
    assert "they made local steps after step 2" in said(run(sharing(2, steps=8, strategy=None), seed=FAR))


@pytest.mark.parametrize("fault", [Fault(2.0, "fall", (1,), pieces=9), Fault(2.0, "trip", (1,), pieces=1)], ids=str)
def test_a_failure_inside_a_rounded_all_reduce_changes_nothing(fault):
    assert ROUNDED in said(
        run(sharing(3, replace(TRAINER, sends_early=True), steps=8, strategy="allreduce(codec=scaled_int4)"), fault)
    )


def test_a_run_of_one_machine_shares_its_steps_with_an_added_one():
    cluster = run(sharing(1, steps=130, strategy=None), Fault(2.0, "add", (0,)))
    assert ONE_MACHINE in said(cluster) and last_parts(cluster) == {0: 3, 1: 3}


JAM = Fault(2.0, "jam", (0,), 30.0, pieces=450)


def test_the_all_reduce_returns_when_the_link_recovers():
    text = said(run(sharing(2, steps=110, strategy=None), JAM))
    assert text.index("on, they make local steps") < text.rindex("on, they all-reduce their exact")
    assert "of the steps were local steps" in text and "missed no sample" in text


def test_equal_weights_do_not_travel(monkeypatch):
    monkeypatch.delattr("stretto.joined.machine.adapter.AgentCollectives.average")
    assert ONE_MACHINE in said(run(sharing(2, steps=20)))


@pytest.mark.parametrize(("error", "has_drifted"), [(1e-6, False), (0.5, True)])
def test_updates_of_equal_norms_that_differ_beyond_last_bits_end_the_claim(monkeypatch, error, has_drifted):
    update = StepLoop._update

    def err(loop, step):
        """The mean of the machines stays right."""
        update(loop, step)
        command = loop._command
        if step == 10:
            cells = command.gradient.nonzero()[0]
            command.weights[1, cells] += np.array([error, -error]) * (-1) ** command.machine

    monkeypatch.setattr(StepLoop, "_update", err)
    with pytest.raises(InvariantError, match=r"not quite.*had drifted apart") if has_drifted else nullcontext():
        assert ONE_MACHINE in said(run(sharing(2, steps=12)))


def test_a_spare_that_ends_last_does_not_spoil_the_result():
    two_batches = replace(TRAINER, recipe=replace(TRAINER.recipe, micro_batches=2))
    assert ONE_MACHINE in said(run(sharing(3, two_batches, steps=6)))


def test_a_machine_that_is_lost_before_the_first_round_is_in_the_tally():
    assert "have missed about 6 samples" in said(run(local(2, steps=6), Fault(0.7, "kill", (1,))))


def test_a_machine_that_computes_nan_is_left_out_and_the_others_recompute_its_work():
    text = said(run(sharing(2, steps=12), Fault(1.5, "nan", (1,))))
    assert "is left out, since it computes other gradients" in text and ONE_MACHINE in text


def test_nan_that_cannot_be_recomputed_stops_the_run():
    assert run(sharing(2, PLAIN), Fault(1.5, "nan", (1,))).outcome == "not finite"


def test_no_other_fault_excuses_a_run_that_seems_to_diverge(monkeypatch):
    for module in "hooks.messages.offers", "joined.protocol.sync.contributions":
        monkeypatch.setattr(f"stretto.{module}.find_suspects", lambda *_: [1])
    with pytest.raises(InvariantError, match="seems to diverge"):
        run(sharing(2, PLAIN), Fault(1.5, "slow", (1,), pieces=2))


@pytest.mark.parametrize("machine", [0, 2], ids=["source", "taker"])
def test_a_script_that_dies_while_optimizer_states_are_copied_does_no_harm(monkeypatch, machine):
    list_optimizer_state, struck = ToyScript.list_optimizer_state, []

    copies = []
    broadcast = StateTransfer._broadcast
    monkeypatch.setattr(StateTransfer, "_broadcast", lambda *args: copies.append(1) or broadcast(*args))

    def die_in_copy(script):
        if script.machine == machine and copies and not struck:
            script.command.copies_left = 2
            struck.append(script)
        return list_optimizer_state(script)

    monkeypatch.setattr(ToyScript, "list_optimizer_state", die_in_copy)
    assert ONE_MACHINE in said(run(sharing(3, steps=4), Fault(1.5, "crash", (2,)), epochs=3)) and struck


def test_steps_that_are_lost_with_the_only_script_that_has_them_end_the_claim_of_one_machine(monkeypatch):
    write, struck = ToyScript.write, []

    def die_in_write(script, blocks, **options):
        script.command.copies_left = int(script.machine == 0 and script.global_step > 4 and not struck)
        struck.extend([script] * script.command.copies_left)
        write(script, blocks, **options)

    monkeypatch.setattr(ToyScript, "write", die_in_write)
    assert "not quite" in said(run(sharing(2, steps=4), Fault(1.5, "crash", (1,)), epochs=3))


@pytest.mark.parametrize("training", [sharing(2), local(2, steps=24)], ids=["all-reduce", "local steps"])
def test_after_a_power_cut_a_checkpoint_that_is_newer_than_the_saved_run_counts(monkeypatch, training):
    monkeypatch.setattr("stretto.simulation.joined.disk.ToyDisk._is_due", lambda _, state: state.round == 1)
    cluster = run(training, Fault(5.5, "blackout", (0,)), saves_every=12)
    assert "checkpoint of step 12" in said(cluster) and not missed_steps(cluster)
    assert (ONE_MACHINE in said(cluster)) == (training.strategy == "allreduce")


@pytest.mark.parametrize("saves_every", [0, 12])
def test_after_a_power_cut_the_all_reduce_goes_on_with_the_saved_optimizer_state(monkeypatch, saves_every):
    monkeypatch.setattr("stretto.simulation.joined.disk.ToyDisk._is_due", lambda _, state: state.round > 0)
    text = said(run(sharing(2, steps=15), Fault(6.5, "blackout", (0,)), epochs=2, saves_every=saves_every))
    assert "from its saved state, after step 15" in text and ONE_MACHINE in text


def test_the_batches_that_a_resumed_script_has_read_ahead_fit_any_saved_assignment():
    """The saved run had given all of those steps to one machine."""
    faults = Fault(1.116, "power", (0,)), Fault(1.859, "restart", (0,)), Fault(9.135, "blackout", (1,))
    text = said(search.run_one(662, search.SHARED_STEPS, 2, faults))
    assert "from its saved state, after step 2" in text and ONE_MACHINE in text


def slice_on_unequal_machines(machines):
    recipe = Recipe(framework="Trainer", batch_size=12, slices=12, counts_steps=True)
    training = sharing(machines, ToySteps(recipe=recipe, read_ahead=4))
    return replace(training, step_seconds=tuple(0.25 * machines * (1 + 2 * number) for number in range(machines)))


def test_a_loader_that_reads_ahead_loses_no_sample_in_a_resume_on_fewer_machines(monkeypatch):
    monkeypatch.setattr("stretto.simulation.joined.disk.ToyDisk._is_due", lambda _, state: state.round > 0)
    cluster = run(slice_on_unequal_machines(3), Fault(5, "blackout", (0,)), saves_every=4, resumes_with=2)
    assert "from its saved state" in said(cluster) and ONE_MACHINE in said(cluster) and not missed_steps(cluster)


def test_a_run_makes_no_claim_if_it_assigns_steps_whose_slices_are_already_cut(monkeypatch):
    monkeypatch.setattr("stretto.joined.protocol.divisions.assigning._count_read_ahead", lambda report: 0)
    with pytest.raises(InvariantError, match=r"nothing has failed, but the machines .*a loader had read ahead"):
        run(slice_on_unequal_machines(2))


def test_the_longest_history_leads_and_a_restarted_script_gets_it():
    cluster = run(sharing(3, steps=4), Fault(2.5, "crash", (0,)), Fault(6.5, "crash", (1,)), epochs=8)
    first, *others = (command.metrics for command in cluster.observer.commands if command.exit_code == 0)
    assert others == [first] * 2 and [*first] == [*range(4, 33, 4)] and [*dict.fromkeys(first.values())] == [*"012"]


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("target", "planted", "training", "kind", "finding"),
    [
        ("sync.AllReduce.find_receivers", lambda *_: (), sharing(2), "crash", "wrong optimizer state"),
        (
            "reporting.outcome.describe_model",
            lambda *_: ONE_MACHINE,
            sharing(2, PLAIN),
            "kill",
            "has the samples of step",
        ),
        (
            "divisions.step_tally.count",
            lambda *_, **__: StepTally(48, 0.0),
            local(2),
            "kill",
            "but the final model lacks",
        ),
        ("divisions.assigning.Assigner._count_lead", lambda *_: 0, local(2, PLAIN, 40), "add", "twice"),
        ("divisions.assigning.Assigner.assign", lambda self, *_: self.state.sharing, local(2), "leave", "cost"),
    ],
)
def test_a_planted_fault_is_found(monkeypatch, target, planted, training, kind, finding):
    monkeypatch.setattr(f"stretto.joined.protocol.{target}", planted)
    monkeypatch.setattr("stretto.joined.protocol.sync.AllReduce.check_updates", lambda _, plan, __: plan)
    monkeypatch.setattr("stretto.joined.protocol.sync.all_reduce._DISTANCE", np.inf)
    with pytest.raises(InvariantError, match=finding):
        run(training, Fault(1.5, kind, (1,)))


@pytest.mark.parametrize(
    ("method", "spoil", "training"),
    [
        ("loss_scale", lambda own, *args: 0.9 * own(*args), sharing(2, steps=4)),
        ("loss_scale", lambda *_: 1.0, sharing(2, ToySteps(recipe=Recipe(batch_size=5, slices=5)), steps=4)),
        ("finish_locally", lambda *_: 1.0, local(2, steps=4)),
    ],
    ids=["micro-batches", "uneven slices", "local steps"],
)
def test_a_fault_in_the_loss_scale_of_the_controller_is_found(monkeypatch, method, spoil, training):
    assert "missed no sample" in said(run(training))
    owner = StepWork if method == "loss_scale" else StepController
    own = getattr(owner, method)
    monkeypatch.setattr(owner, method, lambda *args: spoil(own, *args))
    with pytest.raises(InvariantError, match=r"wrong factor|no sum of steps"):
        run(training)


@pytest.mark.parametrize(
    ("method", "planted"),
    [
        ("fast_forwards", lambda self, step: step < self.latest.fast_forward_until),
        ("may_update", lambda *_: True),
    ],
    ids=["a step too few", "the optimizer stays on"],
)
def test_a_fault_in_the_fast_forwarding_of_the_controller_is_found(monkeypatch, method, planted):
    monkeypatch.setattr(RunOrders, method, planted)
    with pytest.raises(InvariantError):
        run(sharing(2, steps=12), Fault(1.5, "crash", (1,)))


def never_want_weights(monkeypatch):
    monkeypatch.setattr("stretto.simulation.joined.disk._SAVED_ROUNDS", 0.0)


def test_with_equal_weights_the_scripts_write_them_only_in_their_first_and_last_rounds(monkeypatch):
    never_want_weights(monkeypatch)
    steps = set()

    def write(script, blocks, write=ToyScript.write, **options):
        steps.add(script.global_step)
        write(script, blocks, **options)

    monkeypatch.setattr(ToyScript, "write", write)
    assert ONE_MACHINE in said(run(sharing(2, steps=60)))
    assert steps == {2, 60}


def test_a_machine_that_replaces_a_lost_one_gets_the_weights_after_rounds_without_them(monkeypatch):
    never_want_weights(monkeypatch)
    text = said(run(sharing(3, steps=90), Fault(9.0, "kill", (1,)), Fault(10.0, "replace", (1,))))
    assert ONE_MACHINE in text and "all machines have the final model" in text


def test_a_run_stops_if_it_loses_all_scripts_that_have_weights_which_no_machine_has_copied(monkeypatch):
    """The survivor fails in the very round that would have copied them."""
    never_want_weights(monkeypatch)

    def write(script, blocks, write=ToyScript.write, **options):
        if script.global_step > 20:
            script.command.end(1)
        write(script, blocks, **options)

    monkeypatch.setattr(ToyScript, "write", write)
    cluster = run(sharing(2, steps=90), Fault(9.0, "crash", (1,)))
    assert all("add --resume to continue" in str(machine.error) for machine in cluster.machines.values())


UNEQUAL = replace(
    sharing(2, replace(TRAINER, recipe=replace(TRAINER.recipe, micro_batches=2)), steps=100), step_seconds=(2.0, 0.25)
)
"""The slow first machine soon has no work, and gets only the weights."""


def errors(cluster):
    return {str(machine.error) for machine in cluster.machines.values() if machine.error is not None}


def test_the_run_goes_back_to_a_whole_copy_if_the_only_script_with_the_optimizer_state_crashes():
    text = said(run(UNEQUAL, Fault(32.0, "crash", (1,))))
    assert "from the last whole copy" in text and ONE_MACHINE in text


def test_the_run_fails_if_no_machine_has_the_optimizer_state(monkeypatch):
    monkeypatch.setattr("stretto.simulation.joined.disk._SAVED_ROUNDS", 0.0)
    cluster = run(UNEQUAL, Fault(32.0, "kill", (1,)))
    (error,) = errors(cluster)
    assert "no machine has an optimizer state" in error


def test_a_script_that_has_loaded_only_weights_supplies_no_result(monkeypatch):
    monkeypatch.setattr("stretto.simulation.joined.disk._SAVED_ROUNDS", 1.0)
    training = sharing(2, replace(PLAIN, saves_only_weights=True), steps=16)
    (error,) = errors(run(training, Fault(7.0, "blackout", (0,)), epochs=3, saves_every=16))
    assert "does not tell its step" in error
