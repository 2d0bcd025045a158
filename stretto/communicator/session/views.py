"""Ranks, members and weights that follow from a view, and which agents hold the current batches.

A training process draws a batch, trains it, and learns with the result of the round whether the members have changed.
So the batch may have been distributed among the members from before the change, or among the new ones. A result is
*whole* if exactly the agents that hold the batch took part. Only then is the weighted mean over agents the mean over
samples.
"""

from __future__ import annotations

from typing import Any, Final

from stretto.communicator.session.rounds import Contributors, Round
from stretto.core import Member, World
from stretto.core.round import RoundResult
from stretto.core.world import FIRST_SERVER
from stretto.membership.messages import View

FIRST: Final = 1
"""Number of the first view. All its members have the state: the first one's weights."""


def world_of(view: View) -> World:
    """Return the world that begins with a view. It has all members; training processes see only ``world.agents``."""
    return World(
        view.number,
        tuple(
            Member(
                rank,
                participant.host,
                participant.pid,
                participant.addresses,
                participant.uid,
                participant.label,
                participant.has_model,
                participant.is_server,
            )
            for rank, participant in enumerate(view.members)
        ),
    )


def log_fields(view: View) -> dict[str, Any]:
    """Return what the event log says about a view."""
    servers = [participant.label - FIRST_SERVER for participant in view.members if participant.is_server]
    labels = [participant.label for participant in view.agents]
    return {"number": view.number, "labels": labels, "servers": servers, "entry": view.join_round, "why": view.reason}


def rank_in(view: View, uid: int) -> int | None:
    """Return the rank of ``uid`` in the view, or None."""
    return next((rank for rank, participant in enumerate(view.members) if participant.uid == uid), None)


def first_round_of(view: View, uid: int) -> int:
    """Return the round that a member joined in, where it had weight zero; 0 for members of the first view."""
    first_round = next((report.first_round for report in view.reports if report.uid == uid), None)
    if first_round is not None:
        return first_round
    return 0 if view.number == FIRST else view.join_round


def strategy_of(view: View) -> str:
    """Return the strategy of the agents that wait at the barrier where new agents join."""
    latest = [report for report in view.agent_reports if report.round == view.join_round]
    waiting = [report for report in latest if report.at_barrier and report.has_model]
    return waiting[0].strategy if waiting else ""


def contributors_of(view: View, number: int) -> Contributors:
    """Return which agents have a weight in round ``number``, and how many take part."""
    return Contributors(
        tuple(participant.uid for participant in view.agents if first_round_of(view, participant.uid) < number),
        len(view.agents),
    )


def joining_ranks(view: View, number: int) -> list[int]:
    """Return the ranks that need the training state from before round ``number``."""
    return [
        rank
        for rank, participant in enumerate(view.agents)
        if not participant.has_model and first_round_of(view, participant.uid) == number
    ]


def ranks_with_state(view: View, rank: int) -> list[int]:
    """Return the ranks that can send the training state to ``rank``."""
    return [other for other, participant in enumerate(view.agents) if participant.has_model and other != rank]


class BatchHolders:
    """Tracks which agents hold the current batches, as far as the agent ``uid`` knows."""

    def __init__(self, uid: int) -> None:
        self._uid = uid
        self._views: list[tuple[int, View]] = []
        self._holders: tuple[tuple[int, ...], ...] = ()
        self._next_holders: tuple[tuple[int, ...], ...] = ()

    def begin(self, view: View) -> None:
        """The run begins with ``view``."""
        self._holders = self._next_holders = (world_of(view).agents.uids,)

    def enter_view(self, view: View) -> None:
        """Continue in ``view``, from its round ``join_round`` on."""
        self._views = [(round, earlier) for round, earlier in self._views if round < view.join_round] + [
            (view.join_round, view)
        ]

    def join(self, view: View) -> None:
        """This agent joins with ``view`` and has no batch yet."""
        self._holders = self._next_holders = ()
        self._views = [(view.join_round, view)]

    def leave(self) -> None:
        """This agent is no member any more."""
        self._views.clear()

    def round_result(self, r: Round, contributors: Contributors) -> RoundResult:
        """Return the result of round ``r``, to which these agents contributed."""
        if r.barrier:
            self._holders, self._next_holders = self._next_holders, self._next_holders[-1:]
        expected = {frozenset(uids) for uids in self._holders}
        whole = contributors.size == len(contributors.uids) and expected == {frozenset(contributors.uids)}
        new_views = [view for round, view in self._views if round <= r.number]
        self._views = [(round, view) for round, view in self._views if round > r.number]
        if not new_views:
            return RoundResult(r.number, contributors.uids, whole)
        world = world_of(new_views[-1]).agents
        self._next_holders = (world.uids,) if r.barrier else (*self._next_holders, world.uids)
        rank, has_newcomers = world.uids.index(self._uid), contributors.size > len(contributors.uids)
        return RoundResult(r.number, contributors.uids, whole, world, rank, has_newcomers=has_newcomers)
