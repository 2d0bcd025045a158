"""A run stops at every position of its script, by ``break`` or by a signal, and is resumed, also with fewer agents."""

from __future__ import annotations

from contextlib import nullcontext
from functools import cache, partial

import pytest
import script_loops
import torch
from script_runs import AGENTS, EPOCHS, SAMPLES, Accident, ScriptRun
from stopped_runs import SavingRun
from support.edited_scripts import first_and_proofs

pytestmark = pytest.mark.slow

STREAMING, ASYNCHRONOUS = "streaming_diloco(4, 2, 1)", ["asp", "delayed_nesterov(2)"]
STRATEGIES = ["allreduce", "delayed", "diloco(2)", STREAMING, "gossip_sgd(settle=3)", "bsp", *ASYNCHRONOUS]
LOCAL = ["diloco(4)", STREAMING, "eager_diloco(2)", "easgd(4)", "hierarchical_local_sgd(2, 4)"]
LOOPS = [script_loops.loop_over_epochs, *script_loops.ACCUMULATING]


@cache
def uninterrupted(loop, strategy):
    return ScriptRun(loop, strategy).run()


def stop_and_resume(folder, loop, strategy, stop, *sizes):
    """Check that each sample is in the weights once, for each number of agents. Return how the last run ends."""
    stopped = SavingRun(loop, strategy, lambda label: str(folder / f"at-{stop.position}"), stop).run()
    for agents in sizes:
        resumed = stopped.resume(agents).check()
        assert not stopped.warnings + resumed.warnings, stop
    return resumed.ends[0]


@pytest.mark.parametrize(
    ("strategy", "kind", "position", "agents"),
    [
        pytest.param("bsp", "signal", 2, AGENTS, id="a signal waits for the step"),
        pytest.param("allreduce", "break", 13, AGENTS, id="a break between backward and the step"),
        pytest.param("diloco(2)", "break", 12, 2, id="a resize after an exchange within a step"),
    ],
)
def test_a_stop_within_an_accumulation_loses_no_sample(tmp_path, strategy, kind, position, agents):
    stop_and_resume(tmp_path, script_loops.accumulation, strategy, Accident(kind, 0, position), agents)


@pytest.mark.parametrize("strategy", ["bsp", "diloco(2)"])
def test_the_accumulated_batches_of_a_failed_agent_are_trained_again(strategy):
    run = ScriptRun(script_loops.accumulation, strategy, [Accident("kill", 2, 5)]).run().check()
    assert run.hits == ["kill of agent 2 before backward"]


@pytest.mark.proof
@pytest.mark.parametrize("strategy", ["allreduce", "diloco(2)"])
def test_with_a_scaler_a_break_before_the_step_loses_no_sample(tmp_path, strategy):
    def loop(s):
        s.prepare = partial(s.prepare, torch.amp.GradScaler("cpu"))
        script_loops.accumulation(s)

    stop_and_resume(tmp_path, loop, strategy, Accident("break", 0, 6), AGENTS)


def test_with_asp_a_run_resumes_whose_agents_have_stopped_in_different_epochs(tmp_path):
    loop = script_loops.several_accumulated_steps_an_epoch
    stop_and_resume(tmp_path, loop, "asp", Accident("break", 0, 14), AGENTS - 1, AGENTS)


def test_a_resize_of_gossip_trains_the_pending_samples_of_agents_that_had_left(tmp_path):
    loop = script_loops.accumulation_across_epochs
    stop_and_resume(tmp_path, loop, "gossip_sgd(settle=3)", Accident("signal", 0, 1), AGENTS - 1)


def with_a_schedule(s):
    s.prepare()
    loader = s.shard(epochs=EPOCHS)
    for x in loader:
        s.train(loader.epoch, x)
        s.scheduler.step()
        s.files[s.agent.label] = s.agent.steps, s.scheduler.last_epoch


@pytest.mark.parametrize("strategy", first_and_proofs(LOCAL))
@pytest.mark.parametrize(("kind", "position"), first_and_proofs([("break", 19), ("break", 8), ("signal", 5)]))
def test_a_resize_keeps_a_scheduler_at_the_step_of_the_run(tmp_path, strategy, kind, position):
    stopped = SavingRun(with_a_schedule, strategy, lambda label: str(tmp_path / "run"), Accident(kind, 0, position))
    for steps, scheduled in stopped.run().resume(AGENTS - 1).check().files.values():
        assert steps == scheduled


def test_without_a_scheduler_a_resize_trains_the_batches_since_the_last_exchange_again(tmp_path):
    def loop(s):
        s.agent.prepare(s.model, s.optimizer, strategy=s._run.strategy)
        loader = s.shard(epochs=EPOCHS)
        for x in loader:
            s.files.setdefault("first", s.agent.steps)
            s.train(loader.epoch, x)

    stopped = SavingRun(loop, "diloco(4)", lambda label: str(tmp_path / "run"), Accident("break", 0, 19)).run()
    assert stopped.ends[0].steps == 6
    assert stopped.resume(AGENTS - 1).check().files["first"] == 4


def steps_of_unequal_length(s):
    s.agent.prepare(s.model, s.optimizer, strategy=s._run.strategy)
    loader = s.agent.shard(torch.arange(SAMPLES), 1, epochs=EPOCHS)
    for x in loader:
        s.files.setdefault("first", s.agent.steps)
        is_step = loader.batches_drawn >= 3
        with nullcontext() if is_step else s.agent.accumulate():
            s.backward(loader.epoch, x)
        if is_step:
            s.step()
        if (s.agent.size, s.agent.steps) == (AGENTS, 5):
            break


def test_a_resize_counts_steps_of_unequal_length(tmp_path):
    stopped = SavingRun(steps_of_unequal_length, "diloco(4)", lambda label: str(tmp_path / "run")).run()
    assert stopped.resume(AGENTS - 1).check().files["first"] == 5


@pytest.mark.parametrize("evaluates", first_and_proofs([True, False]))
def test_a_resize_keeps_the_last_local_steps_of_a_script_without_a_loader(tmp_path, evaluates):
    def loop(s):
        s.agent.prepare(s.model, s.optimizer, strategy=s._run.strategy)
        s.agent.resume()
        while s.agent.steps < 6:
            s.train(0, torch.tensor([s.agent.steps]))
            if evaluates and s.agent.steps == 4:
                s.evaluate()

    stopped = SavingRun(loop, "local_sgd(4)", lambda label: str(tmp_path / "run")).run()
    resumed = stopped.resume(AGENTS - 1).ends[0]
    assert resumed.steps == 6
    torch.testing.assert_close(resumed.tally, sum(end.tally for end in stopped.ends) / AGENTS)


def test_with_servers_accumulated_batches_are_no_steps():
    assert [end.steps for end in uninterrupted(script_loops.accumulation, "bsp").ends] == [3] * AGENTS


@pytest.mark.proof
@pytest.mark.parametrize("kind", ["break", "signal"])
@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("loop", LOOPS)
def test_a_stop_at_any_position_loses_no_sample(tmp_path, loop, strategy, kind):
    """With the same number of agents the run also ends at the same step, and after a signal with the same bits."""
    whole = uninterrupted(loop, strategy)
    for position in range(1, whole.positions[0] + 1):
        stop = Accident(kind, 0, position)
        end, expected = stop_and_resume(tmp_path, loop, strategy, stop, AGENTS - 1, AGENTS), whole.ends[0]
        is_resized = (kind, position) == ("signal", 1)  # (agents that have drawn no batch yet leave at once)
        if strategy not in ASYNCHRONOUS and not is_resized:
            assert (end.steps, end.rate) == (expected.steps, expected.rate), stop
            assert kind == "break" or torch.equal(end.weights, expected.weights), stop
