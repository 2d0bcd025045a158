"""The policies other than the ladder are imported only if a script names them."""

from __future__ import annotations

import subprocess
import sys

import pytest

SCRIPT = """
import sys
import stretto.autotune.feature
from stretto import parse

def loaded():
    return [name for name in ("policies", "tuner", "forecast_reviews") if f"stretto.autotune.{name}" in sys.modules]

for text in "auto", "auto(policy=ladder(0.05))", "auto(policy='ladder')", "auto(greedy)":
    print(type(parse(text, "auto").policy).__name__, *loaded())
"""


@pytest.mark.proof
def test_the_ladder_loads_no_other_policy() -> None:
    output = subprocess.check_output([sys.executable, "-c", SCRIPT], text=True)
    assert output.splitlines() == ["Ladder"] * 3 + ["Greedy policies"]
