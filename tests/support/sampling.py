"""Chooses the cases of tests with the marker ``sampled`` that CI runs. The others are proofs."""

from __future__ import annotations

import re
import zlib
from collections.abc import Sequence

import pytest

only_proofs: set[str] = set()
"""The collected tests of which CI runs no case, as ``path::name``."""
unmatched: set[str] = set()
"""The collected tests whose ``among`` matches none of their cases, as ``path::name``."""


def mark_proofs(items: Sequence[pytest.Item]) -> None:
    """Mark all but a sample of the cases of each sampled test as proofs."""
    tests: dict[str, list[pytest.Item]] = {}
    for item in items:
        cases = tests.setdefault(item.nodeid.partition("[")[0], [])
        if not item.get_closest_marker("proof"):
            cases.append(item)
    for name, cases in tests.items():
        if not cases:
            only_proofs.add(name)
        elif marker := cases[0].get_closest_marker("sampled"):
            for item in set(cases) - sample(name, cases, *marker.args, **marker.kwargs):
                item.add_marker("proof")


def order_proofs(items: Sequence[pytest.Item]) -> list[pytest.Item]:
    """Return one case of each proof, then the other cases of proofs, and then the remaining items as they were.

    So a broken proof fails in the first hour. The cases are shuffled, always in the same way, because heavy proofs of
    one file would otherwise all run at once and miss their deadlines. Tests that share a fixture stay together.
    """
    proofs = [item for item in items if item.get_closest_marker("proof") and not item.get_closest_marker("xdist_group")]
    proofs.sort(key=lambda item: zlib.crc32(item.nodeid.encode()))
    one_of_each = {item.nodeid.partition("[")[0]: item for item in proofs}
    return list(dict.fromkeys([*one_of_each.values(), *proofs, *items]))


def sample(name: str, cases: Sequence[pytest.Item], count: int, among: str = "") -> set[pytest.Item]:
    """Return ``count`` cases, evenly spread over those whose id matches the regular expression ``among``."""
    found: Sequence[pytest.Item] = [item for item in cases if re.search(among, item.name.partition("[")[2][:-1])]
    if not found:  # (no error here, because the command line may name other cases)
        unmatched.add(name)
        found = cases
    first = zlib.crc32(name.encode())  # tests differ in where they begin, else all would use the same link
    return {found[(first + i * len(found) // count) % len(found)] for i in range(count)}
