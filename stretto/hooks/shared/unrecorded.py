"""Marks the code whose reads of tensors are not those of the script's loop, so that ``hooks/past`` ignores them."""

from __future__ import annotations

import threading
from contextlib import ContextDecorator
from typing import Final


class _Unrecorded(threading.local, ContextDecorator):
    """A context and a decorator. ``depth`` is 0 outside of it."""

    depth = 0

    def __enter__(self) -> None:
        self.depth += 1

    def __exit__(self, *_: object) -> None:
        self.depth -= 1


unrecorded: Final = _Unrecorded()
