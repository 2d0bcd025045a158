"""``delayed`` has an exchange in progress between two steps, which the script's own calls must not lose."""

from __future__ import annotations

import copy

import torch
from script_runs import ScriptRun
from torch import nn

SAMPLES = torch.randn(24, 2, generator=torch.Generator().manual_seed(0))


def train(after_third_step):
    """Return the final weights and buffers, which are the same on both agents. Agent 0 is late for the fourth step."""
    found = []

    def script(own):
        model = nn.BatchNorm1d(2)
        _, optimizer = own.agent.prepare(model, torch.optim.SGD(model.parameters(), 0.1), strategy="delayed")
        for number, x in enumerate(own.agent.shard(SAMPLES, 2, seed=0), 1):
            if number == 4 and own.agent.label == 0:
                own.sleep(1.0)
            (model(x) - x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if number == 3:
                after_third_step(own.agent)
        found.append({name: x.tolist() for name, x in model.state_dict().items()})

    ScriptRun(script, "delayed", agents=2).run()
    assert found[0] == found[1]
    return found[0]


def reload(agent):
    agent.load_state_dict(copy.deepcopy(agent.state_dict()))


def test_after_synchronize_the_state_has_the_gradients_that_were_on_their_way() -> None:
    assert train(lambda agent: (agent.synchronize(), reload(agent))) == train(lambda _: None)


def test_a_state_may_be_loaded_during_an_exchange() -> None:
    assert train(reload)["num_batches_tracked"] == 7  # (of six batches; the state lacks the third one)


def test_later_steps_do_not_change_a_state() -> None:
    kept = []

    def keep(agent):
        agent.synchronize()
        state = agent.state_dict()["outers"]
        kept.append((state, repr(state)))

    train(keep)
    assert all("tensor" in text and repr(state) == text for state, text in kept)
