"""Flow control: memory use is limited and nothing deadlocks, whatever the number and order of messages."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Awaitable
from typing import Any

import pytest
import torch
from support.link_kinds import AgentResult, raise_first_error, run, run_over

from contracts.talking import MB, arrived, every_kind, every_stream, numbered, vector
from stretto.core import Link, Message
from stretto.core.link import ANY
from stretto.transport import channel

WINDOW = 2 * MB


@pytest.fixture(autouse=True)
def _small_window(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fill the window with less data."""
    monkeypatch.setattr(channel, "WINDOW", WINDOW)


@pytest.mark.sampled(2)
@every_kind
def test_large_messages_in_both_directions_do_not_deadlock(kind: str) -> None:
    """Both sides receive in reverse order, with more data than the flow-control window."""
    count, numel = 6, 3 * MB // 8

    async def once(link: Link) -> bool:
        other = 1 - link.rank
        for i in range(count):
            link.send(other, (numbered(numel, 10 * link.rank + i),), i)
        right = True
        for i in reversed(range(count)):
            got = (await link.recv(other, i)).payload[0]
            right = right and torch.equal(got, numbered(numel, 10 * other + i))
        await link.flush()
        return right

    assert count * numel * 4 > 4 * WINDOW
    assert run(kind, 2, once) == [True, True]


@every_kind
def test_a_receive_from_any_finds_a_message_behind_more_than_a_window_of_others(kind: str) -> None:
    async def once(link: Link) -> list[float]:
        if link.rank == 0:
            for _ in range(4):
                link.send(1, (torch.zeros(WINDOW // 4),), 1)
            link.send(1, (vector(5),), 2)
            await link.flush()
            return []
        last = await arrived(link, ANY, 2)
        for _ in range(4):
            await link.recv(ANY, 1)
        return last

    assert run(kind, 2, once)[1] == [5.0]


@pytest.mark.slow
@pytest.mark.sampled(2)
@every_kind
def test_receives_started_in_advance_fill_their_tensors(kind: str) -> None:
    async def once(link: Link) -> bool:
        left, right = (link.rank - 1) % link.size, (link.rank + 1) % link.size
        rooms = [torch.zeros(MB) for _ in range(3)]
        coming = [link.recv(left, i, room) for i, room in enumerate(rooms)]
        for i in range(3):
            link.send(right, (numbered(MB, 10 * link.rank + i),), i)
        for c in coming:
            await c
        await link.flush()
        return all(torch.equal(room, numbered(MB, 10 * left + i)) for i, room in enumerate(rooms))

    assert all(run(kind, 3, once))


@pytest.mark.slow
@pytest.mark.sampled(2)
@every_kind
def test_a_tensor_may_be_modified_after_flush(kind: str) -> None:
    async def once(link: Link) -> list[float]:
        if link.rank == 0:
            x = torch.empty(MB)
            for i in range(6):
                x.fill_(i)
                link.send(1, (x,), 0)
                await link.flush()
            return []
        await link.sleep(0.01)
        return [(await link.recv(0, 0)).payload[0].unique().tolist()[0] for _ in range(6)]

    assert run(kind, 2, once)[1] == [0, 1, 2, 3, 4, 5]


@every_kind
def test_two_coroutines_may_flush_concurrently(kind: str) -> None:
    async def send(link: Link, tag: int) -> str:
        link.send(1, (torch.zeros(MB),), tag)
        await link.flush()
        return "drained"

    async def once(link: Link) -> list[Any]:
        if link.rank == 0:
            return await link.gather(send(link, 1), send(link, 2))
        for tag in (2, 1):
            await link.recv(0, tag)
        return []

    assert run(kind, 2, once)[0] == ["drained", "drained"]


@pytest.mark.slow
@every_stream
def test_a_slow_receiver_buffers_at_most_a_window_and_one_message(kind: str) -> None:
    message = 1 * MB

    async def once(link: Any) -> int:
        if link.rank == 0:
            for _ in range(40):
                link.send(1, (torch.zeros(message // 4),), 1)
            await link.recv(1, 2)
            await link.flush()
            return 0
        held = previous = -1
        while held != previous or held < WINDOW:
            previous = held
            await link.sleep(0.05)
            held = link.mesh.byte_counts().bytes_received
        link.send(0, (vector(0),), 2)
        for _ in range(40):
            await link.recv(0, 1)
        return held

    lives = run_over(kind, 2, once)
    raise_first_error(lives)
    framing = 64 * 40
    assert isinstance(lives[1], AgentResult)
    assert WINDOW <= lives[1].result <= WINDOW + message + framing


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_no_order_of_receives_blocks_flow_control(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some messages are received at once and others later. Neither alone fills the window, but together they do."""
    monkeypatch.setattr(channel, "WINDOW", 1 << 16)
    draw = random.Random(seed)
    sizes = [draw.randrange(1 << 10, 1 << 14) for _ in range(60)]
    order = list(range(len(sizes)))
    draw.shuffle(order)
    ahead = draw.randrange(1, 12)

    async def once(link: Link) -> bool:
        other = 1 - link.rank
        for tag, size in enumerate(sizes):
            link.send(other, (torch.full((size,), tag, dtype=torch.uint8),), tag)
        posted: deque[Awaitable[Message]] = deque()
        right = True
        for place in range(len(order) + ahead):
            if place < len(order):
                tag = order[place]
                posted.append(link.recv(other, tag, torch.empty(sizes[tag], dtype=torch.uint8)))
            if place >= ahead:
                message = await posted.popleft()
                right = right and bool((message.payload[0] == order[place - ahead]).all())
        await link.flush()
        return right

    assert run("unix", 2, once) == [True, True]
