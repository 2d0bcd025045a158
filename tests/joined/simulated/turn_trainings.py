"""Simulated trainings that can take turns, and what their runs show."""

from __future__ import annotations

from dataclasses import replace
from itertools import groupby

from test_training_alone import watch

from stretto.hooks.shared.recipes import Recipe
from stretto.simulation.joined.shared_samples import count_samples
from stretto.simulation.joined.training import ROUNDING, ToySteps, ToyTraining

LIGHT = ToySteps(recipe=Recipe(batch_size=12, slices=12, turn_obstacle=""), least_work=1.0, divide="turns")
"""A slice takes as long as its batch."""
UNSLICEABLE = replace(LIGHT.recipe, loss_obstacle="the toy compares its samples")
TRAINER = replace(LIGHT.recipe, framework="Trainer", counts_steps=True)


def forced(*seconds, steps=60, **changes):
    """``seconds``: of a whole step on each machine."""
    count = len(seconds)
    shared = replace(LIGHT, **changes)
    return ToyTraining(shares=(0,) * count, batches=(steps,) * count, step_seconds=seconds, shared=shared)


def by_default(*seconds, first_turn=8, **changes):
    return forced(*seconds, divide="auto", may_train_alone=True, first_turn=first_turn, **changes)


def history(cluster):
    """Return how the work was assigned, one way after the other: turns, ``"shared"`` or ``"one"``."""
    assert cluster.outcome == "ended"
    newest = (x.state.sharing.assignments[-1] for x in watch(cluster) if x.state.sharing.assignments)
    return [way for way, _ in groupby(x.turns or ("shared" if len(x.workers) > 1 else "one") for x in newest)]


def last_state(cluster):
    return cluster.observer.snapshots[-1].state


def count_batches(cluster):
    """Return how often the final model has each batch."""
    final = next(command for command in cluster.observer.commands if command.exit_code == 0)
    return count_samples(cluster.observer, cluster.observer.training.shared, final.weights[0] > ROUNDING).mean(1)
