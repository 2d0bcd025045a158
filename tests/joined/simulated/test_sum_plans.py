"""Ranks all-reduce without their machine processes, and those that stay in the run never apply different sums."""

from dataclasses import replace

import pytest
from joined_clusters import FAR, NEAR, run
from test_shared_steps_faults import PLAIN, TRAINER, UNEQUAL, said, sharing

from stretto.communicator.session.gradient_transfers import _Kind, _Transfer
from stretto.hooks.messages.gradients import ApplySum, StartSum
from stretto.joined.protocol.sync import sum_plans
from stretto.simulation import Fault, InvariantError
from stretto.simulation.joined.command import ToyCommand
from stretto.simulation.joined.shared_samples import ONE_MACHINE, ROUNDED

pytestmark = pytest.mark.slow

EARLY = replace(TRAINER, sends_early=True)


@pytest.fixture
def replies(monkeypatch):
    """The step and the reply of each offer that a rank has taken to its machine."""
    found = []

    def note(command, reply, port=None, proceed=ToyCommand.proceed):
        found.append((command.offer.global_step, reply))
        proceed(command, reply, port)

    monkeypatch.setattr(ToyCommand, "proceed", note)
    return found


@pytest.mark.parametrize("machines", [2, 3])
@pytest.mark.parametrize("toy", [TRAINER, PLAIN], ids=["micro-batches", "slices"])
def test_after_the_first_steps_the_machine_processes_judge_no_all_reduce_also_across_rounds(replies, toy, machines):
    cluster = run(sharing(machines, toy, steps=40))
    assert ONE_MACHINE in said(cluster) and cluster.observer.snapshots[-1].state.round > 3
    assert {step for step, reply in replies if not isinstance(reply, ApplySum)} == {1, 2, 3}


def test_a_gradient_that_changes_after_it_has_left_costs_one_more_sum_and_no_sample(replies):
    assert ONE_MACHINE in said(run(sharing(2, EARLY, steps=16)))
    assert {step for step, reply in replies if isinstance(reply, StartSum)} == {1, 3, 10, 11}


@pytest.mark.parametrize("copies", range(1, 8))
@pytest.mark.parametrize(("machines", "codec"), [(2, ""), (3, ""), (3, "(codec=scaled_int4)")])
def test_a_script_may_die_at_any_point_of_an_all_reduce(machines, codec, copies):
    training = sharing(machines, EARLY, steps=12, strategy=f"allreduce{codec}")
    assert (ROUNDED if codec else ONE_MACHINE) in said(run(training, Fault(2.0, "trip", (1,), pieces=copies)))


@pytest.mark.parametrize("seed", [NEAR, FAR])
@pytest.mark.parametrize("messages", range(1, 16, 2))
def test_a_machine_may_die_after_any_message_of_an_all_reduce(seed, messages):
    fault = Fault(3.0, "fall", (1,), pieces=messages)
    assert ONE_MACHINE in said(run(sharing(3, EARLY, steps=12), fault, seed=seed))


@pytest.mark.parametrize("machines", [2, 3])
def test_the_others_go_on_without_a_script_that_hangs_while_they_wait_for_its_gradients(machines):
    lines = said(run(sharing(machines, steps=16), Fault(2.0, "hang", (1,), 200.0)))
    assert ONE_MACHINE in lines and "so the others go on without it" in lines


def test_nobody_waits_for_a_member_that_a_round_has_left_without_work():
    snapshots = run(UNEQUAL, batches=(24, 24)).observer.snapshots
    at_round = next(x.time for x in snapshots if x.state.global_step == 18)
    assert next(x.time for x in snapshots if x.state.all_reduce.step == 19) < at_round + 1


@pytest.fixture
def unacknowledged(monkeypatch):
    """In its fifth all-reduce, the first machine never hears that the others have all parts. The others do."""
    heard = []

    async def receive(transfer, kind, receive=_Transfer._receive_from_all):
        found = await receive(transfer, kind)
        if kind is _Kind.ACKNOWLEDGMENT and transfer._link.rank == 0:
            heard.append(transfer)
            if len(heard) == 5:
                await transfer._link.sleep(3.0)
                transfer._link.mesh.owner.notify_membership("request_new_view", "a test")
                await transfer._link.sleep(100.0)
        return found

    monkeypatch.setattr(_Transfer, "_receive_from_all", receive)


@pytest.mark.usefixtures("unacknowledged")
@pytest.mark.parametrize("toy", [TRAINER, PLAIN], ids=["micro-batches", "slices"])
def test_a_member_applies_the_sum_that_the_others_have_applied_before_a_new_view(replies, toy):
    assert ONE_MACHINE in said(run(sharing(3, toy, steps=12)))
    assert (5, ApplySum()) in replies


@pytest.mark.usefixtures("unacknowledged")
def test_a_member_that_makes_such_a_step_with_another_sum_is_found(monkeypatch):
    monkeypatch.setattr(sum_plans, "catch_up", lambda *_: False)
    with pytest.raises(InvariantError):
        run(sharing(3, steps=12))


def test_a_rank_that_nobody_tells_of_a_failed_script_is_found(monkeypatch):
    monkeypatch.setattr(sum_plans.SumPlans, "_revoke", lambda *_: None)
    with pytest.raises(InvariantError):
        run(sharing(2, steps=12), Fault(2.0, "crash", (1,)))
