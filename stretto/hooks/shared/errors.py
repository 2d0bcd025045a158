"""The exceptions that the hooks raise. Users know them from :mod:`stretto.errors`."""

from __future__ import annotations

from typing import ClassVar


class StrettoError(Exception):
    """Base class of all exceptions that Stretto raises on purpose."""

    exit_code: ClassVar[int] = 1


class UsageError(StrettoError):
    """An argument is invalid, or a combination is not supported. The message says what to change."""

    exit_code = 2


class RetryElsewhere(RuntimeError):
    """Makes ``auto_find_batch_size`` begin again. Accelerate knows such an error by its last words."""

    def __init__(self) -> None:
        super().__init__("stretto: with this batch size, a machine of the run is out of memory.")
