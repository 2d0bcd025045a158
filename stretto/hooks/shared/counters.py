"""Reads what an object of the script may count."""

from __future__ import annotations


def read_counters(owner: object) -> dict[str, int]:
    """Return the whole numbers that an object holds, apart from the counts of tokens that trainers keep for logs."""
    attributes = getattr(owner, "__dict__", {})
    return {name: value for name, value in attributes.items() if type(value) is int and "token" not in name}
