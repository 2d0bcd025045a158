"""docs/explanation/guarantees.md names tests that are there, and that CI runs."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from support import sampling

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "explanation" / "guarantees.md").read_text(encoding="utf-8")
PARAGRAPHS = [text for text in PAGE[PAGE.index("\n## ") + 1 :].split("\n\n") if not text.startswith("## ")]
GUARANTEES = dict(zip(PARAGRAPHS[::2], PARAGRAPHS[1::2], strict=True))
"""The list of tests under each guarantee."""


@pytest.mark.parametrize("guarantee", GUARANTEES, ids=lambda text: text[:40])
def test_every_guarantee_names_its_tests(guarantee: str) -> None:
    assert GUARANTEES[guarantee].startswith("* `tests/")
    for name in re.findall(r"`((?:tests/[\w/.]+)|(?:test_\w+))`", GUARANTEES[guarantee]):
        if "/" in name:
            path = ROOT / name
            assert path.exists(), name
        else:
            assert f"def {name}(" in path.read_text(encoding="utf-8"), name
            assert f"{path.relative_to(ROOT)}::{name}" not in sampling.only_proofs


def test_sampled_tests_have_the_cases_that_they_ask_for() -> None:
    """If ``among`` matches no case, CI runs a case that may not test the guarantee."""
    assert not sampling.unmatched
