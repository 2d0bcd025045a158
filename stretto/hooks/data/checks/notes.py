"""Limits the warnings about the data."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

_MAX_LINES: Final = 8


class DataWarnings:
    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._said: set[str] = set()

    def say_once(self, line: str) -> None:
        gist = re.sub(r"loader \d+", "", line)  # some scripts make a new dataset for each epoch
        if gist not in self._said and len(self._said) < _MAX_LINES:
            self._said.add(gist)
            self._say(line)
