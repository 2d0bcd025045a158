"""A run stops at every position of its script, by ``break`` or by a signal, and is resumed, also with fewer agents."""

from __future__ import annotations

from functools import cache, partial

import pytest
import script_loops
import torch
from script_runs import AGENTS, Accident, ScriptRun
from stopped_runs import SavingRun

pytestmark = pytest.mark.slow

STREAMING, ASYNCHRONOUS = "streaming_diloco(4, 2, 1)", ["asp", "delayed_nesterov(2)"]
STRATEGIES = ["allreduce", "delayed", "diloco(2)", STREAMING, "gossip_sgd(settle=3)", "bsp", *ASYNCHRONOUS]
LOOPS = [script_loops.loop_over_epochs, *script_loops.ACCUMULATING]


@cache
def uninterrupted(loop, strategy):
    return ScriptRun(loop, strategy).run()


def stop_and_resume(folder, loop, strategy, stop, *sizes):
    """Check that each sample is in the weights once, for each number of agents. Return how the last run ends.

    With streaming, fewer agents repeat what some fragments have.
    """
    stopped = SavingRun(loop, strategy, lambda label: str(folder / f"at-{stop.position}"), stop).run()
    for agents in sizes:
        resumed = stopped.resume(agents).check(1, 1 + (strategy == STREAMING and agents != AGENTS), AGENTS)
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
