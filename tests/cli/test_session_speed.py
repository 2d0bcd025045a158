"""The displayed speed is that of the current session, without the earlier sessions of a resumed run."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
from support.jobs import SingleAgent, job, outcome, progress

from stretto import workloads
from stretto.cli import _live_table
from stretto.workloads.result import combine
from stretto.workloads.train import train


class Resumed(SingleAgent):
    """An agent that resumes from a checkpoint when it prepares the model."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self._clock: Any = None
        self._seconds = seconds

    def prepare(self, *objects: Any, **options: Any) -> Any:
        self._clock = objects[2]
        return super().prepare(*objects, **options)

    def shard(self, dataset: Any, batch_size: int, epochs: int = 1, seed: int = 0, **options: Any) -> Any:
        earlier: Any = super().shard(dataset, batch_size, epochs, seed, **options)
        shard: Any = super().shard(dataset, batch_size, epochs, seed, **options)
        list(itertools.islice(earlier, 8))
        shard.load_state_dict(earlier.state_dict())
        self._clock.load_state_dict({"seconds": self._seconds})
        return shard


def test_the_speed_of_a_resumed_run_covers_this_session_only() -> None:
    end = train(Resumed(1000.0), workloads.get("digits"), "mlp", epochs=2)
    result = combine(job(), [end])
    assert result.samples == 2 * 1437 and result.seconds > 1000
    samples, seconds = result.session
    assert samples == end.samples < result.samples and seconds < 500
    assert result.speed == pytest.approx(samples / seconds)


def test_the_speed_of_a_new_run_covers_all_of_it() -> None:
    assert combine(job(), [outcome(0)]).speed == 8 / 2.0
    assert combine(job(), [outcome(0, before=(6, 1.0))]).speed == (8 - 6) / (2.0 - 1.0)


def test_the_live_table_shows_the_speed_of_this_session() -> None:
    assert _live_table._speed(progress(samples=96, seconds=102.0, earlier=100.0)) == 48
