"""Killed at random moments, with or without its disk, a script ends with its own weights, files and numbers.

No job may fail, and none may begin the training again because it lacks some state.
``STRETTO_TEST_SEEDS=1000:1200`` draws other trainings and other stops.
"""

import random

import pytest
from stopped_jobs import Stop
from stopped_jobs import jobs as jobs
from stopped_jobs import real_pace_jobs as real_pace_jobs
from test_generated_trainings import list_seeds

pytestmark = [pytest.mark.network, pytest.mark.slow]


def draw_stops(rng, *, has_output):
    """A later stop may come before the moment of an earlier one, and so in the replay."""
    ways = ["SIGTERM", "SIGTERM", "power cut", "power cut", "crash"]
    return [Stop(rng.random(), rng.choice(ways), has_output and rng.random() < 0.4) for _ in range(rng.randint(1, 3))]


@pytest.mark.parametrize("seed", list_seeds([2, 19, 36], [4, 6, 11, 17, 24, 31, 38, 1040, 1114, 1253]))
def test_a_stopped_script_ends_with_the_weights_files_and_numbers_that_it_has_alone(jobs, seed, record_property):
    rng = random.Random(-seed)
    has_output = rng.random() < 0.7
    training = jobs(seed, has_output=has_output)
    print(stops := draw_stops(rng, has_output=has_output))
    training.finish(*stops)
    record_property("replays", training.said.count("replays its"))
    assert not training.list_differences()
    assert training.claims_match and "the training begins again" not in training.said
    assert "is not the training that" not in training.said
