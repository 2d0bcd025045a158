"""How a script has left its loop is read from bytecode, which differs between versions of Python."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress

import pytest

from stretto.agent.implicit import LeftLoop, draws_by_next

SCRIPTS = {
    "for x in batches(): break": False,
    "for x in batches(): sys.exit()": True,
    "def main():\n  for x in batches(): break\nmain()": False,
    "def main():\n  for x in batches(): return x\nmain()": False,
    "def main():\n  for x in enumerate(batches()): sys.exit()\nmain()": True,
    "def main():\n  iterator = batches()\n  next(iterator)\nmain()": False,
}


@pytest.mark.parametrize(("script", "by_exception"), SCRIPTS.items())
def test_an_exception_is_told_from_break_and_return(script: str, by_exception: bool) -> None:
    left = []

    def batches() -> Iterator[int]:
        try:
            yield 0
        finally:
            left.append(LeftLoop())

    with suppress(SystemExit):
        exec(script, {"batches": batches, "sys": sys})
    assert left[0].by_exception == by_exception


def test_a_call_of_next_is_told_from_a_loop() -> None:
    namespace = {"__name__": "stretto.example", "draws_by_next": draws_by_next}
    exec("def batches():\n  while True: yield draws_by_next()", namespace)
    batches = namespace["batches"]()
    for _ in range(100):  # (Python specializes instructions that run often)
        assert next(batches)
        for by_next in batches:
            assert not by_next
            break
