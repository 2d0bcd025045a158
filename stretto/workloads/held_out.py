"""Sets samples aside for testing."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence
from pathlib import Path

import torch
from torch import Tensor

from stretto.core.logging import logger
from stretto.errors import DataError


def hold_out(samples: int, share: float = 0.1, seed: int = 0) -> tuple[Tensor, Tensor]:
    """Returns the indices for training and for testing: always the same random ``share`` is for testing, at least one.

    Raises:
        DataError: there are fewer than two samples.
    """
    if samples < 2:
        raise DataError(f"{samples} samples are too few for training and testing; give more")
    order = torch.randperm(samples, generator=torch.Generator().manual_seed(seed))
    test, train = order.tensor_split([max(1, int(share * samples))])
    return train, test


def warn_of_repeated(train: Iterable[Hashable], test: Sequence[Hashable], path: Path | str, what: str) -> None:
    """Logs a warning if more than one in a hundred samples for testing is also in the training data."""
    known = set(train)
    repeated = sum(sample in known for sample in test)
    if repeated > 0.01 * len(test):
        logger.warning(
            "%s: %d of the %d %s for testing are also in the training data; new ones may be predicted worse",
            path,
            repeated,
            len(test),
            what,
        )
