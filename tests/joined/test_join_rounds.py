"""The rules by which the machines of ``stretto join`` plan a round."""

from dataclasses import replace

import pytest
from msgspec.structs import replace as replace_fields

from stretto.errors import Disagreement, UsageError
from stretto.hooks.messages.data import DataState
from stretto.hooks.messages.rounds import Arrival, NewTensor
from stretto.hooks.settings import Options
from stretto.hooks.step.optimizer_calls import OptimizerCalls, ParameterSet
from stretto.joined.protocol import checks, data_checks
from stretto.joined.protocol.attendance import is_over
from stretto.joined.protocol.divisions.paces import measure_speeds
from stretto.joined.protocol.layout import Slot, find_slots
from stretto.joined.protocol.ledger import Ledger, Mark, Shard
from stretto.joined.protocol.plan import commit, plan_round
from stretto.joined.protocol.replicas import ReplicaProgress
from stretto.joined.protocol.reporting.notices import Notices
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.shares import assign_machines
from stretto.joined.protocol.status import Participant, Report, Status

SLOT = Slot("0.0.0.0", "", (3,), "torch.float32")
CONFIG = RunConfig(options=Options(), machines=2)


def plan_of(state, scripts):
    """Return the plan of a full round, with the state after its exchange."""
    plan = plan_round(state, CONFIG, scripts, {})
    return replace(plan, state=commit(plan, range(1), 1, [one.machine for one in scripts]))


def progress_at(global_step, **missed):
    machines = {int(name[1]): ReplicaProgress(round=5, missed=n, reached=global_step - n) for name, n in missed.items()}
    return RunState(round=5, global_step=global_step, rates={"0.0": [1.0]}, replicas=machines)


def training(machine, global_step, rate=1.0, **report):
    return Participant(machine, global_step, Report(**{"steps": 4, "rates": {"0.0": [rate]}} | report))


def test_a_machine_that_lags_counts_less_when_the_learning_rate_has_decayed_since():
    plan = plan_of(progress_at(100, m0=0, m1=60), [training(0, 104, rate=0.25), training(1, 44)])
    assert plan.weights == {0: 1.0, 1: 0.25}


def test_of_scripts_that_restart_together_the_one_leads_whose_share_is_furthest():
    data = Ledger(shards={0: Shard(mark=Mark(1, 90)), 1: Shard(mark=Mark(3, 10))})
    state = replace_fields(progress_at(100, m0=0, m1=0), data=data)
    assert plan_of(state, [training(machine, 2, is_first=True) for machine in (0, 1)]).state.leader == 1


def test_a_script_that_restarts_from_a_checkpoint_counts_as_soon_as_it_has_the_weights():
    first = plan_of(
        progress_at(100, m0=0, m1=0), [training(0, 104), training(1, 52, is_first=True, has_loaded_state=True)]
    )
    assert [*first.weights] == [0] and [*plan_of(first.state, [training(0, 108), training(1, 56)]).weights] == [0, 1]


def test_a_restarted_script_counts_only_from_its_second_interval():
    progress, weights = progress_at(100, m0=0, m1=0), []
    for number in range(3):
        both = [training(0, 104 + 4 * number), training(1, 2 + 4 * number, is_first=number == 0)]
        plan = plan_of(progress, both)
        progress, weights = plan.state, [*weights, plan.weights.get(1, 0)]
    assert weights == [0, 0, 1] and progress.replicas[1].missed == 102


def test_a_machine_that_was_cut_off_sends_no_update_of_old_weights():
    progress = RunState(
        round=7, global_step=108, replicas={0: ReplicaProgress(round=7), 1: ReplicaProgress(round=5, reached=100)}
    )
    plan = plan_of(progress, [training(0, 112), training(1, 104)])
    assert plan.weights == {0: 1.0}
    assert (plan.state.replicas[1].missed, plan.state.replicas[1].dropped) == (8, 4)


def test_a_script_goes_on_lagging_while_the_furthest_one_restarts():
    away = plan_of(progress_at(100, m0=0, m1=60), [training(1, 44)])
    assert (away.state.has_old_rates, away.state.rates, away.weights) == (True, {"0.0": [1.0]}, {1: 1.0})
    back = plan_of(away.state, [training(0, 92, is_first=True), training(1, 48)]).state
    assert (back.replicas[0].missed, back.replicas[1].missed) == (8, 60)


def test_a_script_that_resumes_ahead_of_the_run_makes_the_others_lag():
    plan = plan_of(progress_at(100, m0=0), [training(1, 500, is_first=True), training(0, 104)])
    assert (plan.state.replicas[0].missed, plan.state.replicas[1].missed) == (396, 0)


def test_a_script_that_is_saving_is_not_ended_because_another_one_made_a_later_round():
    progress = RunState(round=7, global_step=100, replicas={0: ReplicaProgress(round=6), 1: ReplicaProgress(round=7)})
    statuses = [
        Status(label=0, machine=0, state="ending", global_step=100),
        Status(label=1, machine=1, state="finished", global_step=100),
    ]
    assert not is_over(statuses, progress)


def test_checkpoints_that_differ_by_a_few_skipped_steps_do_not_lag():
    plan = plan_of(RunState(), [training(0, 500), training(1, 497), training(2, 400)])
    assert [own.missed for own in plan.state.replicas.values()] == [0, 0, 100]


def test_a_script_that_lags_cannot_roll_the_run_back():
    both = [training(0, 104), training(1, 44, written=frozenset({"0.0.0.0"}))]
    plan = plan_of(progress_at(100, m0=0, m1=60), both)
    assert (plan.written, plan.weights) == ({}, {0: 1.0})


@pytest.mark.parametrize(
    ("finished_at", "other", "missed", "over"),
    [(100, "waiting", 60, True), (100, "starting", 0, True), (100, "stepping", 60, False), (80, "waiting", 9, False)],
)
def test_a_run_without_a_leader_ends_with_the_furthest_script(finished_at, other, missed, over):
    report = Report(steps=4) if other == "waiting" else None
    statuses = [
        Status(label=0, machine=0, state="finished", global_step=finished_at),
        Status(label=1, machine=1, state=other, report=report, global_step=0 if other == "starting" else 100 - missed),
    ]
    assert is_over(statuses, progress_at(100, m0=0, m1=missed)) == over


def test_a_further_machine_takes_the_share_of_one_that_is_gone_and_is_else_a_spare():
    holders = {0: 0, 2: 2, 3: None, 4: None}
    statuses = [Status(label=label, machine=machine, state="spare") for label, machine in holders.items()]
    assert assign_machines(statuses, 3) == {0: 0, 2: 2, 3: 1}


def arrive(*checksums_by_rank, shard=None):
    return [
        Arrival(
            rank=rank,
            ranks=len(checksums_by_rank),
            global_step=2,
            steps=2,
            new=[NewTensor(f"0.0.0.{i}", (3,), "f", shard and shard[rank], 0, value) for i, value in enumerate(own)],
        )
        for rank, own in enumerate(checksums_by_rank)
    ]


def test_ranks_are_replicas_only_if_all_their_tensors_agree():
    assert [ranks for _, ranks in find_slots(arrive([1, 2], [1, 2])).values()] == [[0, 1], [0, 1]]
    assert [ranks for _, ranks in find_slots(arrive([1, 2], [1, 3], [1, 2])).values()] == [[0, 2], [0, 2], [1], [1]]
    assert [ranks for _, ranks in find_slots(arrive([1], [1], shard=["a", "b"])).values()] == [[0], [1]]


def test_a_restarted_script_with_other_tensors_is_left_out():
    wider = training(1, 2, is_first=True, new=[(Slot("0.0.0.0", "", (4,), "torch.float32"), 0)])
    other = training(1, 2, is_first=True, new=[(Slot("1.0.0.0", "", (3,), "torch.float32"), 0)])
    assert "float32 [4]" in checks.find_misfit(wider, [SLOT], b"")
    assert "none in common" in checks.find_misfit(other, [SLOT], b"")
    assert checks.find_misfit(training(1, 2, is_first=True, new=[(SLOT, 0)]), [SLOT], b"") is None


def test_a_resume_inside_an_epoch_needs_the_same_number_of_machines():
    def resume(former):
        return [training(0, 50, data=DataState(is_resumed_inside_epoch=True), former_machines=former)]

    assert data_checks.check_resume(resume(2), 2) is None
    assert "not of a run with 2 machines" in data_checks.check_resume(resume(0), 2)
    with pytest.raises(UsageError, match="Use 3 machines"):
        data_checks.check_resume(resume(3), 2)


def test_machines_with_different_orders_of_the_data_are_stopped():
    both = [training(m, 104, data=DataState(fingerprints={"the order of epoch 2": str(m)})) for m in (0, 1)]
    with pytest.raises(Disagreement, match="the order of epoch 2 differs between machines 0 and 1"):
        data_checks.check_data(both, progress_at(100, m0=0, m1=0))


def test_machines_with_the_same_batches_are_stopped():
    both = [training(m, 104, data=DataState(samples="x")) for m in (0, 1)]
    with pytest.raises(Disagreement, match="get the same batches"):
        data_checks.check_data(both, progress_at(100, m0=0, m1=0))


@pytest.mark.parametrize(
    ("calls", "expected"),
    [("aaa", "-xx"), ("ababab", "---x-x"), ("aababa", "-xx-x-"), ("aAaAaA", "--x-x-")],
)
def test_weights_are_exchanged_after_the_last_optimizer_but_after_the_first_of_swapped_tensors(calls, expected):
    iterations, found = OptimizerCalls(), ""
    for call in calls:
        iterations.on_call(ParameterSet("ab".index(call.lower()), int(call.isupper())))
        found += "x" if iterations.can_exchange(needs_full_sync=False) else "-"
    assert found == expected


def test_a_slow_machine_and_one_that_makes_no_step_are_each_named_once():
    said = []
    notices = Notices(said.append)
    state, data = replace_fields(progress_at(100, m0=0, m1=0), leader=0), DataState(is_divided=True, steps_per_epoch=50)
    both = [training(m, 104, step_seconds=1 + 2 * m, optimizers=frozenset("0"), data=data) for m in (0, 1)]
    config = RunConfig(options=Options(strategy="diloco"), machines=2)
    for _ in range(20):
        notices.on_round(state, plan_of(state, both), config, measure_speeds(config, both))
    for seconds in range(200):
        notices.on_waiting([Status(label=2, machine=2, state="stepping", quiet_seconds=seconds)])
    assert len(said) == 2
    assert "machine 1 takes 3.0 times as long" in said[0] and "--share 3,1" in said[0]
    assert "machine 2, which has been stalled for 121 s" in said[1]


def test_a_model_that_does_not_fit_is_named_with_the_memory_that_it_needs():
    slots = [Slot("0.0.0.0", "", (1000, 10**6), "torch.bfloat16")]
    assert checks.find_lack_of_memory(slots, 22 * 10**9, machines=1, has_local_steps=True) is None
    assert "about 44,000 MB" in checks.find_lack_of_memory(slots, 20 * 10**9, machines=2, has_local_steps=True)
    assert checks.find_lack_of_memory(slots, 22 * 10**9, machines=2, has_local_steps=False) is None
