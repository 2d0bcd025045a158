"""Tells the user how far a long copy has come."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final, Self

from stretto.joined.files.output_files import megabytes

_FIRST_SECONDS: Final = 5.0
_MAX_SECONDS: Final = 30.0


class CopyProgress:
    """While its context is open, it says a line from time to time, also if the copy stalls."""

    def __init__(self, title: str, say: Callable[[str], object]) -> None:
        self._title = title
        self._say = say
        self._total = self._done = 0
        self._begun = 0.0
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._report, name="stretto progress", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        self._thread.join()

    def expect(self, size: int) -> None:
        self._begun = time.monotonic()
        self._done = 0
        self._total = size

    def count(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        for chunk in chunks:
            yield chunk
            self._done += len(chunk)

    def _report(self) -> None:
        pause = _FIRST_SECONDS
        while not self._closed.wait(pause):
            pause = min(2 * pause, _MAX_SECONDS)
            with suppress(OSError):  # (a closed terminal)
                self._say(f"{self._title}: {self._describe()}")

    def _describe(self) -> str:
        if not self._total:
            return "listing and comparing the files"
        rate = self._done / max(1e-3, time.monotonic() - self._begun)
        return f"{megabytes(self._done)} of {megabytes(self._total)}, at {megabytes(rate)}/s"
