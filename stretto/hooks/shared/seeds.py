"""Seeds that are equal in each process and in each version of Python."""

from __future__ import annotations

import hashlib


def derive_seed(*numbers: int) -> int:
    """Hash the numbers to a 63-bit seed, so that similar inputs give independent random sequences."""
    raw = ":".join(map(str, numbers)).encode()
    return int.from_bytes(hashlib.blake2s(raw, digest_size=8).digest(), "big") >> 1
