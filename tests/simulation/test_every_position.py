"""An agent is paused, or killed and restarted, at every position of a short run, for each common shape of loop."""

from __future__ import annotations

import random
from contextlib import nullcontext

import pytest
import script_loops
import torch
from script_runs import AGENTS, CELLS, EPOCHS, SAMPLES, Accident, ScriptRun

from stretto.errors import UsageError

pytestmark = pytest.mark.slow

GOSSIP, STREAMING = "gossip_sgd(settle=3)", "streaming_diloco(4, 2, 1)"
LOOPS = script_loops.WHOLE_EPOCHS + script_loops.FIXED_STEPS
FEW_LOOPS = [script_loops.loop_over_epochs, *script_loops.ACCUMULATING, script_loops.own_batches]
LOOPS_BY_STRATEGY = {
    "allreduce": LOOPS,
    "diloco(2)": LOOPS,
    "bsp": [loop for loop in LOOPS[:-1] if loop is not script_loops.looks_at_two_loaders],  # (both are refused)
    "delayed": FEW_LOOPS,
    STREAMING: FEW_LOOPS,
    GOSSIP: FEW_LOOPS,
    "asp": FEW_LOOPS[:-1],  # (its agents would leave a loop after different batches)
    "delayed_nesterov(2)": FEW_LOOPS[:-1],
}
CASES = [
    pytest.param(loop, strategy, id=f"{loop.__name__}-{strategy}")
    for strategy, loops in LOOPS_BY_STRATEGY.items()
    for loop in loops
]


def check(loop, strategy, accidents):
    """Check a run with these faults. Return whether an agent has returned, and trained to the end."""
    run = ScriptRun(loop, strategy, accidents).run()
    assert all("have finished" in message for message in run.turned_away), (run.hits, run.turned_away)
    if loop in script_loops.FIXED_STEPS:
        run.check(0, CELLS)
    else:
        # What a lost agent has sent stays in the weights: with gossip in those of its neighbors, with streaming in the
        # fragments that were exchanged last.
        run.check(1, 1 + len(accidents) * (strategy in (GOSSIP, STREAMING)))
    return any(end.has_returned for end in run.ends)


def every_accident(loop, strategy):
    """Return a kill and a pause at each position, in turn of the first agent and of the last."""
    positions = ScriptRun(loop, strategy).run().positions[0]
    labels, kinds = (0, AGENTS - 1), list(enumerate(["kill", "pause"]))
    return [Accident(kind, labels[(at + turn) % 2], at + 1) for at in range(positions) for turn, kind in kinds]


@pytest.mark.parametrize("strategy", ["bsp", "asp"])
def test_with_servers_the_accumulated_gradients_at_the_end_of_an_epoch_count_once(strategy):
    """With bsp the last batch may have no samples. With asp an agent does not know which batch is its last."""
    ScriptRun(script_loops.accumulation, strategy).run().check()


def test_with_asp_gradients_that_are_accumulated_across_epochs_count_once():
    def loop(s):
        s.prepare()
        loader, batches = s.shard(), 0
        for epoch in range(EPOCHS):
            for x in loader:
                s.backward(epoch, x)
                batches += 1
                if batches % 5 == 0:
                    s.step()
        s.step()
        s.agent.synchronize()

    ScriptRun(loop, "asp").run().check()


@pytest.mark.parametrize("strategy", ["bsp", pytest.param("asp", marks=pytest.mark.proof)])
@pytest.mark.parametrize("ending", [pytest.param(name, marks=pytest.mark.proof) for name in ("step", "loader")] + [""])
def test_with_servers_the_last_batches_of_a_loop_count_when_their_step_follows(strategy, ending):
    def loop(s):
        s.prepare()
        loader = s.shard()
        for x in loader:
            with s.agent.accumulate():
                s.backward(0, x)
        if ending == "step":
            s.step()
            s.agent.synchronize()
        for x in s.shard(seed=1) if ending == "loader" else ():
            s.train(1, x)
        s.files[s.agent.label] = loader.ledger.trained

    run = ScriptRun(loop, strategy).run()
    assert list(run.files.values()) == [SAMPLES if ending else 0] * AGENTS
    assert (run.ends[0].tally[0].abs() > 1e-7).sum() == run.files[0]


@pytest.mark.parametrize("strategy", ["bsp", "asp"])
def test_with_servers_a_script_can_clip_accumulated_gradients(strategy):
    def loop(s):
        s.optimizer.register_step_pre_hook(lambda *_: clip(s))
        script_loops.accumulation(s)

    def clip(s):
        assert torch.nn.utils.clip_grad_norm_(s.model.parameters(), 100.0) < 100

    ScriptRun(loop, strategy).run().check()


@pytest.mark.parametrize("batches", [1, 3])
def test_bsp_weights_accumulated_and_skipped_batches_as_allreduce_does(batches):
    def loop(s):
        s.prepare()
        loader = s.shard()
        for epoch in range(EPOCHS):
            for i, x in enumerate(loader):
                if batches == 1 and (i, s.agent.label) == (1, 0):
                    continue
                if i % batches == 0:
                    s.optimizer.zero_grad()
                with nullcontext() if (i + 1) % batches == 0 else s.agent.accumulate():
                    s.backward(epoch, x)
                if (i + 1) % batches == 0:
                    s.optimizer.step()

    bsp, allreduce = (ScriptRun(loop, strategy).run().ends[0].tally.sum(2) for strategy in ("bsp", "allreduce"))
    last_steps = allreduce == allreduce.max()
    torch.testing.assert_close(bsp[last_steps], allreduce[last_steps])


def test_with_bsp_a_step_after_the_loop_trains_the_leftover_batches():
    def loop(s):
        s.prepare()
        loader = s.shard()
        for epoch in range(EPOCHS):
            for x in loader:
                s.backward(epoch, x)
            s.step()

    ScriptRun(loop, "bsp").run().check()


@pytest.mark.parametrize("strategy", ["bsp", "asp"])
def test_a_slow_agent_misses_no_meeting(strategy):
    def loop(s):
        s.prepare()
        loader = s.shard(meet=5, on_meet=lambda: s.agent.mean(1.0))
        for epoch in range(EPOCHS):
            for x in loader:
                s.sleep(4 * (s.agent.label == 0))
                s.train(epoch, x)

    ScriptRun(loop, strategy).run().check()


def test_with_asp_an_agent_does_not_wait_for_samples_that_its_workers_have_read():
    def loop(s):
        s.prepare()
        loader = s.agent.shard(range(SAMPLES), 1, workers=1, epochs=EPOCHS)
        for x in loader:
            s.train(loader.epoch, x)

    ScriptRun(loop, "asp").run().check()


@pytest.mark.parametrize("strategy", ["bsp", "asp"])
def test_a_script_can_switch_from_servers_within_an_accumulated_step(strategy):
    def loop(s):
        s.prepare()
        loader = s.shard(epochs=EPOCHS)
        for i, x in enumerate(loader):
            is_step = i % 3 == 2 or loader.is_last_batch
            with nullcontext() if is_step else s.agent.accumulate():
                s.backward(loader.epoch, x)
            if is_step:
                s.step()
            if i == 0:
                s.agent.switch("ssp(2)")

    ScriptRun(loop, strategy).run().check()


@pytest.mark.parametrize("loop", [script_loops.accumulation, script_loops.own_batches])
def test_with_bsp_a_paused_agent_returns_without_its_old_gradients(loop):
    assert check(loop, "bsp", [Accident("pause", 0, 2)])


def test_with_bsp_an_agent_counts_its_first_step_after_a_return():
    assert check(script_loops.number_of_steps, "bsp", [Accident("pause", 2, 15)])


def test_delayed_means_arrive_with_an_accumulated_step_whose_last_batch_has_no_samples():
    assert check(script_loops.several_accumulated_steps_an_epoch, "delayed", [Accident("pause", 2, 2)])


def test_an_agent_that_is_cut_off_before_the_last_synchronization_does_not_end_as_if_it_had_the_model():
    run = ScriptRun(script_loops.own_batches, "diloco(2)", [Accident("pause", 2, 27), Accident("pause", 1, 28)]).run()
    assert sorted(end.label for end in run.check(0, CELLS).ends) == [0, 1]
    assert run.turned_away[0].startswith("agent 2 was cut off before the last exchange")


def test_a_run_does_not_end_silently_without_rank_0():
    def loop(s):
        script_loops.one_loop(s)
        s.at("before the evaluation")
        s.sleep(20 if s.agent.label else 6)

    last = ScriptRun(loop, "diloco(2)").run().positions[0] - 1
    run = ScriptRun(loop, "diloco(2)", [Accident("pause", 0, last)]).run()
    assert sorted(end.rank for end in run.ends) == [1, 2]
    assert run.turned_away[0].startswith("agent 0 had rank 0, but was removed")


def test_an_agent_that_calls_leave_after_it_has_lost_rank_0_is_warned():
    def loop(s):
        script_loops.one_loop(s)
        s.at("before the evaluation")
        s.sleep(20 if s.agent.label else 6)
        if s.agent.rank == 0:
            s.files["model"] = s.model.state_dict()
        s.agent.leave()

    lines = []
    last = ScriptRun(loop, "diloco(2)", log=lines.append).run().positions[0] - 1
    run = ScriptRun(loop, "diloco(2)", [Accident("pause", 0, last)], log=lines.append).run()
    assert not run.files and not run.turned_away
    assert sum("agent 0 had rank 0, but was removed" in line for line in lines) == 1


def test_an_agent_that_trains_on_after_the_others_have_finished_takes_back_steps_not_batches():
    def loop(s):
        s.prepare()
        for i, x in enumerate(s.shard(epochs=100), 1):
            with s.agent.accumulate() if i % 2 else nullcontext():
                s.backward(0, x)
            if not i % 2:
                s.step()
            if i == 12:
                break

    run = ScriptRun(loop, "diloco(4)", [Accident("kill", 2, 12)]).run()
    assert [(end.steps, end.has_returned) for end in run.ends] == [(6, False), (6, False), (6, True)]


def test_agents_count_the_same_steps_after_a_newcomer_has_accumulated_other_batches():
    assert check(script_loops.several_accumulated_steps_an_epoch, STREAMING, [Accident("kill", 0, 1)])


def test_with_servers_a_newcomer_can_look_at_a_batch_when_the_others_have_taken_all_samples():
    assert check(script_loops.look_before_each_epoch, "bsp", [Accident("kill", 2, 6), Accident("kill", 1, 10)])


def test_an_agent_that_is_paused_while_it_catches_up_continues_with_the_latest_scheduler():
    assert check(script_loops.loop_over_epochs, "asp", [Accident("kill", 0, 11), Accident("pause", 0, 13)])


def test_with_servers_a_script_may_look_only_at_the_loader_that_it_trains_next():
    ScriptRun(script_loops.look_before_each_epoch, "bsp").run().check()
    with pytest.raises(UsageError, match="cannot look at a batch of one"):
        ScriptRun(script_loops.looks_at_two_loaders, "bsp").run()


def test_a_seeded_sample_of_all_faults_does_no_harm():
    rng = random.Random(0)
    strategies = ["allreduce", "diloco(2)", "allreduce", "delayed"] * 4
    cases = [*zip(LOOPS, strategies, strict=False), (script_loops.own_batches, "bsp")]
    returns = [
        check(loop, strategy, [Accident(rng.choice(["kill", "pause"]), rng.choice([0, 2]), rng.randrange(4, 16))])
        for loop, strategy in cases
    ]
    assert sum(returns) >= len(returns) - 2


@pytest.mark.proof
@pytest.mark.parametrize(("loop", "strategy"), CASES)
def test_the_return_of_an_agent_from_any_position_does_no_harm(loop, strategy):
    accidents = every_accident(loop, strategy)
    assert sum(check(loop, strategy, [accident]) for accident in accidents) > len(accidents) / 4


@pytest.mark.proof
@pytest.mark.parametrize(("loop", "strategy"), CASES)
def test_two_faults_close_together_do_no_harm(loop, strategy):
    rng, returns = random.Random(f"{loop.__name__} {strategy}"), 0
    for first in rng.sample(every_accident(loop, strategy), 12):
        second = Accident(
            rng.choice(["kill", "pause"]), rng.choice([1, first.label]), first.position + rng.randrange(1, 7)
        )
        returns += check(loop, strategy, [first, second])
    assert returns > 0


# A newcomer that does something else than the others


def extra_mean(s):
    s.agent.mean(1.0)


def other_weights(s):
    with torch.no_grad():
        s.model[1].add_(1.0)


def extra_backward(s):
    s.backward(0, torch.tensor([0]))


def another_gather(s):
    s.agent.gather(torch.zeros(5000))


@pytest.mark.parametrize(
    ("strategy", "mistake"),
    [
        ("allreduce", extra_mean),
        ("allreduce", other_weights),
        ("allreduce", extra_backward),
        ("diloco(2)", another_gather),
        (GOSSIP, extra_mean),
        pytest.param("bsp", extra_mean, marks=pytest.mark.proof),
        pytest.param("delayed", extra_mean, marks=pytest.mark.proof),
    ],
)
def test_a_newcomer_that_differs_is_turned_away_and_the_others_train_each_sample_once(strategy, mistake):
    def loop(s):
        s.prepare()
        loader, batches = s.shard(epochs=EPOCHS), 0
        for x in loader:
            s.train(loader.epoch, x)
            batches += not s.agent.is_waiting
            if s.life and batches == 1:
                mistake(s)

    run = ScriptRun(loop, strategy, [Accident("kill", 0, 4)]).run().check(1, 1 + (strategy == GOSSIP))
    assert [end.label for end in run.ends] in ([1, 2], [2, 1])
    (message,) = run.turned_away
    assert message.startswith("agent 0 ends, and the others go on without it")


def test_the_others_train_on_if_they_cannot_send_their_state():
    class Unsendable:
        def state_dict(self):
            return {"function": print}

        def load_state_dict(self, state):
            raise AssertionError

    def loop(s):
        s.prepare(Unsendable())
        loader = s.shard(epochs=EPOCHS)
        for x in loader:
            s.train(loader.epoch, x)

    run = ScriptRun(loop, "allreduce", [Accident("kill", 0, 4)]).run().check()
    assert "cannot send what was given to prepare()" in run.turned_away[0]


def test_a_newcomer_with_own_batches_and_its_own_counter_ends_when_the_others_have_finished():
    def loop(s):
        s.prepare()
        for _ in range(12):
            s.train(0, torch.tensor([s.agent.label]))

    run = ScriptRun(loop, "allreduce", [Accident("kill", 0, 20)]).run()
    assert [end.steps for end in run.ends] == [12, 12]
    assert "all other agents have finished" in run.turned_away[0]
