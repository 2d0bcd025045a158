"""Stands in for the policy where real processes must change their division at a certain step, whatever the clock says.

A test that only needs a division names it by an option. ``test_policy.py`` and the simulator test the choice.
"""

from stretto.joined.protocol.divisions import balancing, step_times
from stretto.joined.protocol.policy import choice
from stretto.joined.protocol.policy.values import Candidate, DivisionDecision
from stretto.joined.protocol.sync import all_reduce


def follow(monkeypatch, find_way, *, needs_noise=False):
    """``find_way`` gets the step. If the script rules that way out, the leader trains alone."""

    def choose(measured, allowed, _):
        way = allowed.way or find_way(measured.step)
        candidate = Candidate(way if way in measured.work else "alone")
        return DivisionDecision(candidate=candidate, seconds=measured.alone, needs_noise=needs_noise)

    monkeypatch.setattr(choice, "choose", choose)
    monkeypatch.setattr(balancing, "_GAIN_SECONDS", 1e3)
    monkeypatch.setattr(step_times, "_NOISE_SECONDS", 1e3)
    monkeypatch.setattr(all_reduce, "_MAX_STEPS_ALONE", 9)
    monkeypatch.setattr(all_reduce, "_DELAYS_ALONE", 0)


def share_if_possible(monkeypatch):
    """Unlike any option, this leaves a script its whole batches if slices would change its training."""
    follow(monkeypatch, lambda _: "steps")
