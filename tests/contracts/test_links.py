"""What every link guarantees. The simulated link and all real transports pass the same tests."""

from __future__ import annotations

from typing import cast

import pytest
import torch
from support.link_kinds import STREAMS, run
from torch import Tensor

from contracts.talking import MB, arrived, bits, every_kind, numbered, vector
from stretto.core import Link
from stretto.core.link import ANY, AddsArrivals
from stretto.errors import ProtocolError


@every_kind
def test_messages_with_the_same_sender_and_tag_arrive_in_order(kind: str) -> None:
    async def once(link: Link) -> list[list[float]]:
        if link.rank == 0:
            for i in range(100):
                link.send(1, (vector(i),), tag=i % 3)
            await link.flush()
            return []
        return [[(await arrived(link, 0, tag))[0] for _ in range(33)] for tag in (2, 0, 1)]

    received = run(kind, 2, once)[1]
    assert received == [[tag + 3.0 * i for i in range(33)] for tag in (2, 0, 1)]


@pytest.mark.slow
@every_kind
def test_a_receive_only_accepts_messages_of_its_source(kind: str) -> None:
    async def once(link: Link) -> list[float]:
        if link.rank:
            link.send(0, (vector(10.0 * link.rank),), tag=5)
            await link.flush()
            return []
        return [(await arrived(link, src, 5))[0] for src in (3, 1, 2)]

    assert run(kind, 4, once)[0] == [30, 10, 20]


@every_kind
def test_a_receive_from_any_returns_the_source(kind: str) -> None:
    async def once(link: Link) -> list[tuple[int, float]]:
        if link.rank:
            link.send(0, (vector(10.0 * link.rank),), tag=5)
            link.send(0, (vector(-1.0),), tag=6)
            await link.flush()
            return []
        messages = [await link.recv(ANY, 5) for _ in range(3)]
        return sorted((m.src, m.payload[0].item()) for m in messages)

    assert run(kind, 4, once)[0] == [(1, 10), (2, 20), (3, 30)]


@pytest.mark.sampled(11)
@pytest.mark.slow
@every_kind
@pytest.mark.parametrize("early", [False, True], ids=["posted before", "posted after"])
@pytest.mark.parametrize("numel", [1, 1000, MB])
def test_a_receive_fills_the_given_tensor(kind: str, early: bool, numel: int) -> None:
    """The message may arrive before or after the receive starts."""

    async def once(link: Link) -> bool:
        sent = numbered(numel, 3)
        if link.rank == 0:
            if not early:
                await link.recv(1, 9)
            link.send(1, (sent,), 4)
            link.send(1, (vector(0),), 8)
            await link.flush()
            return True
        into = torch.zeros(numel)
        if early:
            await link.recv(0, 8)
            message = await link.recv(0, 4, into)
        else:
            coming = link.recv(0, 4, into)
            link.send(0, (vector(1),), 9)
            message = await coming
        return message.payload[0] is into and message.src == 0 and torch.equal(into, sent)

    assert run(kind, 2, once) == [True, True]


@pytest.mark.sampled(13)
@pytest.mark.slow
@every_kind
@pytest.mark.parametrize("early", [False, True], ids=["posted before", "posted after"])
@pytest.mark.parametrize(
    "sent",
    [(torch.zeros(3),), (torch.zeros(4, dtype=torch.float64),), (torch.zeros(4), torch.zeros(4)), ()],
    ids=["another size", "another dtype", "two tensors", "none"],
)
def test_a_message_that_does_not_fit_the_given_tensor_raises_protocol_error(
    kind: str, early: bool, sent: tuple[Tensor, ...]
) -> None:
    async def once(link: Link) -> str:
        if link.rank == 0:
            if not early:
                await link.recv(1, 9)
            link.send(1, sent, 4)
            link.send(1, (vector(0),), 8)
            await link.flush()
            return ""
        if early:
            await link.recv(0, 8)
            coming = link.recv(0, 4, torch.zeros(4))
        else:
            coming = link.recv(0, 4, torch.zeros(4))
            link.send(0, (vector(1),), 9)
        with pytest.raises(ProtocolError) as told:
            await coming
        return str(told.value)

    words = run(kind, 2, once)[1]
    assert "agent 0 sent" in words and "float32" in words


def sample_payloads() -> list[tuple[Tensor, ...]]:
    """Payloads of all dtypes that can be sent, of unusual shapes, and with values that arithmetic would change."""
    floats = (torch.float32, torch.float64, torch.float16, torch.bfloat16)
    integers = (torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64)
    odd = [torch.tensor([float("nan"), float("inf"), -0.0, 1e-45, 3.3]).to(d) for d in floats]
    return [
        *((x,) for x in odd),
        *((torch.tensor([0, 1, 100], dtype=d),) for d in integers),
        (torch.tensor([True, False, True]),),
        (torch.tensor(2.5),),
        (torch.tensor(7, dtype=torch.int64),),
        (torch.empty(0),),
        (torch.empty(0, 3, dtype=torch.int8),),
        (torch.arange(24.0).reshape(2, 3, 4),),
        (torch.arange(6.0).reshape(2, 3).T,),
        (torch.arange(10.0)[::2],),
        (torch.zeros(1, 1, 1, 1, 1, 1, 1, 1),),
        (),
        (torch.empty(0), torch.tensor(1.0), torch.arange(3), torch.tensor([True]), torch.ones(2, 2).bfloat16()),
        tuple(torch.tensor(i) for i in range(255)),
    ]


@pytest.mark.slow
@every_kind
def test_tensors_of_every_dtype_and_shape_arrive_unchanged(kind: str) -> None:
    async def once(link: Link) -> list[bool]:
        forms = sample_payloads()
        if link.rank == 0:
            for i, payload in enumerate(forms):
                link.send(1, payload, i)
            await link.flush()
            return []
        same = []
        for i, payload in enumerate(forms):
            got = (await link.recv(0, i)).payload
            pairs = list(zip(got, payload, strict=True))
            same.append(all(a.dtype == b.dtype and a.shape == b.shape and bits(a) == bits(b) for a, b in pairs))
        return same

    assert all(run(kind, 2, once)[1])


@every_kind
def test_a_link_has_the_right_rank_size_and_hosts(kind: str) -> None:
    async def once(link: Link) -> tuple[int, int, tuple[int, ...]]:
        return link.rank, link.size, link.hosts

    assert run(kind, 3, once) == [(rank, 3, (0, 0, 0)) for rank in range(3)]


@every_kind
def test_sleep_waits_at_least_the_given_time(kind: str) -> None:
    async def once(link: Link) -> bool:
        begin = link.now()
        await link.sleep(0.01)
        return link.now() - begin >= 0.00999

    assert all(run(kind, 2, once))


@pytest.mark.parametrize("early", [False, True], ids=["posted before", "posted after"])
@pytest.mark.parametrize("kind", STREAMS)
def test_a_tensor_can_be_added_while_it_arrives(kind: str, early: bool) -> None:
    """The sum has the same bits as that of whole tensors, and may replace one of them."""
    x, y = numbered(MB // 2 + 1, 3), numbered(MB // 2 + 1, 5)

    async def once(link: Link) -> list[bool]:
        if link.rank == 0:
            if not early:
                await link.recv(1, 9)
            for tag in (4, 5, 8):
                link.send(1, (y,), tag)
            await link.flush()
            return []
        link = cast("AddsArrivals", link)
        own, out = x.clone(), torch.empty_like(x)
        if early:
            await link.recv(0, 8)
        sums = [link.receive_sum(0, 4, own, out, 1.0), link.receive_sum(0, 5, own, own, 0.25)]
        if not early:
            link.send(0, (vector(0),), 9)
        await sums[0]
        found = [torch.equal(out, x + y)]
        await sums[1]
        return [*found, torch.equal(own, (x + y) * 0.25)]

    assert run(kind, 2, once)[1] == [True, True]
