"""Runs the exchanges of a round in the background, together with the check that all agents do the same in it."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Final

import torch
from torch import Tensor

from stretto.collectives import AllReduce
from stretto.collectives.topologies import Auto
from stretto.communicator.session.exchange_runner import ExchangeRunner, to_stretto_error
from stretto.communicator.session.interfaces import OnDone, SessionContext, TrainerCallbacks
from stretto.communicator.session.rounds import (
    ExchangeRequest,
    Result,
    Round,
    comparison_number,
    confirmation_number,
    exchange_number,
)
from stretto.communicator.session.step_comparison import LeftBehind, StepComparison
from stretto.errors import Disagreement, NetworkError, PeerLost, StrettoError

_CONFIRMATION: Final = -1
_COMPARISON: Final = -2
"""Keys among the running exchanges of a round, of the wait for others and of the comparison of step reports."""
_CHOOSE: Final = Auto()


class RoundExchanges:
    """Starts the exchange for each request of a round.

    Args:
        on_result: called with the round, the bucket and the result of each exchange.
        on_compared: called when the neighbors have confirmed that they do the same.
        on_left_behind: called with a round in which this agent trains, and the others have ended their loops.
        fail: called with an error after which no request can be carried out.
    """

    def __init__(
        self,
        context: SessionContext,
        trainer: TrainerCallbacks,
        exchange_runner: ExchangeRunner,
        step_comparison: StepComparison,
        *,
        on_result: Callable[[Round, int, Result], None],
        on_compared: Callable[[], None],
        on_left_behind: Callable[[Round], None],
        fail: Callable[[StrettoError], None],
    ) -> None:
        self._context, self._trainer = context, trainer
        self._exchange_runner, self._step_comparison = exchange_runner, step_comparison
        self._on_result, self._on_compared, self._on_left_behind, self._fail = (
            on_result,
            on_compared,
            on_left_behind,
            fail,
        )

    def start(self, r: Round, request: ExchangeRequest[Tensor], *, contributes: bool) -> None:
        """Start the exchange for a request, unless it runs already or is finished.

        Args:
            contributes: whether this agent's tensor counts. It does not while the agent joins.
        """
        if r.holds_back or request.index in r.results or request.index in r.running:
            return
        if request.step_report:
            is_newcomer = self._step_comparison.is_newcomer(self._context.link(comparison_number()).rank)
            r.holds_back = contributes and is_newcomer
            self._compare_step_reports(r, request.step_report if contributes else b"")
            if contributes and is_newcomer:
                return
        self._exchange(r, request, contributes=contributes)

    def _exchange(self, r: Round, request: ExchangeRequest[Tensor], *, contributes: bool) -> None:
        exchange = exchange_number(r.number, request.index, training=request.is_training)
        link = self._context.link(exchange)

        def on_done(value: Any, error: BaseException | None) -> None:
            r.running.pop(request.index, None)
            self._context.forget(exchange)
            if isinstance(error, PeerLost):
                self._context.report_missing_peer(error.peer)
            elif error is not None:
                self._exchange_failed(r, request, to_stretto_error(error))
            else:
                self._on_result(r, request.index, value)

        self._spawn(r, request.index, self._exchange_runner.run(r, request, link, contributes=contributes), on_done)

    def wait_for_others(self, r: Round, on_done: Callable[[], None]) -> None:
        """Call ``on_done()`` when all agents have all results of the round."""
        exchange = confirmation_number(r.number)
        link = self._context.link(exchange)

        def finished(_: Any, error: BaseException | None) -> None:
            r.running.pop(_CONFIRMATION, None)
            self._context.forget(exchange)
            if isinstance(error, PeerLost):
                self._context.report_missing_peer(error.peer)
            elif error is not None:
                self._fail(to_stretto_error(error))
            else:
                r.waits_for_others = False
                on_done()

        r.waits_for_others = True
        topology = _CHOOSE.choose(link.hosts, 1, link.network)
        self._spawn(r, _CONFIRMATION, AllReduce(topology).reduce(link, torch.zeros(1)), finished)

    def _spawn(self, r: Round, key: int, work: Coroutine[Any, Any, Any], on_done: OnDone) -> None:
        """Run ``work`` as a part of round ``r``; it is canceled when the round is."""
        r.running[key] = lambda: None
        cancel = self._context.spawn(work, on_done)
        if key in r.running:
            r.running[key] = cancel

    def _compare_step_reports(self, r: Round, step_report: bytes) -> None:
        """Check that the neighbors do the same in this round."""
        r.comparing = True

        def on_agreed() -> None:
            r.holds_back = False
            for request in [*r.requests.values()]:
                if request.index not in r.results:
                    self._exchange(r, request, contributes=True)

        def on_done(_: Any, error: BaseException | None) -> None:
            r.running.pop(_COMPARISON, None)
            if isinstance(error, PeerLost):
                self._context.report_missing_peer(error.peer)
            elif isinstance(error, LeftBehind):
                self._on_left_behind(r)
            elif isinstance(error, Disagreement):
                self._step_comparison.report_disagreement(error)
            elif error is not None:
                self._fail(to_stretto_error(error))
            else:
                r.comparing = False
                self._on_compared()

        self._spawn(r, _COMPARISON, self._step_comparison.compare(r.number, step_report, on_agreed), on_done)

    def _exchange_failed(self, r: Round, request: ExchangeRequest[Tensor], error: StrettoError) -> None:
        """Report that an exchange has failed.

        If agents do different things, that is the reason, so wait a moment for an error that says how they differ.
        """
        compared = any(other.step_report for other in r.requests.values())
        if not compared or not isinstance(error, NetworkError):
            self._trainer.failed(request.number, error)
            return

        def waited(_: Any, __: BaseException | None) -> None:
            self._trainer.failed(request.number, error)

        self._spawn(r, _COMPARISON - 1 - request.index, self._step_comparison.wait_for_explanation(), waited)
