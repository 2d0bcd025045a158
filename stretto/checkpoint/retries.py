"""Tells a store that fails from a checkpoint that is damaged, and tries again for a limited time.

A damaged checkpoint is skipped, and an older one is used. That must never happen only because a request has failed.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import wraps
from typing import Final

from stretto.errors import DataError

PAUSES: Final = (0.5, 2.0, 5.0)
"""Seconds between attempts. Clients of object stores also repeat each request by themselves."""


class StoreFailure(DataError):
    """A request to a folder or a store has failed. That says nothing about the files there.

    Attributes:
        may_pass: whether another attempt is worthwhile.
    """

    def __init__(self, message: str, *, may_pass: bool = False) -> None:
        super().__init__(message)
        self.may_pass = may_pass


def retried[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Call the function again after a failure that may pass. Nested calls do not multiply the attempts."""

    @wraps(function)
    def call(*args: P.args, **options: P.kwargs) -> T:
        pauses = iter(PAUSES)
        while True:
            try:
                return function(*args, **options)
            except StoreFailure as e:
                if not e.may_pass:
                    raise
                pause = next(pauses, None)
                if pause is None:
                    raise StoreFailure(f"{e} (tried {len(PAUSES) + 1} times)") from None
            time.sleep(pause)

    return call
