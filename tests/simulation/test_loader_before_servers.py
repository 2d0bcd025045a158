"""With parameter servers a script may create its loader before ``prepare()``."""

from __future__ import annotations

import pytest
import torch
from script_runs import EPOCHS, Accident, ScriptRun


def train(s, loader):
    for epoch in s.agent.epochs(EPOCHS):
        for x in loader:
            s.train(epoch, x)


def loader_first(s):
    loader = s.shard()
    s.prepare()
    train(s, loader)


def loader_last(s):
    s.prepare()
    train(s, s.shard())


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", ["bsp", "asp"])
@pytest.mark.parametrize("accidents", [[], [Accident("kill", 1, 4)]], ids=["calm", "restart"])
def test_the_order_of_shard_and_prepare_changes_nothing(strategy, accidents):
    first, last = (ScriptRun(script, strategy, accidents).run() for script in (loader_first, loader_last))
    assert len(first.hits) == len(accidents) and len(first.ends) == len(last.ends) > 1
    for one, other in zip(first.ends, last.ends, strict=True):
        assert (one.steps, one.has_returned) == (other.steps, other.has_returned)
        assert torch.equal(one.weights, other.weights) and torch.equal(one.tally, other.tally)
