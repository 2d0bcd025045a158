"""How an agent that has finished leaves the run: with all others, or when these no longer need it.

An agent that leaves stays a member until it is gone. It may have what others lack: results of the last round, if an
agent dies now, and partitions of the model. So all agents that leave tell each other so, in each world again. When all
have done so, nobody needs anything.

If some agents continue for a while, they have all results of the last round, and the partitions are handed over to them
(:meth:`stretto.communicator.session.servers.Traffic.hand_over`). If a world has ended and no other
follows, too few members are left to agree on one, and there is nobody to wait for.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from stretto.collectives import check_equal
from stretto.communicator.session.interfaces import SessionContext
from stretto.communicator.session.rounds import Cancel, shutdown_number
from stretto.communicator.session.servers import Traffic
from stretto.core import Link

PATIENCE: Final = 1.0
"""Seconds to wait for all members of a world to leave."""
NO_VIEW_PATIENCE: Final = 10.0
"""Seconds to wait for the next view; the remaining members need some to agree on one."""


class Shutdown:
    """Calls ``on_done()`` once, when this agent may go."""

    def __init__(self, context: SessionContext, server_traffic: Traffic, on_done: Callable[[], object]) -> None:
        self._context, self._server_traffic, self._on_done = context, server_traffic, on_done
        self._running: list[Cancel] = []
        self._finished = False

    def enter_world(self) -> None:
        """Tell the members of this world that we leave."""
        self._cancel()
        link = self._context.link(shutdown_number())
        self._running = [
            self._context.spawn(check_equal(link, "who leaves", ""), self._all_leave),
            self._context.spawn(_wait(link, PATIENCE), self._some_continue),
        ]

    def leave_world(self) -> None:
        """Wait for the next view, since the world has ended."""
        self._cancel()
        if not self._finished:
            link = self._context.link(shutdown_number())
            self._running = [self._context.spawn(_wait(link, NO_VIEW_PATIENCE), self._no_new_view)]

    def finish(self) -> None:
        """Leave now, since nobody needs this agent."""
        if not self._finished:
            self._finished = True
            self._cancel()
            self._on_done()

    def _cancel(self) -> None:
        for cancel in self._running:
            cancel()
        self._running.clear()

    def _all_leave(self, _: Any, error: BaseException | None) -> None:
        if error is None:
            self.finish()

    def _some_continue(self, _: Any, error: BaseException | None) -> None:
        if error is None:
            self._server_traffic.hand_over(self.finish)

    def _no_new_view(self, _: Any, error: BaseException | None) -> None:
        if error is None:
            self.finish()


async def _wait(link: Link, seconds: float) -> None:
    await link.sleep(seconds)
