"""Messages about scripts that train, but perhaps otherwise than their author wants."""

from __future__ import annotations

from collections.abc import Collection
from functools import cache
from itertools import islice
from typing import Final

from stretto.core.logging import logger

_SHOWN: Final = 3


@cache
def warn_once(text: str) -> None:
    """Log a warning, once in each process."""
    logger.warning(text)


@cache
def inform_once(text: str) -> None:
    """Log a message, once in each process."""
    logger.info(text)


def some(names: Collection[str]) -> str:
    """Return the first few names for a message.

    >>> some("abcde")
    'a, b, c and 2 more'
    """
    more = f" and {len(names) - _SHOWN} more" if len(names) > _SHOWN else ""
    return ", ".join(islice(names, _SHOWN)) + more
