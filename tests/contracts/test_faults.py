"""What every strategy guarantees when agents die, return, are disconnected or get wrong information, in simulated runs.

CI simulates a few runs with random faults for each strategy, ``make proofs`` a hundred, ``make storms`` ten
thousand. A failure prints the seed and the smallest set of faults that causes it; ``stretto simulate --strategy …
--seed … --trace`` shows the run event by event.
"""

from __future__ import annotations

import pytest

import stretto.strategies  # noqa: F401  registers their names
from stretto.core import Strategy
from stretto.simulation import SimulationOptions, Tally, all_strategies, compressed_strategies, run_seeds

pytestmark = pytest.mark.slow

FEW, MANY = range(2), pytest.param(range(2, 100), marks=pytest.mark.proof)
FEWER, SOME = range(1), pytest.param(range(1, 20), marks=pytest.mark.proof)

every_strategy = pytest.mark.parametrize("strategy", all_strategies(), ids=str)


def check(tally: Tally, seeds: range) -> None:
    """Check that no guarantee was violated, and that most runs ended with a surviving agent that has the model."""
    words = [f"seed {b.seed}, {b.agents} agents: {b.why}\n" + "\n".join(b.faults) for b in tally.breaks]
    assert not words, "\n".join(words)
    assert tally.outcomes["ended"] > len(seeds) * 3 // 4


@pytest.mark.sampled(9)
@every_strategy
@pytest.mark.parametrize("seeds", [FEWER, SOME], ids=str)
def test_without_faults_all_agents_end_with_the_weights_of_a_single_process(strategy: Strategy, seeds: range) -> None:
    tally = run_seeds(seeds, strategy, SimulationOptions("none"))
    check(tally, seeds)
    assert tally.outcomes == {"ended": len(seeds)}


@pytest.mark.sampled(7)
@pytest.mark.parametrize("strategy", compressed_strategies(), ids=str)
@pytest.mark.parametrize("seeds", [FEWER, SOME], ids=str)
def test_with_faults_and_any_codec_survivors_agree_and_train_every_sample_once(
    strategy: Strategy, seeds: range
) -> None:
    check(run_seeds(seeds, strategy, SimulationOptions("storm")), seeds)


@pytest.mark.sampled(10)
@every_strategy
@pytest.mark.parametrize("seeds", [FEW, MANY], ids=str)
def test_with_faults_survivors_agree_and_train_every_sample_once(strategy: Strategy, seeds: range) -> None:
    check(run_seeds(seeds, strategy, SimulationOptions("storm")), seeds)
