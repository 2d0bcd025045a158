"""Which tensors a machine exchanges, and which of its ranks hold each of them."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence

from msgspec import Struct

from stretto.hooks.messages.rounds import Arrival


class Slot(Struct, frozen=True, array_like=True):
    """A tensor that machines exchange.

    Attributes:
        tensor: its place in the script's optimizers.
        part: empty if all ranks hold the same values. Otherwise it says which shard this is.
    """

    tensor: str
    part: str
    shape: tuple[int, ...]
    dtype: str

    @property
    def optimizer(self) -> str:
        return optimizer_of(self.tensor)


def count_weights(slots: Iterable[Slot]) -> int:
    return sum(math.prod(slot.shape) for slot in slots)


def optimizer_of(tensor: str) -> str:
    return tensor.partition(".")[0]


def find_slots(arrivals: Sequence[Arrival]) -> dict[Slot, tuple[int, list[int]]]:
    """Return the slots of the new tensors of all ranks, each with its initial checksum and the ranks that hold it.

    A ``DTensor`` says which shard it is. Other tensors are replicas only if two ranks agree in *all* such tensors of an
    optimizer, before and after their first steps. One tensor would not tell: shards of zeros are equal too.
    """
    contents: dict[str, list[list[object]]] = defaultdict(lambda: [[] for _ in arrivals])
    for arrival in arrivals:
        for x in arrival.new:
            if x.shard is None:
                contents[optimizer_of(x.name)][arrival.rank].append(x)
    parts = {optimizer: _name_parts(by_rank) for optimizer, by_rank in contents.items()}
    found: dict[Slot, tuple[int, list[int]]] = {}
    for arrival in arrivals:
        for x in arrival.new:
            part = parts[optimizer_of(x.name)][arrival.rank] if x.shard is None else x.shard
            found.setdefault(Slot(x.name, part, x.shape, x.dtype), (x.initial, []))[1].append(arrival.rank)
    return found


def _name_parts(by_rank: list[list[object]]) -> list[str]:
    firsts = [by_rank.index(content) for content in by_rank]
    distinct = sorted(set(firsts))
    return [f"{distinct.index(first)}/{len(distinct)}" if len(distinct) > 1 else "" for first in firsts]


def find_difference(own: Iterable[Slot], other: Iterable[Slot], *, is_complete: bool) -> str | None:
    """Describe the first tensor that two machines hold differently; None if there is none.

    Args:
        is_complete: both are at the same step, so an optimizer that both have used must train the same tensors.
    """
    own_parts = _by_tensor(own)
    other_parts = _by_tensor(other)
    common = set(map(optimizer_of, own_parts)) & set(map(optimizer_of, other_parts))
    for tensor in own_parts | other_parts:
        first = own_parts.get(tensor, set())
        second = other_parts.get(tensor, set())
        if first != second and ((first and second) or (is_complete and optimizer_of(tensor) in common)):
            _, _, group, index = tensor.rstrip("+").split(".")
            return (
                f"parameter {index} of group {group} of optimizer {optimizer_of(tensor)} is {_describe(first)} on the "
                f"former, and {_describe(second)} on the latter"
            )
    return None


def _by_tensor(slots: Iterable[Slot]) -> dict[str, set[Slot]]:
    found: dict[str, set[Slot]] = {}
    for slot in slots:
        found.setdefault(slot.tensor, set()).add(slot)
    return found


def _describe(parts: set[Slot]) -> str:
    if not parts:
        return "not trained"
    first = min(parts, key=lambda slot: slot.part)
    values = f"{first.dtype.removeprefix('torch.')} {list(first.shape)}"
    return f"split into {len(parts)} shards such as {values}" if first.part else values
