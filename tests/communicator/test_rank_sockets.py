"""The socket between a communicator and a rank of ``stretto join``."""

import select
import socket
from contextlib import closing
from types import SimpleNamespace

from stretto.communicator.rank_sockets import RankSocket
from stretto.hooks.encoding import FrameReader
from stretto.hooks.messages.transfers import Arrived
from stretto.transport.event_loop import EventLoop


def test_the_acknowledgment_leaves_for_other_machines_before_the_rank_is_woken():
    rank, other_end = socket.socketpair()
    replies, was_woken = [], []
    requests = SimpleNamespace(open_port=lambda _, reply: replies.append(reply))
    with closing(EventLoop()) as loop, rank:
        RankSocket(loop, other_end.detach(), None, requests)

        async def end_transfer():
            loop.pending_flushes.add(lambda: was_woken.extend(select.select([rank], [], [], 0)[0]))
            replies[0](Arrived(1, is_over=True))

        loop.run(end_transfer())
        assert not was_woken
        loop.run_once()
        assert FrameReader().read(rank.recv(4096, socket.MSG_DONTWAIT)) == [Arrived(1, is_over=True)]
        rank.close()
        loop.run_once()
