"""The part of a step that machines divide is timed in warm steps, after the device has finished."""

import pytest

from stretto.hooks.script.timing import MicroBatchTimer


class LaggingDevice:
    """A clock that advances only when the script waits for the device."""

    def __init__(self):
        self.time = self.queued = self.waited = 0.0
        self.waits = 0
        self.timer = MicroBatchTimer(self, self.wait)

    def now(self):
        return self.time

    def wait(self):
        self.waits += 1
        self.time += self.queued
        self.queued = 0.0

    def train(self, *batch_seconds):
        """Make a step for each number, with two of its four micro-batches, and an update of 0.25 s."""
        for seconds in batch_seconds:
            for _ in range(2):
                self.timer.begin()
                self.queued += seconds
                self.timer.extend()
            self.queued += 0.25
            self.timer.end_step(0.5)
        return self.timer.describe()


def test_the_work_of_a_device_counts_where_it_was_queued():
    parts = LaggingDevice().train(*[1] * 8)
    assert (parts.divided, parts.repeated, parts.spread) == (4, 0.25, 0)


def test_work_that_ends_during_an_early_send_still_counts():
    device = LaggingDevice()
    for _ in range(8):
        for seconds, waited in (1, 0), (0.25, 0.75):
            device.timer.begin()
            device.queued += seconds
            device.waited += waited
            device.timer.extend()
        device.timer.end_step(0.5)
    parts = device.timer.describe()
    assert (parts.divided, parts.repeated, parts.spread) == (4, 0, 0)


def test_cold_steps_and_a_late_compilation_do_not_count():
    device = LaggingDevice()
    assert device.train(30, 2) is None
    assert device.train(1, 1, 20, 1).divided == 4


def test_long_batches_count_as_much_as_short_ones():
    assert LaggingDevice().train(1, 1, 1, 1, 1, 2.5).divided == pytest.approx(5.5)


def test_few_later_steps_wait_for_the_device():
    device = LaggingDevice()
    device.train(*[1] * 16)
    device.waits = 0
    device.train(*[1] * 70)
    assert device.waits == 10 * 4
