"""Helpers for the tests of links."""

from __future__ import annotations

import pytest
import torch
from support.link_kinds import KINDS, STREAMS
from torch import Tensor

from stretto.core import Link
from stretto.core.link import ANY

every_kind = pytest.mark.parametrize("kind", KINDS)
every_stream = pytest.mark.parametrize("kind", STREAMS)
MB = 1 << 20


def vector(*numbers: float) -> Tensor:
    return torch.tensor(numbers)


def numbered(numel: int, seed: int) -> Tensor:
    return torch.randn(numel, generator=torch.Generator().manual_seed(seed))


async def arrived(link: Link, src: int = ANY, tag: int = 0) -> list[float]:
    return (await link.recv(src, tag)).payload[0].tolist()


async def met(link: Link) -> None:
    """Wait until all agents are here."""
    for tag in (1000, 1001):
        for r in range(link.size):
            if r != link.rank:
                link.send(r, (torch.zeros(0),), tag)
        for r in range(link.size):
            if r != link.rank:
                await link.recv(r, tag)
    await link.flush()


class Stopped(Exception):
    """Raised to stop an agent."""


def bits(x: Tensor) -> list[int]:
    return x.contiguous().reshape(-1).view(torch.uint8).tolist() if x.numel() else []
