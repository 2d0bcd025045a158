"""The pipe through which a process sends the kinds of :mod:`stretto.core.user_messages` to its launcher."""

from __future__ import annotations

import json
import logging
import os
from typing import Final

from .logging import logger

PIPE_VARIABLE: Final = "STRETTO_MESSAGES"


def warn_for_all(text: str) -> None:
    """Warn about a problem that every machine may find. A terminal that follows them all shows it once."""
    if not (is_shown_by_default(logging.WARNING) and send_to_launcher({"kind": "CommonWarning", "text": text})):
        logger.warning(text)


def is_shown_by_default(level: int) -> bool:
    """Return whether the user has neither silenced nor redirected the messages of this level."""
    handlers = [type(handler).__name__ for handler in logger.handlers]
    return logger.isEnabledFor(level) and handlers == ["DefaultHandler"] and not (logger.propagate or logger.filters)


def send_to_launcher(fields: dict[str, object]) -> bool:
    """Send the kind and the fields of a message, and return whether a launcher listens."""
    if not (path := os.environ.get(PIPE_VARIABLE)):
        return False
    try:
        with open(os.open(path, os.O_WRONLY | os.O_NONBLOCK), "wb") as pipe:  # (it fails if there is no reader)
            os.set_blocking(pipe.fileno(), True)
            pipe.write(f"{json.dumps(fields)}\n".encode())
    except OSError:
        return False
    return True
