"""Errors on links: exactly the affected agents are informed when a peer leaves or a concurrent coroutine fails."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from support.link_kinds import run

from contracts.talking import MB, Stopped, arrived, every_kind, vector
from stretto.core import Link
from stretto.errors import PeerLost


@every_kind
def test_gather_returns_results_in_order(kind: str) -> None:
    async def wait(link: Link, seconds: float) -> float:
        await link.sleep(seconds)
        return seconds

    async def once(link: Link) -> list[Any]:
        return await link.gather(wait(link, 0.02), wait(link, 0.0), wait(link, 0.01))

    async def nothing(link: Link) -> list[Any]:
        return await link.gather()

    assert run(kind, 2, once) == [[0.02, 0.0, 0.01]] * 2
    assert run(kind, 1, nothing) == [[]]


@every_kind
def test_the_first_error_in_gather_cancels_the_other_coroutines(kind: str) -> None:
    async def fail(link: Link) -> None:
        await link.sleep(0.001)
        raise Stopped("first")

    async def once(link: Link) -> list[str]:
        ended = []

        async def wait() -> None:
            try:
                await link.sleep(1000)
            finally:
                ended.append("closed")

        with pytest.raises(Stopped, match="first"):
            await link.gather(wait(), fail(link), wait())
        return ended

    assert run(kind, 1, once) == [["closed", "closed"]]


@pytest.mark.slow
@every_kind
def test_only_agents_that_wait_for_a_lost_peer_get_an_error(kind: str) -> None:
    async def once(link: Link) -> Any:
        others = [r for r in range(link.size) if r != link.rank]
        for r in others:
            link.send(r, (vector(link.rank),))
        for r in others:
            await link.recv(r)
        if link.rank == 2:
            raise Stopped
        if link.rank == 0:
            try:
                await link.recv(2, 1)
            except PeerLost as e:
                link.send(1, (vector(e.peer),), 1)
                await link.flush()
                return "told"
        return await arrived(link, 0, 1)

    ends = run(kind, 3, once, keep_errors=True)
    assert ends[:2] == ["told", [2.0]] and isinstance(ends[2], Stopped)


@every_kind
def test_messages_sent_before_a_peer_left_still_arrive(kind: str) -> None:
    async def once(link: Link) -> Any:
        if link.rank == 0:
            link.send(1, (vector(1),), 1)
            link.send(1, (vector(2),), 2)
            await link.flush()
            await link.recv(1, 3)
            raise Stopped
        await link.recv(0, 2)
        link.send(0, (vector(0),), 3)
        with pytest.raises(PeerLost):
            await link.recv(0, 9)
        return await arrived(link, 0, 1)

    assert run(kind, 2, once, keep_errors=True)[1] == [1.0]


@pytest.mark.slow
@pytest.mark.sampled(2)
@every_kind
def test_a_partial_receive_fails_if_its_sender_leaves(kind: str) -> None:
    async def once(link: Link) -> Any:
        if link.rank == 0:
            link.send(1, (torch.zeros(16 * MB),), 1)
            await link.recv(1, 3)
            raise Stopped
        coming = link.recv(0, 1, torch.zeros(16 * MB))
        other = link.recv(0, 2)
        link.send(0, (vector(0),), 3)
        try:
            await coming
        except PeerLost as e:
            return e.peer
        with pytest.raises(PeerLost):
            await other
        return 0

    assert run(kind, 2, once, keep_errors=True)[1] == 0
