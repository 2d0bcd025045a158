"""The logger ``stretto``, through which all messages to the user go.

By default a message appears on standard error as ``stretto: message``. To silence messages or to send them elsewhere,
configure the logger like any other. As soon as it has another handler, or passes its messages on to the root logger,
nothing is written to standard error::

    logging.getLogger("stretto").setLevel(logging.ERROR)
    logging.getLogger("stretto").addHandler(logging.FileHandler("train.log"))
    logging.getLogger("stretto").propagate = True
"""

from __future__ import annotations

import logging
import sys
from contextlib import suppress
from typing import Final


class DefaultHandler(logging.Handler):
    """Writes messages to standard error unless the user has configured the logger ``stretto``."""

    def emit(self, record: logging.LogRecord) -> None:
        """Write to what ``sys.stderr`` is now; a reader that has closed its pipe does not stop the training."""
        if logger.handlers == [self] and not logger.propagate:
            with suppress(OSError):
                print(f"stretto: {record.getMessage()}", file=sys.stderr, flush=True)


class _Logger(logging.Logger):
    """Stays enabled when ``logging.config`` disables all loggers that exist already, which is its default.

    Otherwise warnings about wrong results would disappear in scripts that configure logging of their own.
    """

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, False if name == "disabled" else value)


logger: Final = logging.getLogger("stretto")
logger.__class__ = _Logger

if not logger.handlers:
    logger.propagate = False
if logger.level == logging.NOTSET:
    logger.setLevel(logging.INFO)
# A script under `stretto join` that imports Stretto runs this module under two names.
if DefaultHandler.__name__ not in (type(handler).__name__ for handler in logger.handlers):
    logger.addHandler(DefaultHandler())
