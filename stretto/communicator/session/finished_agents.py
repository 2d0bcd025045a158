"""Tells agents that have returned when the training of the others has ended, so that they do not train on alone.

All agents draw the same batches, so their loops end together. But the script of an agent that died and returned may
count its steps itself. Its counter began anew, and its loop would go on when the others have finished and left.

An agent whose loop has ended tells those of its neighbors that joined late, before it leaves, and they pass it on. If
only such agents are left then, they learn that with the result of their next round. Agents that were killed, or whose
script has called ``agent.leave()``, have not finished: then the last agents train on.
"""

from __future__ import annotations

from collections.abc import Callable

import torch

from stretto.communicator.session import views
from stretto.communicator.session.interfaces import SessionContext
from stretto.communicator.session.rounds import Cancel, finished_agents_number
from stretto.communicator.session.step_comparison import neighbours
from stretto.core import Link
from stretto.membership.messages import View


class FinishedAgents:
    """One agent's part in it.

    Attributes:
        others_finished: whether all agents that are left joined late, and the others have finished.
    """

    def __init__(self, uid: int, context: SessionContext) -> None:
        self._uid, self._context = uid, context
        self._finished: set[int] = set()
        self._running: Cancel | None = None
        self.others_finished = False

    def enter_view(self, view: View) -> None:
        """Find out who has left, and listen to the others if this agent joined late.

        Who has finished is not forgotten: the last ones may leave before they have told it in this view.
        """
        uids = [agent.uid for agent in view.agents]
        all_late = all(views.first_round_of(view, uid) for uid in uids)
        self.others_finished = all_late and not self._finished.issubset(uids)
        if len(uids) > 1 and views.first_round_of(view, self._uid):
            link = self._context.link(finished_agents_number())
            self._running = self._context.spawn(
                _receive(link, lambda rank: self._on_finished(view, rank)), lambda value, error: None
            )

    def leave_world(self) -> None:
        """Stop listening, since the world has ended."""
        if self._running is not None:
            self._running()
            self._running = None

    def tell(self, view: View) -> None:
        """The loop of this agent has ended, and it leaves."""
        self._pass_on(view, self._context.link(finished_agents_number()).rank)

    def _on_finished(self, view: View, rank: int) -> None:
        """The agent with this rank has finished."""
        uid = view.agents[rank].uid
        if uid not in self._finished:
            self._finished.add(uid)
            self._pass_on(view, rank)

    def _pass_on(self, view: View, finished: int) -> None:
        link = self._context.link(finished_agents_number())
        for rank in neighbours(link):
            if views.first_round_of(view, view.agents[rank].uid):
                link.send(rank, (torch.tensor([finished]),))


async def _receive(link: Link, on_finished: Callable[[int], object]) -> None:
    while True:
        on_finished(int((await link.recv()).payload[0]))
