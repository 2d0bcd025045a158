"""Shared steps keep the script's shuffle."""

import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from support.divided_data import DATA, disagreements, draw, run
from torch.utils.data import DataLoader

from stretto.hooks.messages.data import DataOrder
from stretto.hooks.shared.recipes import BATCHES, Recipe
from stretto.joined.protocol.divisions.step_tally import compare_orders
from stretto.joined.protocol.sharing import Sharing

FRAMEWORK = Recipe(framework="Lightning", micro_batches=2)
ACCUMULATING = Recipe(micro_batches=2)


def seed():
    torch.manual_seed(0), np.random.seed(0), random.seed(0)


def share(script, machine=0, recipe=FRAMEWORK, **options):
    def seeded(rank):
        rank.division.on_recipe(recipe)
        seed()
        return script(rank.division)

    return run(seeded, machine, divide="auto", division=BATCHES, **options)


def train(data, epochs=range(3), after_step=lambda step: None, forward=lambda: None):
    """Return the batches of a training with five steps in an epoch, and an evaluation after each epoch."""
    loader, batches = DataLoader(DATA, 10, shuffle=True), []
    for epoch in epochs:
        for step, batch in enumerate(loader, 5 * epoch + 1):
            batches.append(batch.tolist())
            forward()
            if data is not None:
                data.on_step()
                if len(batches) == 2:
                    data.controller.training.settle_division()
                    data.on_sync(None)
            after_step(step)
        with torch.no_grad():
            list(DataLoader(range(4)))
    return batches


def train_and_draw(data):
    drawn = []
    train(data, after_step=lambda step: drawn.append(draw()))
    return drawn


def alone(script):
    seed()
    return script(None)


def find_seeds(*states):
    active = [
        SimpleNamespace(machine=machine, global_step=0, report=SimpleNamespace(data=state))
        for machine, state in enumerate(states)
    ]
    return compare_orders(Sharing(), active, is_synchronous=True, is_lone=False).seeds


@pytest.mark.parametrize("recipe", [FRAMEWORK, ACCUMULATING, Recipe()])
def test_each_machine_has_the_orders_of_the_script_alone(recipe):
    assert share(train, 0, recipe).result == share(train, 1, recipe).result == alone(train)


def test_what_only_the_first_step_draws_leaves_the_orders_those_of_the_script_alone():
    def script(data):
        layer = torch.nn.LazyLinear(2)
        return train(data, forward=lambda: layer(torch.ones(3)))

    assert share(script, 0, Recipe()).result == share(script, 1, Recipe()).result == alone(script)


def test_a_run_that_an_earlier_release_has_saved_keeps_the_orders_of_the_common_stream():
    def divided(rank):
        seed()
        return train(rank.division)

    assert share(train, keeps_shuffle=False).result[0][::2] == run(divided).result[0][:5]


def test_a_loop_that_shares_its_micro_batches_draws_what_it_draws_alone():
    assert share(train_and_draw, 1, ACCUMULATING).result == alone(train_and_draw)


def test_another_plain_loop_gets_its_own_numbers_at_its_first_sync_point():
    first, second = (share(train_and_draw, machine, Recipe()).result for machine in range(2))
    assert first[0] == second[0] == alone(train_and_draw)[0]
    assert not set(first[1]) & set(second[1])


@pytest.mark.slow
@pytest.mark.parametrize("recipe", [FRAMEWORK, ACCUMULATING, Recipe()])
@pytest.mark.parametrize("restores", [False, True])
@pytest.mark.parametrize("has_dropout", [False, True])
def test_a_resumed_script_has_the_leaders_batches_from_its_admission_on(recipe, restores, has_dropout):
    states = {}

    def leader(data):
        def after_step(step):
            states[step] = torch.get_rng_state(), data.shuffle.describe()
            torch.rand(3 * has_dropout)

        return train(data, range(4), after_step), draw()

    def resumed(data):
        def after_step(step):
            if step == 8:
                data.shuffle.adopt(states[8][1])
            torch.rand(3 * has_dropout)

        draw()
        if restores:
            torch.set_rng_state(states[5][0])
        return train(data, range(1, 4), after_step), draw()

    first, second = share(leader, 0, recipe).result, share(resumed, 1, recipe).result
    assert first[0][8:] == second[0][3:]
    assert recipe != ACCUMULATING or first[1] == second[1]


@pytest.mark.parametrize("draws_in_steps", [False, True])
def test_machines_come_to_one_order_if_only_one_of_them_draws(draws_in_steps):
    states, seeds = {}, {}

    def on_machine(machine):
        def script(data):
            def after_step(step):
                torch.rand(machine * draws_in_steps)
                if step == 2:
                    states[machine] = data.describe()
                    if machine in seeds:
                        data.on_sync(DataOrder(epoch=seeds[machine][0], seed=seeds[machine][1]))

            torch.rand(machine * (not draws_in_steps))
            return train(data, after_step=after_step)

        return share(script, machine)

    assert on_machine(0).result[5:] != on_machine(1).result[5:]
    assert states[0].fingerprints == states[1].fingerprints
    seeds = find_seeds(states[0], states[1])
    first, second = on_machine(0), on_machine(1)
    assert first.result[2:] == second.result[2:] and disagreements(first, second) == []
    assert (first.result[:5] == alone(train)[:5]) == draws_in_steps
