"""Batch sizes of slow agents."""

from __future__ import annotations

from stretto.parameter_server.batch_size import BatchSizer


def test_a_slow_agent_asks_for_smaller_batches_of_at_least_three_samples() -> None:
    pace = BatchSizer(4)
    for _ in range(20):
        pace.record_push(clock=1, slowest=1, fastest=5)
    assert 2 < pace.batch_size(64) < 16 and pace.batch_size(4) == 3 and pace.batch_size(1) == 1


def test_the_fastest_agent_returns_to_full_batches_and_without_a_limit_all_are_full() -> None:
    pace, free = BatchSizer(4), BatchSizer(None)
    for clock in (1, *[9] * 100):
        pace.record_push(clock, slowest=1, fastest=5)
        free.record_push(clock, slowest=1, fastest=5)
    assert pace.batch_size(64) == free.batch_size(64) == 64
