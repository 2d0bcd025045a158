"""Gathers a value from each machine."""

from __future__ import annotations

import zlib

import msgspec

from stretto.core.decoding import decode_msgpack
from stretto.joined.protocol.ports import Group


class CutOff(Exception):
    """The other machines have gone on without this one."""


def gather[T](group: Group, own: T, kind: type[T]) -> dict[int, T]:
    """Return the value of each machine by its label, the oldest machine first.

    Raises:
        CutOff: this machine is no member.
    """
    found = group.gather(zlib.compress(msgspec.msgpack.encode(own)))
    if found is None:
        raise CutOff
    return {label: decode_msgpack(zlib.decompress(data), kind) for label, data in found.items()}
