"""Which buffers and moving averages travel at the end of a pass, and from whom. All machines compute the same."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from stretto.hooks.messages import Follower
from stretto.joined.protocol.run_state import Contribution

_PARCEL_BYTES: Final = 16 << 20


class Parcel(NamedTuple):
    """Followers of one dtype that travel together. All machines get the mean of the ``sources``, which are labels."""

    sources: tuple[int, ...]
    followers: list[Follower]

    @property
    def nbytes(self) -> int:
        return sum(x.nbytes for x in self.followers)


def plan_parcels(offers: Mapping[int, Sequence[Follower]], scripts: Mapping[int, Contribution]) -> list[Parcel]:
    """``offers``: by label, what each script at the end of a pass offers, the leader first. Equal values stay.

    Only those ``scripts`` are sources that have lost the fewest steps. One that has restarted, begun from other weights
    or diverged was given the run's weights, but its moving average remembers its own for thousands of steps.
    """
    lost = {label: (one.missed, one.dropped) for label, one in scripts.items()}
    by_name: dict[str, dict[int, Follower]] = {}
    for label, followers in offers.items():
        for x in followers:
            by_name.setdefault(x.name, {})[label] = x
    traveling = []
    for versions in by_name.values():
        first, are_equal = next(iter(versions.values())), len({x.checksum for x in versions.values()}) == 1
        if not are_equal or len(versions) < len(offers):
            least = min(lost[label] for label in versions)
            sound = tuple(label for label in versions if lost[label] == least)
            sources = sound[: None if first.is_averaged and not are_equal else 1]
            traveling.append((sources, first))
    return pack_parcels(traveling)


def pack_parcels(followers: Iterable[tuple[tuple[int, ...], Follower]]) -> list[Parcel]:
    """Each follower comes with its sources."""
    parcels: dict[tuple[tuple[int, ...], str], list[Parcel]] = {}
    for sources, x in followers:
        alike = parcels.setdefault((sources, x.dtype), [])
        if not alike or alike[-1].nbytes >= _PARCEL_BYTES:
            alike.append(Parcel(sources, []))
        alike[-1].followers.append(x)
    return [parcel for alike in parcels.values() for parcel in alike]
