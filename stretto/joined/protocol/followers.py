"""Which buffers and moving averages travel at the end of a pass, and from whom. All machines compute the same."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from stretto.hooks.messages import StateTensor
from stretto.joined.protocol.run_state import ReplicaProgress

_BUCKET_BYTES: Final = 16 << 20


class Bucket(NamedTuple):
    """Followers of one dtype that travel together. All machines get the mean of the ``sources``, which are labels."""

    sources: tuple[int, ...]
    tensors: list[StateTensor]

    @property
    def nbytes(self) -> int:
        return sum(x.nbytes for x in self.tensors)


def plan_buffer_buckets(
    offers: Mapping[int, Sequence[StateTensor]], scripts: Mapping[int, ReplicaProgress]
) -> list[Bucket]:
    """``offers``: by label, what each script at the end of a pass offers, the leader first. Equal values stay.

    Only those ``scripts`` are sources that have lost the fewest steps. One that has restarted, begun from other weights
    or diverged was given the run's weights, but its moving average remembers its own for thousands of steps.
    """
    lost = {label: (one.missed, one.dropped) for label, one in scripts.items()}
    by_name: dict[str, dict[int, StateTensor]] = {}
    for label, tensors in offers.items():
        for x in tensors:
            by_name.setdefault(x.name, {})[label] = x
    traveling = []
    for versions in by_name.values():
        first, are_equal = next(iter(versions.values())), len({x.checksum for x in versions.values()}) == 1
        if not are_equal or len(versions) < len(offers):
            least = min(lost[label] for label in versions)
            sound = tuple(label for label in versions if lost[label] == least)
            sources = sound[: None if first.is_averaged and not are_equal else 1]
            traveling.append((sources, first))
    return pack_buckets(traveling)


def pack_buckets(tensors: Iterable[tuple[tuple[int, ...], StateTensor]]) -> list[Bucket]:
    """Each follower comes with its sources."""
    buckets: dict[tuple[tuple[int, ...], str], list[Bucket]] = {}
    for sources, x in tensors:
        alike = buckets.setdefault((sources, x.dtype), [])
        if not alike or alike[-1].nbytes >= _BUCKET_BYTES:
            alike.append(Bucket(sources, []))
        alike[-1].tensors.append(x)
    return [bucket for alike in buckets.values() for bucket in alike]
