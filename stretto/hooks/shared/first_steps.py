"""What a machine process and its script exchange to tell whether that is the training which the run has saved."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from ..encoding import Message

SAVED: Final = "saved"
"""The file with the records of the saved run, as a JSON object."""
FOUND: Final = "found"
"""The file to which the script appends its new records, as JSON lines with a topic and a text."""
READS: Final = "reads"
"""The file to which the command's processes append what they read, until the first steps are over."""
MISMATCH: Final = "mismatch"
"""The file with the :class:`Mismatch` for which the script has ended."""
TOPIC: Final = "first steps"
"""Begins the topics of the records among the values of the run."""
START: Final = "start"
"""Ends the topic of the record of the very first steps."""
_SETTINGS_TOLERANCE: Final = 1e-4


@dataclass(frozen=True, kw_only=True)
class FirstStepsConfig(Message):
    """How one start of the command is compared with the first one.

    Attributes:
        folder: has the files above.
        seed: that of the run.
        started: when the command started.
        accepts_changes: whether the user has asked to continue the run in any case.
    """

    folder: str
    seed: int = 0
    started: float = 0.0
    accepts_changes: bool = False


@dataclass(frozen=True)
class Mismatch(Message):
    """How a script differs from the saved training.

    Attributes:
        difference: a clause about the script.
        changed: the variables and files that it has read, and that differ too. With any, it is another training.
    """

    difference: str
    changed: tuple[str, ...] = ()

    def __str__(self) -> str:
        names = ", ".join(self.changed[:3]) + (f" and {len(self.changed) - 3:,} more" if self.changed[3:] else "")
        return f"{self.difference}, after a change of {names}" if names else self.difference


def are_equal(one: Any, other: Any, tolerance: float) -> bool:
    """Compare two settings. A script may compute a float from its data or its weights."""
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(are_equal, one, other, [tolerance] * len(one)))
    if isinstance(one, float) and isinstance(other, float):
        return math.isclose(one, other, rel_tol=tolerance)
    return bool(one == other)


def list_other_settings(first: Mapping[str, Any], now: Mapping[str, Any]) -> Iterator[str]:
    """Yield a clause for each one that differs. Another release of PyTorch may have further settings."""
    for name, value in now.items():
        if not are_equal(first.get(name, value), value, _SETTINGS_TOLERANCE):
            yield f"its {name} is {value} instead of {first[name]}"
