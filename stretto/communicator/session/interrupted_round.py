"""Completes or repeats the round that was interrupted when the members changed.

Until a result of the next round is here, another agent may lack results of the last one. So these are kept, and sent to
agents that lack them. Where the training processes did rounds themselves in shared memory, the results are there.
"""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor

from stretto.communicator.session import views
from stretto.communicator.session.exchange_runner import ExchangeRunner
from stretto.communicator.session.interfaces import OnDone, SessionContext
from stretto.communicator.session.rounds import Cancel, Result, Round, TrainerProgress, resend_number
from stretto.core import Link
from stretto.membership.interrupted_round import Resolution
from stretto.membership.messages import View


class InterruptedRound:
    """One agent's part in it.

    Args:
        on_result: called with the bucket and its result, when another agent has sent one that was missing.
    """

    def __init__(
        self, context: SessionContext, exchange_runner: ExchangeRunner, on_result: Callable[[int, Tensor], None]
    ) -> None:
        self._context, self._exchange_runner, self._on_result = context, exchange_runner, on_result
        self._last_results: dict[int, Result] = {}
        self._reusable = False
        self._first_shared = 0
        self._last_shared = 0
        self._running: list[Cancel] = []

    def keep_results(self, r: Round) -> None:
        """Keep the results of ``r``, which is finished here: other agents may lack them.

        Nobody lacks those that lie in outputs, see :attr:`Round.waits_for_others`.
        """
        self._last_results = {bucket: x for bucket, x in r.results.items() if not r.lies_in_output(bucket)}
        self._reusable = (
            r.completed_by is None
            and not r.in_shared_memory
            and all(request.operation == "all_reduce" for request in r.requests.values())
        )

    def release_results(self) -> None:
        """Reuse the memory of the last results, since all agents have them."""
        if self._reusable:
            self._exchange_runner.recycle(x for x in self._last_results.values() if isinstance(x, Tensor))
        self.discard_results()

    def discard_results(self) -> None:
        """Forget the last results, since nobody will ask for them."""
        self._last_results = {}

    def leave_world(self) -> None:
        """Cancel transfers."""
        for cancel in self._running:
            cancel()
        self._running.clear()

    def set_shared_memory_rounds(self, progress: TrainerProgress, first: int) -> None:
        """Record which rounds the training process did itself: those from ``first`` on.

        ``first`` is 0 if a round that was requested from the communicator came later.
        """
        self._first_shared = first
        self._last_shared = progress.round if progress.begun else progress.round - 1

    def to_round(self, progress: TrainerProgress) -> Round:
        """Return the round that the training process has begun itself as one that was requested."""
        round = Round(progress.round, progress.count, progress.barrier, in_shared_memory=True)
        if progress.finished:
            round.results = {**self._context.shared_memory_results(progress.round)}
        return round

    def resolve(self, resolution: Resolution, r: Round | None, previous: View, rank: int) -> None:
        """Complete the oldest unfinished round, or prepare to repeat it.

        Args:
            r: the round in progress, if there is one; it may be a later one.
            previous: the view in which the round was begun.
        """
        own_round = r if r is not None and r.number == resolution.round else None
        if resolution.is_complete:
            if own_round is not None:
                own_round.copy_outputs()
            if own_round is not None and own_round.completed_by is None:
                own_round.completed_by = views.contributors_of(previous, own_round.number)
            if not self._first_shared <= resolution.round <= self._last_shared:
                self._exchange_results(resolution, self._last_results if own_round is None else own_round.results, rank)
            elif own_round is not None:
                own_round.results = {**self._context.shared_memory_results(own_round.number)}
            self._last_shared = min(self._last_shared, resolution.round)  # (a later one begins again, as a request)
            return
        self._last_shared = min(self._last_shared, resolution.round - 1)  # its results in shared memory are not valid
        if own_round is not None:
            own_round.results.clear()
            own_round.completed_by, own_round.in_shared_memory = None, False
            self._context.event("redo", round=own_round.number)

    def _exchange_results(self, resolution: Resolution, results: dict[int, Result], rank: int) -> None:
        """Send results to agents that lack them, and receive those that are missing here."""
        link = self._context.link(resend_number(resolution.round))
        for bucket, (source, missing) in enumerate(zip(resolution.senders, resolution.receivers, strict=True)):
            if source == rank and missing:
                self._reusable, result = False, results[bucket]  # sending may take long
                payload = (result if isinstance(result, Tensor) else result.decode(),)
                for receiver in missing:
                    link.send(receiver, payload, bucket)
            elif rank in missing:
                self._running.append(self._context.spawn(_receive(link, source, bucket), self._on_received(bucket)))
        self._context.event("share", round=resolution.round)

    def _on_received(self, bucket: int) -> OnDone:
        def on_done(value: Tensor, error: BaseException | None) -> None:
            if error is None:
                self._on_result(bucket, value)

        return on_done


def round_to_repeat(resolution: Resolution | None, r: Round | None) -> int | None:
    """Return the number of the round whose exchanges start again, because no agent has finished it."""
    if r is None or (resolution is not None and resolution.is_complete and resolution.round == r.number):
        return None
    return r.number


async def _receive(link: Link, source: int, bucket: int) -> Tensor:
    return (await link.recv(source, bucket)).payload[0]
