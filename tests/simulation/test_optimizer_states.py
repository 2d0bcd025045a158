"""Optimizers with master weights, or with more than PyTorch's keys in their state dict, resume and join."""

from __future__ import annotations

from copy import deepcopy
from functools import partial

import pytest
import torch
from script_runs import AGENTS, Accident, ScriptRun
from stopped_runs import SavingRun
from support.edited_scripts import first_and_proofs

pytestmark = pytest.mark.slow


class InState(torch.optim.Optimizer):
    """Keeps master weights in its state, and leaves the loading to PyTorch."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01})

    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        for p in group["params"]:
            p.copy_(self.state[p].setdefault("exact", p.float()).sub_(p.grad, alpha=group["lr"]))


class InAttributes(torch.optim.Optimizer):
    """Saves its moments and master weights under keys of their own."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01})
        self.moments = [torch.zeros(p.shape) for p in parameters]
        self.masters = [p.detach().float() for p in parameters]

    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        for p, moment, master in zip(group["params"], self.moments, self.masters, strict=True):
            p.copy_(master.sub_(moment.lerp_(p.grad.float(), 0.5), alpha=group["lr"]))

    def state_dict(self):
        return {**super().state_dict(), "moments": self.moments, "masters": self.masters}

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.moments, self.masters = deepcopy((state["moments"], state["masters"]))


def prepare(s, kind):
    """The model has a weight, and a bias that starts from 0."""
    model = torch.nn.ParameterList([torch.ones(4), torch.zeros(4)]).bfloat16()
    optimizer = kind(list(model))
    s.agent.prepare(model, optimizer, strategy=s._run.strategy)
    return model, optimizer


def train(s, kind, *, synchronizes=False):
    model, optimizer = prepare(s, kind)
    s.agent.resume()
    while s.agent.steps < 12:
        if synchronizes and s.agent.steps == 6:
            s.agent.synchronize()
        if s.agent.steps == 1:
            optimizer.param_groups[0]["lr"] = 0.02
        s.sleep(1.5)
        sum((p - 2 - s.agent.rank).square().sum() for p in model).backward()
        optimizer.step()
        optimizer.zero_grad()
        s.at("after the step")
        s.files[s.agent.rank, s.agent.steps] = [p.tolist() for p in model], optimizer.param_groups[0]["lr"]


def stop_between_exchanges(folder, script, strategy):
    return SavingRun(script, strategy, lambda label: str(folder / "run"), Accident("break", 0, 6)).run()


def assert_resumes_exactly(folder, script, strategy):
    expected = {(rank, step): x for (rank, step), x in ScriptRun(script, strategy).run().files.items() if step > 6}
    assert stop_between_exchanges(folder, script, strategy).resume().files == expected


@pytest.mark.parametrize("strategy", first_and_proofs(["diloco(4)", "local_sgd(4)", "eager_diloco(4)", "allreduce"]))
@pytest.mark.parametrize("kind", [InState, InAttributes])
def test_a_resumed_run_equals_the_uninterrupted_one(tmp_path, kind, strategy):
    assert_resumes_exactly(tmp_path, partial(train, kind=kind), strategy)


@pytest.mark.parametrize(("kind", "strategy"), [(InState, "allreduce"), (InAttributes, "local_sgd(2)")])
def test_an_agent_that_joins_ends_like_the_others(kind, strategy):
    files = ScriptRun(partial(train, kind=kind), strategy, [Accident("kill", 2, 3)]).run().files
    assert [files[rank, 12] for rank in range(AGENTS)] == [files[0, 12]] * AGENTS


def test_master_weights_follow_the_exchanges_after_the_script_has_reloaded_them():
    def reloading(parameters):
        optimizer = InAttributes(parameters)
        optimizer.register_step_pre_hook(lambda *_: optimizer.load_state_dict(optimizer.state_dict()))
        return optimizer

    found, expected = (ScriptRun(partial(train, kind=kind), "local_sgd(4)").run() for kind in (reloading, InAttributes))
    assert found.files == expected.files


@pytest.mark.parametrize("kind", first_and_proofs([InState, InAttributes]))
def test_master_weights_follow_an_exchange_before_the_first_step_of_a_resumed_run(tmp_path, kind):
    assert_resumes_exactly(tmp_path, partial(train, kind=kind, synchronizes=True), "local_sgd(4)")


@pytest.mark.parametrize("agents", first_and_proofs([4, 2, 1]))
def test_a_resize_does_not_take_a_moment_of_0_for_the_master_weights_of_a_bias(tmp_path, agents):
    def compare(s):
        model, optimizer = prepare(s, InAttributes)
        s.agent.resume()
        s.files[s.agent.rank] = [p.equal(x.bfloat16()) for p, x in zip(model, optimizer.masters, strict=True)]

    stopped = stop_between_exchanges(tmp_path, partial(train, kind=InAttributes), "local_sgd(4)")
    stopped.script = compare
    assert list(stopped.resume(agents).files.values()) == [[True, True]] * agents
