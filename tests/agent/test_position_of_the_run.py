"""Steps, epochs and checkpoints belong to the run, with ``agent.shard()`` or without it."""

from __future__ import annotations

from contextlib import nullcontext, suppress

import pytest
import torch
from support.processes import agents
from torch import nn

from stretto.agent.agent import Agent
from stretto.checkpoint import Keep
from stretto.checkpoint.saver import Saver

DATA = torch.arange(12.0)[:, None]


class Crash(Exception):
    pass


class Task:
    def __init__(self, agent, strategy="allreduce"):
        torch.manual_seed(0)
        self.model = nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-3, momentum=0.5)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        agent.prepare(self.model, self.optimizer, self.scheduler, strategy=strategy)

    def train(self, x):
        self.model(x).square().mean().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        return x.flatten().tolist()


def saving_agent(folder):
    """Return an agent as `stretto run --checkpoint` starts it, which saves as often as it can."""
    return Agent(saver=Saver(str(folder), 1e-9, Keep(), print))


def wait_for_checkpoint(agent):
    if (saver := agent._components.checkpointer._saver) is not None:
        saver.finish()


def count_steps(agent, strategy):
    """Return agent.steps after each optimizer step: with own batches, with a loader, and with accumulation."""
    task, steps = Task(agent, strategy), []
    for x in agent.shard(DATA, 1):
        task.train(x)
        steps.append(agent.steps)
    for i, x in enumerate(agent.shard(DATA, 1) if strategy != "bsp" else ()):
        with agent.accumulate() if i % 2 == 0 else nullcontext():
            task.model(x).sum().backward()
        if i % 2:
            task.optimizer.step()
            steps.append(agent.steps)
    return steps


@pytest.mark.network
@pytest.mark.sampled(2, among="diloco|bsp")
@pytest.mark.parametrize("strategy", ["allreduce", "delayed", "diloco(4)", "bsp"])
def test_agent_steps_counts_the_steps_of_the_optimizer(strategy):
    assert agents(2, count_steps, strategy) == [list(range(1, 7 if strategy == "bsp" else 10))] * 2


def test_an_agent_alone_counts_in_the_same_way():
    with Agent() as agent:
        assert count_steps(agent, "allreduce") == list(range(1, 19))


def train_own_batches(agent, strategy, crash_at=-1):
    task, made = Task(agent, strategy), 0
    torch.manual_seed(agent.label)
    while agent.steps < 12:
        task.train(torch.randn(4, 1))
        task.scheduler.step()
        made += 1
        wait_for_checkpoint(agent)
        if made == crash_at:
            raise Crash
    agent.synchronize()
    return made, agent.digest(), task.scheduler.last_epoch


@pytest.mark.parametrize("strategy", ["allreduce", "diloco(4)"])
def test_a_loop_with_own_batches_resumes_bit_for_bit(strategy, tmp_path):
    with Agent() as agent:
        _, *expected = train_own_batches(agent, strategy)
    with suppress(Crash), saving_agent(tmp_path) as agent:
        train_own_batches(agent, strategy, crash_at=7)
    with saving_agent(tmp_path) as agent:
        made, *end = train_own_batches(agent, strategy)
    assert made < 12 and end == expected


def test_a_resumed_loop_with_a_counter_of_its_own_gets_a_warning(tmp_path, capfd):
    with suppress(Crash), saving_agent(tmp_path) as agent:
        train_own_batches(agent, "allreduce", crash_at=7)
    with saving_agent(tmp_path) as agent:
        task = Task(agent)
        for _ in range(4):
            task.train(DATA)
        assert agent.steps > 4
    assert "range(agent.steps, n)" in capfd.readouterr().err


def train_gan(agent, crash_at=-1):
    """The critic makes its step between the forward and the backward pass of the generator, which was given first."""
    torch.manual_seed(0)
    nets = [nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1)) for _ in range(2)]
    (generator, critic), optimizers = nets, [torch.optim.SGD(net.parameters(), lr=0.01) for net in nets]
    agent.prepare(*nets, *optimizers)
    made = 0
    while agent.steps < 8:
        fake = generator(torch.randn(4, 1))
        for optimizer, x in (optimizers[1], fake.detach()), (optimizers[0], fake):
            optimizer.zero_grad()
            critic(x).square().mean().backward()
            optimizer.step()
        wait_for_checkpoint(agent)
        if (made := made + 1) == crash_at:
            raise Crash
    return made, agent.digest()


def test_an_iteration_of_a_gan_is_one_step_and_is_saved_whole(tmp_path):
    with Agent() as agent:
        made, digest = train_gan(agent)
    with suppress(Crash), saving_agent(tmp_path) as agent:
        train_gan(agent, crash_at=5)
    with saving_agent(tmp_path) as agent:
        rest, resumed_digest = train_gan(agent)
    assert made == 8 > rest and resumed_digest == digest


def train_epochs(agent, shape, first=0, crash_in=-1):
    """Return the samples of each epoch that the loop has come to."""
    task, loader, seen = Task(agent), agent.shard(DATA, 4), {}
    for epoch in agent.epochs(4) if shape in ("epochs", "breaks") else range(first, 4):
        seen[epoch] = []
        if shape == "looks":
            next(iter(loader)).zero_()
        for x in loader:
            wait_for_checkpoint(agent)
            if epoch == crash_in and seen[epoch]:
                raise Crash
            seen[epoch] += task.train(x)
            if shape == "breaks" and agent.steps % 2 == 0:
                break
        task.scheduler.step()
    return seen, agent.digest()


@pytest.mark.slow
@pytest.mark.parametrize(("shape", "first"), [("epochs", 0), ("breaks", 0), ("range", 2), ("looks", 0)])
def test_a_resumed_script_trains_the_rest_under_the_right_numbers(shape, first, tmp_path):
    with Agent() as agent:
        expected, digest = train_epochs(agent, shape)
    with suppress(Crash), saving_agent(tmp_path) as agent:
        train_epochs(agent, shape, crash_in=2)
    with saving_agent(tmp_path) as agent:
        seen, resumed_digest = train_epochs(agent, shape, first)
    assert min(seen) == (0 if shape == "looks" else 2)
    assert seen[3] == expected[3] and resumed_digest == digest


def look_and_train(agent, looks):
    task, loader = Task(agent), agent.shard(DATA, 2)
    if looks and agent.rank == 0:
        first, second = next(iter(loader)), next(iter(loader))
        assert not torch.equal(first, second)
        for x in loader:
            x.zero_()
            break
    agent.barrier()
    return [task.train(x) for x in loader], loader.proof()


@pytest.mark.network
def test_a_look_at_one_batch_on_one_agent_changes_nothing():
    assert agents(2, look_and_train, True) == agents(2, look_and_train, False)


def test_a_script_that_trains_the_first_batch_of_each_loop_gets_new_ones():
    with Agent() as agent:
        task, loader = Task(agent), agent.shard(DATA, 4)
        assert len({tuple(task.train(next(iter(loader)))) for _ in range(3)}) == 3
