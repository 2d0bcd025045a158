"""Keeps the weights that a script has written once, such as a checkpoint that it has loaded, out of the exchanges.

A pseudo-gradient cannot carry such weights. The jump to them is far larger than any training, so a codec would distort
it, and exchanges in progress would add the training of the discarded weights.

An agent cannot know whether the others have written the same parameters. So until the next full synchronization it
keeps two versions of them. The script trains its own, which no exchange touches. Exchanges get the version that they
would have produced: the script's plus an *offset*. Then the agents compare what they have written:

* Parameters into which all agents have written the same values become the exact mean of the scripts' versions.
* All other parameters stay as the exchanges have left them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import torch
from torch import Tensor

from stretto.core.devices import CPU, on_device_of, to_cpu
from stretto.core.logging import logger
from stretto.hooks.shared.checksum import checksum
from stretto.training.peers import MAX_BYTES, Peers

_CALL: Final = "the comparison of weights that the script has written"
_RESENT_UNTIL_TOLD: Final = 3
_RESENT: Final = (
    "the script loads weights again and again. Each time, the next exchange also sends them uncompressed, and their "
    "outer momentum starts at zero"
)
_ROUND_BYTES: Final = MAX_BYTES // 2
""":meth:`Peers.average_tensors` never splits this into rounds, so an agent is in all of the mean or in none of it."""


class WrittenWeights:
    """The one-time edits of ``parameters`` since the last full synchronization. Parameters are named by their index."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._offsets: dict[int, Tensor | None] = {}
        self._of_script: dict[int, Tensor] = {}
        self._signatures: dict[int, list[int | None]] = {}
        self._resent = 0

    def __bool__(self) -> bool:
        return bool(self._offsets)

    def add(self, edits: Iterable[tuple[int, int | None]]) -> None:
        """The script has written these parameters. Each comes with the signature of its new values."""
        for index, signature in edits:
            self._offsets[index] = None
            self._signatures.setdefault(index, []).append(signature)

    @contextmanager
    def set_aside(self) -> Iterator[None]:
        """Inside the context, the parameters have the version for exchanges."""
        for index, offset in self._offsets.items():
            p = self._parameters[index]
            self._of_script[index] = _copy(p)
            if offset is not None:
                p.add_(on_device_of(offset, p))
        try:
            yield
        finally:
            while self._of_script:
                index, weights = self._of_script.popitem()
                self._offsets[index] = (to_cpu(self._parameters[index].detach()) - weights).contiguous()
                self._parameters[index].copy_(weights)

    def agree(self, peers: Peers, *, is_newcomer: bool) -> list[Tensor]:
        """Give the parameters that all agents have written alike their exact mean, and return them.

        All agents call it inside :meth:`set_aside`, after a full synchronization. A newcomer only receives the mean.
        """
        own, self._of_script, self._offsets = self._of_script, {}, {}
        signatures, self._signatures = self._signatures, {}
        report = [[index, [checksum(x), signatures[index]]] for index, x in own.items()]
        reports = peers.gather(None if is_newcomer else report, _CALL)
        of_agents = [dict(found) for found in reports if found is not None]
        written = sorted(set.intersection(*map(set, of_agents))) if of_agents else []
        common = [index for index in written if _have_one_in_common([found[index][1] for found in of_agents])]
        own = {i: _copy(self._parameters[i]) if is_newcomer else own[i] for i in common}
        unequal = [i for i in common if len({found[i][0] for found in of_agents}) > 1]
        different = common if None in reports else unequal
        self._resent += bool(unequal)  # (what travels only for a newcomer is no habit of the script)
        if unequal and self._resent == _RESENT_UNTIL_TOLD:
            logger.info(_RESENT)
        average_uncompressed([own[index] for index in different], peers, weight=float(not is_newcomer))
        for index, weights in own.items():
            self._parameters[index].copy_(weights)
        return [self._parameters[index] for index in common]

    def state(self) -> list[Any]:
        """Return the offsets and signatures, in plain values."""
        return [[index, offset, self._signatures[index]] for index, offset in self._offsets.items()]

    def load(self, state: Sequence[Any]) -> None:
        """Load what :meth:`state` returned, and forget all other weights."""
        self._offsets, self._of_script = {index: offset for index, offset, _ in state}, {}
        self._signatures = {index: list(signatures) for index, _, signatures in state}


def _have_one_in_common(signatures: Sequence[Sequence[int | None]]) -> bool:
    """Whether all agents have a signature in common. None matches any."""
    specific = [set(of_agent) for of_agent in signatures if None not in of_agent]
    return not specific or bool(set.intersection(*specific))


def _copy(p: Tensor) -> Tensor:
    return p.detach().to(CPU, copy=True, memory_format=torch.contiguous_format)


def average_uncompressed(tensors: Sequence[Tensor], peers: Peers, *, weight: float) -> None:
    """Overwrite contiguous tensors with their uncompressed mean. It is also right if an agent is lost meanwhile."""
    for pieces in _in_chunks(tensors):
        chunk = torch.cat([*pieces, torch.ones(1, dtype=torch.float32, device=CPU)]).mul_(weight)  # (at least float32)
        peers.average_tensors([chunk])
        if chunk[-1] > 0:
            for piece, mean in zip(pieces, (chunk[:-1] / chunk[-1]).split([len(x) for x in pieces]), strict=True):
                piece.copy_(mean)


def _in_chunks(tensors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    """Yield pieces that fit into one round, together with the weight."""
    chunk, numel, most = list[Tensor](), 0, _ROUND_BYTES // max([4, *(x.itemsize for x in tensors)]) - 1
    for piece in (piece for x in tensors for piece in x.view(-1).split(most)):
        if numel + len(piece) > most:
            yield chunk
            chunk, numel = [], 0
        chunk.append(piece)
        numel += len(piece)
    if chunk:
        yield chunk
