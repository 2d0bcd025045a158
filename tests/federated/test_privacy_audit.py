"""An audit from outside: an observer tells two federations apart no better than the reported epsilon allows.

The federations differ in one client. The observer sees only weights, and guesses by a threshold. How often the guess is
right bounds epsilon from below (Jagielski, Ullman, Oprea: Auditing differentially private machine learning, 2020).
"""

from __future__ import annotations

import math
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np
import pytest
import torch
from support.federations import connect, server

from stretto.federated import Client, Round, simulate
from stretto.federated.randomness import Randomness

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("privacy"), pytest.mark.usefixtures("opacus")]

DELTA = 0.02
"""So large that a few hundred runs can see what happens with this probability."""
CENTRAL = f"fedavg(1, aggregation=private_mean(1, delta={DELTA}))"
LOCAL = f"fedavg(1, noise=gaussian(2, delta={DELTA}))"
NEIGHBORS = {CENTRAL: (2, (0.0, 1e3)), LOCAL: (1, (-1e3, 1e3))}
"""The number of clients, and the only record of client 0 in each of the two federations."""


def train(client: Client, number: int, record: float) -> None:
    """Add the record to the weight. The record of all other clients is 0."""
    model = torch.nn.ParameterList([torch.zeros(1)])
    _, optimizer = client.prepare(model, torch.optim.SGD(model.parameters(), 1.0))
    for x in client.local(torch.tensor([0.0 if number else record])):
        model[0].grad = -x
        optimizer.step()


def observed_epsilon(lower: list[float], higher: list[float], error: float = 1e-3) -> float:
    """Return a lower bound on epsilon that is wrong with at most the probability ``error`` (Clopper and Pearson)."""
    stats = pytest.importorskip("scipy.stats")
    thresholds, runs, bounds = np.linspace(-4, 4, 33), len(lower), [0.0]
    level = error / (4 * len(thresholds))
    for sign, one, other in ((1, higher, lower), (-1, lower, higher)):
        for threshold in thresholds:
            hits, false_hits = (int((sign * np.array(x) > threshold).sum()) for x in (one, other))
            if hits and false_hits < runs and (least := stats.beta.ppf(level, hits, runs - hits + 1)) > DELTA:
                bounds.append(math.log((least - DELTA) / stats.beta.isf(level, false_hits + 1, runs - false_hits)))
    return max(bounds)


def steps_of(history: list[Round]) -> list[float]:
    """The records do not depend on the weights, so each round is a small run of its own. Return their results."""
    return np.diff([0.0, *(result.test["0"] for result in history)]).tolist()


def simulated(strategy: str, record: float, rounds: int, seed: int) -> list[Round]:
    clients = NEIGHBORS[strategy][0]
    options = {"test": dict, "seed": seed, "processes": 1, "progress": False}
    return simulate(partial(train, record=record), clients, strategy, rounds, **options).history


def audit_rounds(strategy: str) -> tuple[float, float]:
    """Return the epsilon that many single rounds show, and the one that is reported for a round."""
    worlds = [simulated(strategy, record, 400, seed) for seed, record in enumerate(NEIGHBORS[strategy][1])]
    return observed_epsilon(*map(steps_of, worlds)), worlds[0][0].epsilon


@pytest.mark.proof
@pytest.mark.parametrize("strategy", NEIGHBORS)
def test_a_round_shows_less_than_the_reported_epsilon(strategy: str) -> None:
    observed, reported = audit_rounds(strategy)
    assert observed < reported


@pytest.mark.proof
@pytest.mark.parametrize("strategy", NEIGHBORS)
def test_the_audit_notices_too_little_noise(strategy: str, monkeypatch: pytest.MonkeyPatch) -> None:
    add = Randomness.add_gaussian
    monkeypatch.setattr(Randomness, "add_gaussian", lambda self, vector, deviation: add(self, vector, deviation / 4))
    observed, reported = audit_rounds(strategy)
    assert observed > reported


@pytest.mark.proof
@pytest.mark.parametrize("strategy", NEIGHBORS)
def test_many_runs_of_several_rounds_show_less_than_the_reported_epsilon(strategy: str) -> None:
    worlds = [
        [simulated(strategy, record, 3, 2 * run + i)[-1] for run in range(1000)]
        for i, record in enumerate(NEIGHBORS[strategy][1])
    ]
    (reported,) = {result.epsilon for world in worlds for result in world}
    observed = observed_epsilon(*([result.test["0"] for result in world] for world in worlds))
    print(f"{strategy}: observed {observed:.2f}, reported {reported:.2f}")
    assert observed < reported


@pytest.mark.proof
@pytest.mark.network
@pytest.mark.parametrize("strategy", NEIGHBORS)
def test_a_real_server_with_the_systems_noise_shows_less_than_the_reported_epsilon(strategy: str) -> None:
    (clients, records), worlds = NEIGHBORS[strategy], []
    for record in records:
        options = {"strategy": strategy, "rounds": 1500, "min_available": clients, "test": dict}
        with server(**options) as (address, result), ThreadPoolExecutor(clients) as pool:
            list(pool.map(partial(train, record=record), [connect(address) for _ in range(clients)], range(clients)))
            worlds.append(result.result(60)[1])
    assert observed_epsilon(*map(steps_of, worlds), error=1e-6) < worlds[0][0].epsilon
