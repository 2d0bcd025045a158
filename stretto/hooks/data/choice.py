"""The option ``--data``, which says which loaders are divided."""

from __future__ import annotations

import re
from typing import Final

from ..shared.errors import UsageError

DIFFERENT_DATA_ADVICE: Final = (
    "The machines would train some samples twice and others never. Give them the same files, seeds, batch size and "
    "number of data workers. If only one of them uses a DistributedSampler, start DDP on all, also with one GPU. "
    "If each machine has files of its own, add --data own. If only the indices of a split differ, "
    "add --trust-data."
)
"""What to do if the fingerprints of two machines differ."""


def check_choice(text: str) -> str:
    """Return the text of ``--data`` if it is valid.

    Raises:
        UsageError: it is not.
    """
    if not re.fullmatch(r"auto|own|all|loader=[1-9]\d*(,[1-9]\d*)*", text):
        raise UsageError(
            f"--data {text} is not valid. Use auto (divide the loader that trains), own (divide nothing), "
            "loader=2 or loader=1,3 (divide the loaders with these numbers), or all (divide every loader)."
        )
    return text


def named_loaders(choice: str) -> set[int]:
    """Return the numbers in ``loader=1,3``. Other choices have none."""
    return {int(number) for number in re.findall(r"\d+", choice)}
