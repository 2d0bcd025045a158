"""What a script writes into its weights is never compressed, accelerated, or mixed into what it evaluates or saves."""

from __future__ import annotations

import itertools

import pytest
import torch
from script_runs import EPOCHS, ScriptRun
from support.edited_scripts import (
    ALL,
    RECOMMENDED,
    REPEATABLE,
    SIZES,
    Action,
    Model,
    Reference,
    assert_same_weights,
    draw_script,
    draw_strategy,
    first_and_proofs,
    train_with_agent,
    written,
)
from test_every_position import every_accident
from torch import nn

from stretto.agent.prepare import synchronizers


def simulate(size, function, *arguments):
    """Return ``function(agent, *arguments)`` of each simulated agent, by rank."""
    results = {}

    def script(s):
        results[s.agent.label] = function(s.agent, *arguments)

    ScriptRun(script, "local_sgd", agents=size).run()
    return [results[rank] for rank in range(size)]


@pytest.mark.slow
@pytest.mark.parametrize("seeds", first_and_proofs([range(3), *(range(i, i + 50) for i in (3, 53, 103))]), ids=str)
def test_random_scripts_compute_what_the_reference_of_the_rule_does(seeds):
    for seed in seeds:
        strategy, size = draw_strategy(seed)
        script = draw_script(seed, size)
        expected = Reference(strategy, size, late=False, buckets=[[0], [1], [2]]).run(script)
        for seen, of_rank in zip(simulate(size, train_with_agent, strategy, script), expected, strict=True):
            assert seen.keys() == of_rank.keys()
            assert_same_weights(seen, of_rank, script)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "strategy"), first_and_proofs(list(enumerate(ALL * 3))))
def test_random_scripts_see_what_they_wrote_and_swaps_change_no_bit(seed, strategy):
    script = draw_script(seed, 2)
    # (Any call of all agents ends an exchange in the background, and so they learn of requests in it earlier.)
    without_swaps = {step: Action(meets=True) if action.restores else action for step, action in script.items()}
    plain = simulate(2, train_with_agent, strategy, without_swaps) if strategy in REPEATABLE else [{}, {}]
    for rank, seen in enumerate(simulate(2, train_with_agent, strategy, script)):
        assert [step for step in plain[rank] if seen[step] != plain[rank][step]] == []
        for step in seen.keys() & script.keys():
            for index, x in written(script[step], step, rank).items():
                assert torch.equal(torch.tensor(seen[step], dtype=torch.float64).split(SIZES)[index], x)


def train(agent, strategy, after_step, steps=30):
    """Return the weights after each step. ``after_step(agent, model, optimizer, step)`` may change them first."""
    model, history = Model(), []
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    agent.prepare(model, optimizer, strategy=strategy)
    for step, _ in enumerate(agent.shard(torch.arange(steps * agent.size), 1), 1):
        (model(step, agent.rank) + sum(p.sum() for p in model.weights)).backward()  # (a steady pull builds momentum)
        optimizer.step()
        optimizer.zero_grad()
        after_step(agent, model, optimizer, step)
        history.append(model.flat())
    return history


def roll_back(agent, model, optimizer, step):
    if step == 13:
        model.load_state_dict(Model().state_dict())
        optimizer.param_groups[0]["lr"] = 0.0


def broadcast(agent, model, optimizer, step):
    if step == 13:
        agent.broadcast()
        optimizer.param_groups[0]["lr"] = 0.0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "load", "round_bytes"),
    first_and_proofs(
        [
            *((one, roll_back, 0) for one in ALL),
            *((one, broadcast, 0) for one in ALL[:2]),
            *((one, roll_back, 256) for one in ALL[:5]),
        ]
    ),
)
def test_weights_that_all_agents_load_stay_exactly_without_momentum_or_residuals(
    strategy, load, round_bytes, monkeypatch
):
    monkeypatch.setattr(synchronizers, "MIN_ROUND_BYTES", round_bytes)
    histories = simulate(3, train, strategy, load, 30)
    loaded = histories[0][12]
    assert loaded != histories[0][11] and all(weights == loaded for one in histories for weights in one[12:])


def freeze(agent, model, optimizer, step):
    if step == 13:
        model.weights[1].requires_grad_(False)


def synchronize_and_freeze(agent, model, optimizer, step):
    if step == 13:
        agent.synchronize()
        model.weights[1].requires_grad_(False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "round_bytes"), first_and_proofs([*((one, 0) for one in ALL), *((one, 256) for one in ALL[:5])])
)
@pytest.mark.parametrize(("action", "common_from"), first_and_proofs([(synchronize_and_freeze, 13), (freeze, 26)]))
def test_a_frozen_layer_stays_once_the_agents_have_averaged_it(strategy, round_bytes, action, common_from, monkeypatch):
    monkeypatch.setattr(synchronizers, "MIN_ROUND_BYTES", round_bytes)
    histories = simulate(2, train, strategy, action, 36)
    first, second, _ = torch.tensor(histories, dtype=torch.float64)[:, common_from - 1 :].split(SIZES, 2)
    assert (second == second[0, 0]).all() and not (first == first[0, 0]).all()


def clamp(agent, model, optimizer, step):
    for p in model.weights:
        p.data.clamp_(-0.5, 0.5)
    if step == 10:
        agent.synchronize()


@pytest.mark.parametrize("strategy", first_and_proofs(ALL))
def test_weights_that_are_clamped_in_each_step_are_averaged(strategy):
    first, second = simulate(2, train, strategy, clamp, 12)
    assert first[9] == second[9] and first[-1] == second[-1]
    assert first[0] != second[0] or strategy.startswith(("post_local_sgd", "push_sum"))  # (these average in step 1)


def shrink_now_and_then(agent, model, optimizer, step):
    if step % 18 == 0:
        model.weights[1].data.mul_(0.99)
    if step == 54:
        agent.synchronize()


@pytest.mark.proof
def test_an_edit_that_all_agents_make_periodically_is_averaged():
    first, second = simulate(2, train, RECOMMENDED, shrink_now_and_then, 55)
    assert first[53] == second[53] and first[52] != second[52]


def decay_and_swap(agent, model, optimizer, step):
    for p in model.weights:
        p.data.mul_(0.999)
    if step == 10:
        if agent.rank == 0:
            model.load_state_dict(Model().state_dict())
        agent.synchronize()


def test_a_script_that_decays_its_weights_by_hand_can_still_swap_in_others():
    assert simulate(2, train, RECOMMENDED, decay_and_swap, 11)[0][9] == Model().flat()


def overflow_and_synchronize(agent, at, swaps):
    model, scaler = Model().float(), torch.amp.GradScaler("cpu", init_scale=4.0)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    agent.prepare(model, optimizer, scaler, strategy=RECOMMENDED)
    for step, _ in enumerate(agent.shard(torch.arange(14), 1), 1):
        scaler.scale(model(step, agent.rank) * (torch.inf if (step, agent.rank) == (at, 0) else 1.0)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        if step == at:
            if swaps and agent.rank == 0:
                model.load_state_dict(Model().state_dict())
            agent.synchronize()
            seen = model.flat()
    return seen


@pytest.mark.proof
@pytest.mark.parametrize("at", [4, 5])
def test_agents_synchronize_after_a_step_that_a_scaler_has_skipped_on_one_of_them(at):
    first, second = simulate(2, overflow_and_synchronize, at, False)
    assert first == second
    assert simulate(2, overflow_and_synchronize, at, True)[0] == Model().float().flat()


def merge_adapter(agent):
    model = nn.Sequential(nn.Linear(9, 9).requires_grad_(False), nn.Linear(9, 9))
    optimizer = torch.optim.SGD(model[1].parameters(), 0.1)
    agent.prepare(model, optimizer, strategy=RECOMMENDED)
    for x in itertools.islice(agent.shard(torch.randn(40, 9), 2), 6):
        model(x).square().mean().backward()
        optimizer.step()
    if agent.rank == 0:
        model[0].weight.data += model[1].weight
    before = agent.digest()
    agent.synchronize()
    return agent.digest() == before


def test_an_adapter_that_one_agent_has_merged_into_frozen_weights_is_not_averaged():
    assert simulate(2, merge_adapter) == [True, True]


LOADED = torch.tensor([0.3, 70.0])


def rolls_back(s):
    s.prepare()
    loader = s.shard(epochs=EPOCHS)
    for x in loader:
        s.train(loader.epoch, x)
        if loader.batches_drawn == 3:
            s.model[1].data.copy_(LOADED)
            s.optimizer.param_groups[0]["lr"] = 0.0
        if loader.batches_drawn == 7:
            s.agent.synchronize()


@pytest.mark.proof
@pytest.mark.parametrize(
    ("strategy", "round_bytes"),
    [
        ("diloco(2, outer=adaptive, codec=feedback(int4))", 0),
        ("diloco(2, codec=int4)", 1),
        ("streaming_diloco(4, 2, 1, codec=int4)", 0),
        ("gossip_sgd(settle=3)", 0),
    ],
)
def test_loaded_weights_stay_whenever_an_agent_fails(strategy, round_bytes, monkeypatch):
    monkeypatch.setattr(synchronizers, "MIN_ROUND_BYTES", round_bytes)
    for accident in every_accident(rolls_back, strategy)[8:32]:
        run = ScriptRun(rolls_back, strategy, [accident]).run()
        assert all(torch.equal(end.weights, run.ends[0].weights) for end in run.ends), run.hits
        torch.testing.assert_close(
            run.ends[0].weights, LOADED, rtol=2e-7, atol=0, msg=f"{run.ends[0].weights} {run.hits}"
        )


def drop_an_optimizer(agent):
    """Return a weight after each step. The last optimizer steps only twice, and the script draws its own batches."""
    weights, history = nn.ParameterList([torch.zeros(1), torch.zeros(1)]), []
    first, last = (torch.optim.SGD([p], 1.0) for p in weights)
    agent.prepare(weights, first, last, strategy="local_sgd(2)")
    for step in range(1, 110):
        (weights[0] * agent.rank).backward()
        first.step()
        first.zero_grad()
        if step <= 2:
            last.step()
        if step == 5:
            agent.synchronize()
        history.append(weights[0].item())
    return history


@pytest.mark.proof
def test_agents_go_on_exchanging_when_the_script_drops_its_last_optimizer():
    equal = [step for step, (x, y) in enumerate(zip(*simulate(2, drop_an_optimizer), strict=True), 1) if x == y]
    assert equal == [2, 5, 103, 105, 107, 109]
