"""Actors that collect, and learners that train on it: nothing too old is used, and actors may die."""

from __future__ import annotations

import multiprocessing
import os
import signal
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from stretto.errors import Refused, ScriptFailed, UsageError
from stretto.federated.wire import SMALL
from stretto.rl.actor import Actor
from stretto.rl.importance_correction import vtrace
from stretto.rl.learner import Learner

SECRET = "a secret of the tests"


def constant_policy(value: float = 0.0) -> nn.Linear:
    model = nn.Linear(2, 1)
    nn.init.constant_(model.weight, value)
    return model


def act(address: str, number: int) -> None:
    """Send the weights that this actor has. Actor 1 dies after its second rollout."""
    policy = constant_policy()
    actor, sent = Actor(address, policy), 0
    while actor.push(number=number, process=os.getpid(), weight=policy.weight.detach()):
        sent += 1
        if number == 1 and sent == 2:
            os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.network
def test_actors_use_the_published_policy_and_are_replaced_when_they_die() -> None:
    policy = constant_policy()
    processes: dict[int, set[int]] = {0: set(), 1: set()}
    with Learner(policy, max_age=2, waiting=2, secret=SECRET) as learner:
        learner.start_actors(2, act)
        while len(processes[1]) < 2:
            for rollout in learner.take(3):
                assert 0 <= rollout.age <= 2 and rollout.version == learner.version - rollout.age
                assert rollout.data["weight"].eq(rollout.version).all()
                processes[rollout.data["number"]].add(rollout.data["process"])
            nn.init.constant_(policy.weight, learner.version + 1.0)
            learner.publish()
    assert len(processes[0]) == 1


def act_once(address: str, number: int) -> None:
    Actor(address, constant_policy()).push(number=number, drawn=np.random.rand())


@pytest.mark.network
def test_actors_run_where_processes_start_by_a_fork_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """That is the default since Python 3.14."""
    monkeypatch.setattr(
        multiprocessing.context._default_context, "_actual_context", multiprocessing.get_context("forkserver")
    )
    with Learner(constant_policy()) as learner:
        learner.start_actors(1, lambda address, number: act_once(address, number))  # noqa: PLW0108  not picklable
        assert learner.take(1)[0].data["number"] == 0


@pytest.mark.network
def test_a_learner_does_not_wait_for_actors_that_have_returned() -> None:
    with Learner(constant_policy(), secret=SECRET) as learner:
        learner.start_actors(2, act_once)
        assert sorted(rollout.data["number"] for rollout in learner.take(2)) == [0, 1]
        with pytest.raises(ScriptFailed, match="all actors have returned"):
            learner.take(1)


@pytest.mark.network
def test_actors_draw_different_random_numbers() -> None:
    with Learner(constant_policy(), secret=SECRET) as learner:
        learner.start_actors(2, act_once)
        assert len({rollout.data["drawn"] for rollout in learner.take(2)}) == 2


@pytest.mark.network
def test_what_an_old_policy_has_seen_is_not_used() -> None:
    policy = constant_policy()
    with Learner(policy, max_age=1, secret=SECRET) as learner:
        with pytest.raises(Refused):
            Actor(learner.address, constant_policy(), secret="another secret of the tests")
        actor = Actor(learner.address, constant_policy(), secret=SECRET)
        assert actor.push(name="old") and actor.version == 0
        learner.publish()
        learner.publish()
        assert actor.push(name="older than it seems") and actor.version == 2
        assert actor.push(name="new", pictures=torch.zeros(SMALL, dtype=torch.uint8))
        assert [rollout.data["name"] for rollout in learner.take(1)] == ["new"]
        assert learner.dropped == 2
    assert not actor.push(name="too late")


def test_an_actor_needs_the_secret_of_its_learner(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("STRETTO_SECRET", raising=False)
    with pytest.raises(UsageError, match="give it the secret"):
        Actor("127.0.0.1:1", constant_policy())


def definition(ratios: Any, rewards: Any, values: Any, discount: float, clip_rho: float, clip_c: float) -> list[float]:
    """Return the targets as equation 1 of the paper writes them."""
    targets, steps = [], len(rewards)
    for s in range(steps):
        target = float(values[s])
        for t in range(s, steps):
            error = min(clip_rho, float(ratios[t])) * float(rewards[t] + discount * values[t + 1] - values[t])
            traces = [min(clip_c, float(ratio)) for ratio in ratios[s:t]]
            target += discount ** (t - s) * float(torch.tensor([1.0, *traces]).prod()) * error
        targets.append(target)
    return targets


def test_vtrace_is_what_the_paper_defines() -> None:
    log_ratios, rewards, values = torch.randn(6), torch.randn(6), torch.randn(7)
    targets, advantages = vtrace(log_ratios, rewards, values, torch.full((6,), 0.9), clip_rho=1.5, clip_c=0.8)
    expected = definition(log_ratios.exp(), rewards, values, 0.9, 1.5, 0.8)
    assert targets.tolist() == pytest.approx(expected, abs=1e-5)
    following = torch.tensor([*expected[1:], float(values[6])])
    rho = log_ratios.exp().clamp(max=1.5)
    assert advantages.tolist() == pytest.approx((rho * (rewards + 0.9 * following - values[:6])).tolist(), abs=1e-5)


def test_vtrace_of_the_present_policy_is_the_return_of_each_episode() -> None:
    discounts = torch.tensor([0.5, 0.0, 0.5])  # an episode ends after the second step
    targets, _ = vtrace(torch.zeros(3), torch.tensor([1.0, 2.0, 4.0]), torch.tensor([9.0, 9.0, 9.0, 8.0]), discounts)
    assert targets.tolist() == [2.0, 2.0, 8.0]
