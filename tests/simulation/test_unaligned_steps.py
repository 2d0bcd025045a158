"""With local steps, the agents' accumulated steps may end after different batches.

Joins, changes of strategy and checkpoints then wait for a batch after which no agent is within a step.
"""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch
from script_runs import AGENTS, EPOCHS, SAMPLES, Accident, ScriptRun
from stopped_runs import SavingRun

from stretto.checkpoint import CheckpointStorage

pytestmark = pytest.mark.slow

DILOCO, GOSSIP, STREAMING = "diloco(2)", "gossip_sgd(settle=3)", "streaming_diloco(4, 2, 1)"
BATCHES_PER_EPOCH = 5


@pytest.fixture(autouse=True)
def _checkpoints_are_always_due(monkeypatch):
    monkeypatch.setattr("stretto.agent.saving.checkpointing._INTERVAL_PER_COST", 0)
    monkeypatch.setattr("stretto.agent.saving.schedule._RETRY_SECONDS", 0.0)


def unaligned_steps(s, before_backward=lambda: None):
    """Agent 1 ends its steps one batch later than the others, except at the end of an epoch."""
    s.prepare()
    loader = s.agent.shard(torch.arange(SAMPLES), 1)
    for epoch in range(EPOCHS):
        for i, x in enumerate(loader):
            before_backward()
            is_step = (i + s.agent.label) % 2 == 0 or loader.is_last_batch
            with nullcontext() if is_step else s.agent.accumulate():
                s.backward(epoch, x)
            if is_step:
                s.step()


@pytest.mark.parametrize("strategy", [GOSSIP, STREAMING])
def test_an_agent_returns(strategy):
    run = ScriptRun(unaligned_steps, strategy, [Accident("kill", 2, 2)]).run().check(1, 2)
    assert sorted(end.has_returned for end in run.ends) == [False, False, True]


@pytest.mark.parametrize("strategy", [DILOCO, GOSSIP, STREAMING])
def test_the_strategy_changes_when_all_steps_end_together(strategy):
    def loop(s):
        def switch():
            s.files.setdefault(s.agent.label, []).append(str(s.agent.strategy).startswith("local_sgd"))
            s.agent.switch("local_sgd(3)")

        unaligned_steps(s, switch)

    run = ScriptRun(loop, strategy).run().check()
    assert [has_switched.index(True) for has_switched in run.files.values()] == [BATCHES_PER_EPOCH] * AGENTS


@pytest.mark.parametrize(("strategy", "disks"), [(DILOCO, 1), (STREAMING, AGENTS)])
def test_all_agents_save_after_the_same_batch(tmp_path, strategy, disks):
    def loop(s):
        saved = s.files[s.agent.label] = []
        unaligned_steps(s, lambda: saved.append(s.components.checkpointer.last_saved_step))

    run = SavingRun(loop, strategy, lambda label: str(tmp_path / str(label % disks)), every=0.0).run().check()
    assert [min(step for step in run.files[label] if step > 0) for label in range(AGENTS)] == [
        BATCHES_PER_EPOCH
    ] * AGENTS


@pytest.mark.parametrize("strategy", [DILOCO, STREAMING])
def test_agents_with_different_step_counts_and_schedulers_resume_exactly(tmp_path, strategy):
    def loop(s):
        s.prepare()
        loader = s.agent.shard(torch.arange(SAMPLES), 1, epochs=EPOCHS)
        for i, x in enumerate(loader, 1):
            is_step = i % (s.agent.label + 1) == 0 or loader.is_last_batch
            with nullcontext() if is_step else s.agent.accumulate():
                s.backward(loader.epoch, x)
            if is_step:
                s.step()
                s.scheduler.step()

    def describe(run):
        return sorted((end.label, end.steps, end.rate, end.weights.tolist()) for end in run.ends)

    whole = SavingRun(loop, strategy, lambda label: str(tmp_path / "whole")).run()
    stopped = SavingRun(loop, strategy, lambda label: str(tmp_path / "stopped"), Accident("signal", 0, 2)).run()
    assert sorted(end.steps for end in stopped.ends) == [2, 3, 6]
    assert describe(stopped.resume()) == describe(whole)


@pytest.mark.proof
@pytest.mark.parametrize("disks", [1, AGENTS])
@pytest.mark.parametrize("strategy", [DILOCO, GOSSIP, STREAMING])
def test_agents_that_save_survive_a_fault_at_any_position_of_an_epoch(tmp_path, strategy, disks):
    def check(folder, accident):
        run = SavingRun(
            unaligned_steps, strategy, lambda label: str(folder / str(label % disks)), every=0.0, accidents=[accident]
        ).run()
        assert len(run.check(1, 2).ends) == AGENTS, (accident, run.turned_away)
        assert CheckpointStorage(folder / "0").latest().name.parts == AGENTS

    for position in range(1, 15):
        for turn, kind in enumerate(["kill", "pause"]):
            check(tmp_path / f"{kind}{position}", Accident(kind, (position + turn) % AGENTS, position))
