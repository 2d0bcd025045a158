"""Without options, no step is quantized to bits whose error is large beside the noise of its batch."""

from dataclasses import replace

import pytest
from joined_clusters import run
from test_shared_steps_faults import said
from turn_trainings import by_default

from stretto.simulation import Fault
from stretto.simulation.joined.buckets import ToySummand

pytestmark = pytest.mark.slow

SLOW_RATE = 6e5
"""Two machines gain only with 4 bits."""


@pytest.fixture
def applied(monkeypatch):
    """By step, the bits of the sum that a script has applied."""
    found = {}

    def note(summand, *arguments, read=ToySummand.read):
        found[summand._command.global_step + 1] = summand._precision.bits
        read(summand, *arguments)

    monkeypatch.setattr(ToySummand, "read", note)
    return found


def training(step_seconds=1.2, steps=140, **toy):
    return by_default(step_seconds, step_seconds, steps=steps, fastest=False, least_work=0.0, is_probed=True, **toy)


def list_changes(cluster):
    return {line for line in said(cluster).splitlines() if line.startswith("from step") and "all-reduce" in line}


def test_a_small_error_keeps_4_bits_and_one_line_says_when_they_begin(applied):
    cluster = run(training(steps=60), rate=SLOW_RATE)
    assert applied[60] == 4
    first = min(step for step, bits in applied.items() if bits == 4)
    [line] = list_changes(cluster)
    assert line.startswith(f"from step {first} on") and "4 bits" in line and "--strategy allreduce is exact" in line


@pytest.mark.parametrize("faults", [(), (Fault(12.0, "crash", (1,)),)], ids=["calm", "crash"])
def test_a_large_error_gets_more_bits_from_the_first_step_on_and_fewer_once_it_is_small(applied, faults):
    lines = said(run(training(early_steps=20, early_error=0.2), *faults, rate=SLOW_RATE))
    assert "4 bits would be faster, but their error is not small" in lines
    assert min(bits for step, bits in applied.items() if step <= 20) == 8
    assert applied[140] == 4


def test_an_error_that_is_large_even_with_8_bits_keeps_the_gradients_exact(applied):
    cluster = run(training(steps=40, early_steps=40, early_error=100.0), rate=SLOW_RATE)
    assert set(applied.values()) == {32} and not any("quantized" in line for line in list_changes(cluster))


def test_bits_that_the_user_has_named_are_not_checked(applied):
    named = training(steps=12, early_steps=12, early_error=100.0)
    said(run(replace(named, strategy="allreduce(codec=scaled_int4)"), rate=SLOW_RATE))
    assert applied[12] == 4
