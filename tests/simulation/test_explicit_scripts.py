"""An explicit script survives the restart of an agent, although no agent guesses."""

from __future__ import annotations

from functools import partialmethod

import pytest
import script_loops
from script_runs import CELLS, Accident, ScriptRun

from stretto.agent.components import AgentComponents


@pytest.mark.proof
@pytest.mark.parametrize("position", [4, 14])
@pytest.mark.parametrize("strategy", ["allreduce", "diloco(2)"])
@pytest.mark.parametrize("loop", [script_loops.epochs_of_the_run, script_loops.number_of_steps])
def test_a_restart_does_no_harm_without_guesses(loop, strategy, position, monkeypatch):
    monkeypatch.setattr(AgentComponents, "__init__", partialmethod(AgentComponents.__init__, is_explicit=True))
    run = ScriptRun(loop, strategy, [Accident("kill", 1, position)]).run()
    assert run.hits and len(run.ends) > 1
    run.check(*((0, CELLS) if loop in script_loops.FIXED_STEPS else (1, 1)))  # (as in test_every_position)
