"""Gives all agents the first one's state of everything that ``prepare()`` is given.

Models are always sent, except for a frozen base model that all agents have. Optimizers, schedulers and other objects
are sent only if they differ, which is rare.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from itertools import compress
from typing import Any, Final
from zlib import crc32

import torch
from torch import Tensor, nn

from stretto.agent.fingerprint import fingerprint
from stretto.checkpoint import packing
from stretto.checkpoint.state_dict import Stateful, load_local_state_dict, local_state_dict
from stretto.checkpoint.state_tree import flatten
from stretto.core.storages import byte_view
from stretto.errors import UsageError
from stretto.hooks.shared.checksum import checksum
from stretto.training.base_weights import Key
from stretto.training.guesses import Guesses
from stretto.training.model_state import model_tensors
from stretto.training.peers import Peers
from stretto.training.position import Position

_CALL: Final = "prepare()"


def equal_base_weights(base: Mapping[Key, Tensor], position: Position, peers: Peers) -> list[Tensor]:
    """Return these frozen weights if there are other agents, and all have the same ones."""
    found = [checksum(x) for x in base.values()]
    rows = _gather_checksums([crc32(str(found).encode())], position, peers) if found else []
    return [*base.values()] if len(rows) > 1 and all(row == rows[0] for row in rows) else []


def copy_first_state(
    models: Sequence[nn.Module],
    others: Sequence[Any],
    position: Position,
    peers: Peers,
    guesses: Guesses,
    equal: Sequence[Tensor] = (),
) -> bool:
    """Overwrite the state of these objects, and that of copies of the models, with the first agent's.

    Args:
        equal: weights that all agents have already.

    Returns:
        Whether there are other agents, and all have the same seed.
    """
    parts = [part for part in others if not type(part).__module__.startswith("stretto.")]  # (these see to it)
    own = [crc32(b"%d" % torch.initial_seed()), fingerprint(models), *map(_state_checksum, parts)]
    rows = _gather_checksums(own, position, peers)
    seeds, weights, *states = (len(set(column)) > 1 for column in zip(*rows, strict=True))
    skipped = {(x.data_ptr(), x.shape) for x in equal}
    tensors = model_tensors(models, unsaved=True)
    with guesses.copies_follow(models, peers, _CALL) if weights else nullcontext():
        peers.broadcast_tensors([x for x in tensors if (x.data_ptr(), x.shape) not in skipped] if skipped else tensors)
    for part in compress(parts, states):
        _broadcast_part(part, position, peers)
    return len(rows) > 1 and not seeds


def _state_checksum(part: Stateful) -> int:
    """Return a checksum of the state; 0 if it has more than tensors and plain values, so that it cannot be sent."""
    with suppress(UsageError):
        metadata, tensors = flatten(local_state_dict(part))
        total = crc32(metadata)
        for x in tensors:
            total = crc32(byte_view(x).numpy().data, total)
        return total
    return 0


def _gather_checksums(own: list[int], position: Position, peers: Peers) -> list[list[int]]:
    """Return the numbers of each agent; only its own to an agent that is no member."""
    while True:
        world, rows = position.world, peers.gather_numbers(own, _CALL)
        if rows is not None:
            return [[round(x) for x in row] for row in rows]
        if position.world is world:
            return [own]


def _broadcast_part(part: Stateful, position: Position, peers: Peers) -> None:
    """Load the first agent's state. If that agent is lost meanwhile, the next one sends its own."""
    while True:
        world, is_first = position.world, position.rank == 0
        packed = packing.pack_new(local_state_dict(part) if is_first else None)
        length = torch.tensor([len(packed)], device="cpu")
        peers.broadcast_tensors([length])
        if position.world is world:
            packed = packed if is_first else packed.new_zeros(int(length))
            peers.broadcast_tensors([packed])
        if position.world is world:
            break
    if not is_first and packed.any():  # (else this agent is no member, and gets the state when it is let in)
        load_local_state_dict(part, packing.unpack(packed))
