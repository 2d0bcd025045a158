"""NumPy, if the script's Python has it. Machines with and without it must compute the same digests."""

from __future__ import annotations

try:
    import numpy as np
except ImportError:
    np = None  # type: ignore[assignment]

HAS_NUMPY = np is not None

__all__ = ["HAS_NUMPY", "np"]
