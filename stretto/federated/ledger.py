"""The record of what was spent of privacy. It only grows, and is written before what it records can be seen."""

from __future__ import annotations

import math
import warnings
from collections import Counter
from collections.abc import Iterable
from functools import cache
from typing import Any, Final, Literal

import msgspec

from stretto.checkpoint.filesystem import FileSystem
from stretto.checkpoint.retries import retried
from stretto.core.decoding import decode_json
from stretto.core.optional_packages import needs_packages
from stretto.errors import DataError

Mechanism = Literal["none", "private_mean", "gaussian"]

_FILE: Final = "privacy.json"
_ORDERS: Final = (*(1 + x / 10 for x in range(1, 100)), *range(11, 64), 128, 256, 512, 1024)
"""The orders of the Rényi divergence. Each one gives a valid epsilon, and the smallest epsilon is reported."""


class Release(msgspec.Struct, frozen=True):
    """One use of a client's data.

    Attributes:
        round: the round.
        mechanism: what protected the client.
        noise: the standard deviation of the noise, divided by how far the client's data can move the result.
        rate: the probability with which the client was asked, if the choice was secret; else 1.
    """

    round: int
    mechanism: Mechanism
    noise: float = 0.0
    rate: float = 1.0


class Record(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """All releases, and the smallest delta for which an epsilon was reported."""

    releases: tuple[Release, ...] = ()
    delta: float = 1.0


class Ledger:
    """A record that outlives the process.

    Args:
        place: where the record is kept; None to keep it in memory.

    Attributes:
        record: what was spent.

    Raises:
        DataError: the file cannot be read, or is damaged.
    """

    def __init__(self, place: FileSystem | None = None) -> None:
        self._place, self.record = place, Record()
        self.refresh()

    def refresh(self) -> None:
        """Learn what another process has recorded meanwhile, such as a predecessor that was still running."""
        if self._place is not None:
            self.record = max(_read(self._place), self.record, key=lambda record: len(record.releases))

    @property
    def mechanisms(self) -> set[Mechanism]:
        """The mechanisms that were used."""
        return {release.mechanism for release in self.record.releases}

    def add(self, release: Release, delta: float = 1.0) -> None:
        """Record a release. Call this first, and release nothing if it fails.

        Raises:
            DataError: the file cannot be read or written.
        """
        if release.mechanism == "none" and "none" in self.mechanisms:  # (one such release spends everything)
            return
        self.refresh()
        record = Record((*self.record.releases, release), min(delta, self.record.delta))
        if self._place is not None:
            retried(self._place.write)(_FILE, [msgspec.json.encode(record)])
        self.record = record


@retried
def _read(place: FileSystem) -> Record:
    if _FILE not in place.list_folder(""):
        return Record()
    with place.open(_FILE) as file:
        text = file.read()
    try:
        return decode_json(text, Record)
    except msgspec.DecodeError as e:
        raise DataError(
            f"{place}/{_FILE} is damaged ({e}), so nobody knows how much privacy was spent: restore the file"
        ) from e


def epsilon_of(releases: Iterable[Release], delta: float) -> float:
    """Return the epsilon of all releases together, from the Rényi accountant of Opacus.

    Mironov, Talwar, Zhang: Rényi differential privacy of the sampled Gaussian mechanism, 2019 (arXiv 1908.10530).
    """
    uses = Counter((release.noise, release.rate) for release in releases)
    if not uses:
        return 0.0
    if any(noise == 0 for noise, _ in uses):
        return math.inf
    divergences = sum(_divergences(noise, rate) * times for (noise, rate), times in uses.items())
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Optimal order")  # (the bound holds, and more orders might tighten it)
        epsilon, _ = accountant().get_privacy_spent(orders=_ORDERS, rdp=divergences, delta=delta)
    return max(0.0, float(epsilon))


def accountant() -> Any:
    """Return Opacus' module for Rényi differential privacy. The first call takes seconds.

    Raises:
        UsageError: Opacus is not installed.
    """
    with needs_packages("counting what differential privacy spends", "opacus"):
        from opacus.accountants.analysis import rdp  # noqa: PLC0415
    return rdp


@cache
def _divergences(noise: float, rate: float) -> Any:
    return accountant().compute_rdp(q=rate, noise_multiplier=noise, steps=1, orders=_ORDERS)
