"""Scripts that were written for a release keep working, and no name becomes public unnoticed."""

from __future__ import annotations

import pytest
import surface

import stretto
from stretto import core
from stretto.agent import Agent

pytestmark = pytest.mark.slow
RELEASED = surface.read(surface.RELEASED)


@pytest.fixture(scope="module")
def today():
    return surface.today(RELEASED)


def test_no_released_name_argument_default_text_or_option_is_gone(today):
    assert not sorted(RELEASED - today)


def test_what_was_added_since_the_last_release_is_recorded(today):
    assert today - RELEASED == surface.read(surface.ADDED), "run: python tests/compatibility/surface.py"


def test_a_removed_method_a_changed_default_and_a_new_name_are_noticed(today, monkeypatch):
    monkeypatch.delattr(Agent, "synchronize")
    monkeypatch.setattr(stretto, "local_sgd", lambda every=1: None)
    monkeypatch.setattr(stretto, "__all__", [*stretto.__all__, "new"])
    monkeypatch.setattr(stretto, "new", 1, raising=False)
    changed = surface.today(RELEASED)
    assert "documented stretto Agent.synchronize" in RELEASED - changed
    assert any(line.startswith("argument stretto:local_sgd(every = ") for line in RELEASED - changed)
    assert "documented stretto new" in changed - today


def test_the_name_that_only_an_example_of_the_released_manual_shows_still_imports():
    assert core.Named is core.ParameterInfo
