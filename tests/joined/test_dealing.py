"""The turns follow the machines' speeds, but not their noise."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from stretto.joined.protocol.divisions.dealing import Dealer

PLACES = 10
SECONDS = st.dictionaries(st.integers(0, PLACES - 1), st.floats(0.1, 1.0), min_size=1)
DEALERS = st.builds(Dealer, SECONDS, st.just(PLACES), st.booleans(), st.none() | st.integers(0, PLACES - 1))


@pytest.mark.parametrize(
    ("seconds", "turns"),
    [((1, 1.1, 1), (1, 1, 1)), ((1, 1, 2), (2, 2, 1)), ((1, 4), (4, 1)), ((1, 1, 30), (1, 1, 0)), ((1,) * 12,) * 2],
)
def test_a_faster_machine_gets_more_turns(seconds, turns):
    assert Dealer(dict(enumerate(seconds)), len(seconds), may_accumulate=True).deal() == turns


@given(DEALERS, DEALERS)
def test_turns_are_possible_whatever_they_were_before(dealer, earlier):
    turns = dealer.deal(earlier.deal())
    holders = {machine for machine, count in enumerate(turns) if count}
    assert holders and holders <= dealer.seconds.keys()
    assert dealer.kept in holders or dealer.kept not in dealer.seconds
    assert max(turns) <= (4 if dealer.may_accumulate else 1) and sum(turns) <= PLACES


@given(SECONDS, st.booleans())
def test_turns_are_never_much_slower_than_the_fastest_machine(seconds, may_accumulate):
    dealer = Dealer(seconds, PLACES, may_accumulate)
    assert dealer.time_step(dealer.deal()) <= 1.101 * min(seconds.values())


@given(DEALERS, DEALERS)
def test_turns_stay_while_the_speeds_do(dealer, earlier):
    turns = dealer.deal(earlier.deal())
    assert dealer.deal(turns) == turns


@given(SECONDS, st.booleans(), st.randoms())
def test_noise_does_not_make_the_turns_flap(seconds, may_accumulate, rng):
    seen = [()]
    for _ in range(12):
        measured = {machine: own * rng.uniform(0.98, 1.02) for machine, own in seconds.items()}
        if (turns := Dealer(measured, PLACES, may_accumulate).deal(seen[-1])) != seen[-1]:
            seen.append(turns)
    assert len(set(seen)) == len(seen)
