"""Exchanges that run at the same time have different numbers, however long the run is."""

from __future__ import annotations

from support.for_each import for_each

from stretto.communicator.session import rounds
from stretto.transport.mesh import EXCHANGE_BITS


@for_each("time", [1, *((1 << bits) - 1 for bits in (23, 24, 25, 31, 32, 40, 48, 62))])
def test_simultaneous_exchanges_have_different_numbers(time: int) -> None:
    """``time`` counts rounds and clocks. With a hundred per second they reach 2^32 in sixteen months."""
    in_rounds = [
        number
        for at in (time, time + 1)
        for number in (
            *(rounds.exchange_number(at, bucket) for bucket in (0, 1, 1023)),
            rounds.resend_number(at),
            rounds.state_transfer_number(at, 0),
            *(rounds.peer_averaging_number(at, part) for part in (0, 1023)),
            rounds.peer_answers_number(at, 0),
        )
    ]
    outside_rounds = [
        rounds.placement_number(),
        *(rounds.partition_number(slot) for slot in (0, 1 << 20)),
        rounds.shutdown_number(),
        rounds.comparison_number(),
        rounds.disagreement_number(),
        rounds.missed_calls_number(),
        rounds.finished_agents_number(),
    ]
    found = in_rounds + outside_rounds
    assert len(set(found)) == len(found) and min(found) >= 0 and max(found) < 1 << EXCHANGE_BITS
