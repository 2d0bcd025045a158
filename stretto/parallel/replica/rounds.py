"""Applies a step to all parts of a split model or to none, and lets an agent join with all its processes or with none.

Each part of the model is exchanged in a run of its own (:mod:`stretto.parallel.replica.processes`), in which all agents
get the same result. So when the processes of an agent compare their results, all agents see the same, and decide alike:

* If an agent has died, its values may be in the result of some parts only. Then all processes repeat the round, which
  is now without that agent. They still have what they sent.
* A round admits agents only if the run of each part has a process waiting to join. If these belong to different agents,
  or the round must be repeated, the newcomers are told to end, and the launcher restarts them.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple, NoReturn
from zlib import crc32

import torch

from stretto.communicator import Communicator
from stretto.communicator.client import NUMBERS
from stretto.core import World
from stretto.core.logging import logger
from stretto.core.round import RoundResult
from stretto.errors import TurnedAway
from stretto.parallel import ReplicaGroup
from stretto.training.interface import BucketExchange
from stretto.training.position import Position

_UNSETTLED_STEPS: Final = 3
"""In this many steps from a change of members on, batches may have been weighted for the former members."""
_VERDICT: Final = "the admission of an agent of several processes"
_BACKGROUND: Final = "an exchange in the background, for which agent.mean() and similar calls wait,"
_CACHE_LINE: Final = 64

Wait = Callable[[], RoundResult | None]


class _Outcome(NamedTuple):
    """What a round was like in one process. The first two are checksums of labels."""

    contributors: int
    newcomers: int
    has_new_world: int
    somebody_waits: int


@dataclass(slots=True)
class _Round:
    """A round of this process. ``status``: whether its first exchange is what the agents request of each other."""

    group: int
    count: int
    barrier: bool
    admits: bool
    status: bool
    exchanges: list[BucketExchange] = field(default_factory=list)
    waits: list[Wait] = field(default_factory=list)
    result: RoundResult | None = None


class WholeRounds:
    """Carries out the rounds in which one process of an agent exchanges gradients or weights.

    Args:
        processes_per_label: how many of the launcher's labels each agent has in the run of this process.
    """

    def __init__(
        self, team: ReplicaGroup, position: Position, communicator: Communicator, processes_per_label: int
    ) -> None:
        self._team, self._position, self._communicator = team, position, communicator
        self._processes_per_label = processes_per_label
        self._labels: dict[int, int] = {}
        self._all_parts_have_newcomers = False
        self._world_number, self._unsettled_steps = position.world.number, 0
        self._round: _Round | None = None

    def all_reduce(
        self, group: int, exchanges: Sequence[BucketExchange], *, barrier: bool
    ) -> Callable[[], RoundResult]:
        """Start a round with a status and these buckets. Return a function that waits for its result."""
        if barrier and not self._position.is_waiting:
            waiting = self._team.gather([self._communicator.agent_waiting_to_join])
            self._all_parts_have_newcomers = all(row[0] for row in waiting)
        round = self._begin(group, len(exchanges), barrier=barrier, status=True)
        for exchange in exchanges:
            self._send(round, exchange)
        return lambda: self._finish(round)

    def all_reduce_bucket(self, group: int, count: int, exchange: BucketExchange, *, barrier: bool) -> Wait:
        """Send one of ``count`` buckets of gradients. The function waits for all, and returns the result for the last.

        Nothing here may wait for the other processes, which are somewhere else in their backward pass.
        """
        if exchange.bucket == 0:
            self._round = self._begin(group, count, barrier=barrier, status=False)
        round = self._round
        assert round is not None
        self._send(round, exchange)

        def wait() -> RoundResult | None:
            result = self._finish(round)
            return result if exchange.bucket == count - 1 else None

        return wait

    def _begin(self, group: int, count: int, *, barrier: bool, status: bool) -> _Round:
        admits = barrier and (self._position.is_waiting or self._all_parts_have_newcomers)
        return _Round(group, count, barrier, admits, status)

    def _send(self, round: _Round, one: BucketExchange) -> None:
        index = len(round.exchanges)
        round.exchanges.append(one)
        round.waits.append(
            self._communicator.all_reduce(
                round.group, one.flat, one.mean, index=index, count=round.count, barrier=round.admits, bucket=one.bucket
            )
        )

    def _finish(self, round: _Round) -> RoundResult:
        if round.result is None:
            is_newcomer = self._position.is_waiting
            result = self._wait(round)
            is_compared = not result.not_in_world and (round.barrier or round.status or not self._team.has("pipeline"))
            round.result = self._agree(round, result, is_newcomer=is_newcomer) if is_compared else result
        return round.result

    def _wait(self, round: _Round) -> RoundResult:
        """Wait for all buckets. End this agent if the others have gone on without this process."""
        results = [wait() for wait in round.waits]
        result = next(result for result in results if result is not None)
        if result.not_in_world and not self._position.is_waiting:
            if result.others_finished:
                raise TurnedAway(
                    "the other agents have ended their loop over the data, so this one ends, too (a counter of the "
                    "script's own starts at 0 when an agent restarts, so count with agent.steps)"
                )
            _restart("the other agents have gone on without one of its processes")
        return result

    def _agree(self, round: _Round, result: RoundResult, *, is_newcomer: bool) -> RoundResult:
        """Return the result that all processes of this agent apply."""
        if is_newcomer:
            result = self._decide_on_newcomers(result, admitted=None)
        elif round.status and not round.barrier:
            self._team.meet(_BACKGROUND)
        outcomes = self._compare(result)
        if not is_newcomer and result.has_newcomers:
            result = self._decide_on_newcomers(result, admitted=len({one[:2] for one in outcomes}) == 1)
        while len({one.contributors for one in outcomes}) > 1:
            result = self._repeat(round, result)
            outcomes = self._compare(result)
        self._all_parts_have_newcomers = all(one.somebody_waits for one in outcomes)
        if round.status:  # (a part may have diverged, or have been edited, or a newcomer may wait for it)
            status = round.exchanges[0].mean
            status.copy_(torch.tensor(self._team.gather((status > 0).tolist())).amax(0))
        if result.world is None and any(one.has_new_world for one in outcomes):
            result = replace(result, world=self._position.world, rank=self._position.rank)
        return replace(result, complete=self._is_complete(result.world or self._position.world, round))

    def _compare(self, result: RoundResult) -> list[_Outcome]:
        """Return the outcome of the round in each process."""
        world = result.world or self._position.world
        for one in self._position.world, world:
            self._labels |= zip(one.uids, one.labels, strict=True)
        newcomers = set(world.uids) - set(result.contributors) if result.has_newcomers else ()
        checksums = self._checksum(result.contributors), self._checksum(newcomers)
        own = _Outcome(*checksums, result.world is not None, self._communicator.agent_waiting_to_join)
        return [_Outcome(*row) for row in self._team.gather(own)]

    def _checksum(self, uids: Iterable[int]) -> int:
        return crc32(str(sorted(self._labels.get(uid, -1) // self._processes_per_label for uid in uids)).encode())

    def _decide_on_newcomers(self, result: RoundResult, *, admitted: bool | None) -> RoundResult:
        """Tell the agents that have joined in this round whether they stay. They pass None, and end if they do not."""
        own, mean = self._communicator.scratch[: 2 * _CACHE_LINE].view(torch.float64).view(2, -1)
        own.fill_(bool(admitted))
        told = self._communicator.all_reduce(NUMBERS, own, mean, call=_VERDICT)()
        assert told is not None
        if told.not_in_world or (admitted is None and not mean[0] > 0):
            _restart("not all its processes could join the other agents in the same step")
        return _with_world_of(told, result)

    def _repeat(self, round: _Round, result: RoundResult) -> RoundResult:
        """Exchange the same buckets again."""
        again = replace(round, admits=False, exchanges=[], waits=[])
        for exchange in round.exchanges:
            self._send(again, exchange)
        repeated = self._wait(again)
        return repeated if repeated.world is not None else _with_world_of(result, repeated)

    def _is_complete(self, world: World, round: _Round) -> bool:
        """See :attr:`RoundResult.complete`. The communicator cannot tell: it does not learn where steps begin."""
        if world.number != self._world_number:
            self._world_number, self._unsettled_steps = world.number, _UNSETTLED_STEPS
        elif round.barrier and self._unsettled_steps:
            self._unsettled_steps -= 1
        return not self._unsettled_steps


def _with_world_of(other: RoundResult, result: RoundResult) -> RoundResult:
    return result if other.world is None else replace(result, world=other.world, rank=other.rank)


def _restart(reason: str) -> NoReturn:
    """End as a killed process does: the other processes of the agent end too, and the launcher restarts it."""
    logger.warning(f"this agent ends, to join again as a whole: {reason}")
    os.kill(os.getpid(), signal.SIGKILL)
    raise AssertionError
