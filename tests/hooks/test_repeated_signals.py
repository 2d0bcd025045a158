"""A job's SIGTERM reaches a rank twice: from the scheduler, and through the machine process."""

import signal
import sys
from itertools import count
from unittest.mock import Mock

import pytest

from stretto.hooks.script.link.signals import Signals


@pytest.fixture(autouse=True)
def own_handlers():
    numbers = signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2
    before = {number: signal.getsignal(number) for number in numbers}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


def end_last_save(interrupted_line):
    """Return the calls of the script's handler; None if the rank has run fewer lines."""
    signal.signal(signal.SIGTERM, lambda *_: calls.append(1))
    calls = []
    lines = count()
    connection = Mock(last_saves=0, is_ending=False)
    signals = Signals(Mock())
    signals.watch(connection)
    signal.raise_signal(signal.SIGTERM)
    assert not calls

    def trace(*_):
        if next(lines) == interrupted_line:
            signal.raise_signal(signal.SIGTERM)
        return trace

    connection.last_saves = 1
    connection.is_ending = True
    sys.settrace(trace)
    try:
        signals.after_sync()
    finally:
        sys.settrace(None)
    return len(calls) if next(lines) > interrupted_line else None


def test_the_scripts_handler_runs_once_whichever_line_the_second_signal_interrupts(monkeypatch):
    monkeypatch.setattr(Signals, "_repeat_later", lambda *_: None)
    monkeypatch.setattr("time.sleep", Mock(side_effect=AssertionError("it waits for a signal that has come")))
    lines = count()
    assert set(iter(lambda: end_last_save(next(lines)), None)) == {1}
