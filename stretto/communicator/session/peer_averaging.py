"""Averaging with some peers, outside of the rounds of all agents.

Each agent gets its own result, so an average may succeed on one agent and fail on another: an agent that is interrupted
keeps its values. But all who take part must be in the same world, or one would wait there for another that has already
passed that point. So in a new world an agent averages only after its training process has seen the end of a round that
ended there for all agents; everything that the script does after that round happens in this world everywhere.
``ExchangeRequest.round`` says which rounds the training process has seen, and the view's ``join_round`` is the first
round that ended in the new world.

Some algorithms let agents answer their peers at any time (:class:`stretto.core.AnswersPeers`). Then the communicator
answers, whatever the training process does.

The state of these algorithms refers to the last full synchronization. So after the next one it is reset, and requests
use another exchange number: an agent that has synchronized already then waits for peers that are about to.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from stretto.codecs import Identity
from stretto.codecs.metered import CodecMeter, MeteredCodec
from stretto.communicator.session.bucket_codecs import RankInfo
from stretto.communicator.session.exchange_runner import to_stretto_error
from stretto.communicator.session.interfaces import OnDone, SessionContext, TrainerCallbacks
from stretto.communicator.session.rounds import Cancel, ExchangeRequest, peer_answers_number, peer_averaging_number
from stretto.core import Codec, CodecSlot, Strategy, TensorInfo
from stretto.core.collective import AnswersPeers, HasOuterSteps
from stretto.core.round import AFTER_FULL_SYNC, BEFORE_FULL_SYNC, WEIGHTS_EDITED, BucketLayout, RoundResult
from stretto.core.tensor_info import derive_seed
from stretto.errors import DataError, PeerLost, StrettoError


class PeerAverager:
    """One agent's part in it, for at most one group of buckets.

    ``fail(error)`` is called when answering peers has failed.
    """

    def __init__(
        self,
        context: SessionContext,
        trainer: TrainerCallbacks,
        meter: CodecMeter,
        fail: Callable[[StrettoError], None],
    ) -> None:
        self._context, self._trainer, self._meter, self._fail = context, trainer, meter, fail
        self._strategy: Strategy | None = None
        self._group: int | None = None
        self._layouts: Sequence[BucketLayout] = ()
        self._codec_slots: list[CodecSlot] = []
        self._rank_info: RankInfo | None = None
        self._first_round = 0
        self._synchronized_at = 0
        self._pending: dict[int, Cancel] = {}
        self._answering: list[Cancel] = []

    def configure_group(self, group: int, strategy: Strategy, layouts: Sequence[BucketLayout]) -> None:
        """Average the buckets of ``group`` as ``strategy`` says, if it averages with peers."""
        if strategy.beside is None and group != self._group:
            return
        rank_info = self._rank_info
        self.leave_world()
        self._rank_info = rank_info
        self._group, self._strategy, self._layouts = group, strategy, layouts
        self._start()

    def enter_world(self, rank_info: RankInfo, first_round: int) -> None:
        """Start in a new world; ``first_round`` is the first round that ends there for all agents."""
        self._rank_info, self._first_round, self._synchronized_at = rank_info, first_round, 0
        self._start()

    def leave_world(self) -> None:
        """Cancel everything, since the world has ended."""
        self._rank_info = None
        self._cancel()

    def submit(self, request: ExchangeRequest[Tensor]) -> None:
        """Average the request's tensor with peers. It keeps its value if that is not possible now."""
        rank_info, strategy = self._rank_info, self._strategy
        if rank_info is None or strategy is None or strategy.beside is None or request.round <= self._first_round:
            self._skip(request.number)
            return
        averaging, codec_slot = strategy.beside.mixing, self._codec_slots[request.bucket]
        answers = isinstance(averaging, AnswersPeers)
        if request.clock in (BEFORE_FULL_SYNC, AFTER_FULL_SYNC, WEIGHTS_EDITED):
            if request.clock == WEIGHTS_EDITED:
                if isinstance(averaging, HasOuterSteps):
                    averaging.restart_from(request.tensor, self._codec(strategy), codec_slot)
            elif request.clock == AFTER_FULL_SYNC:
                self._synchronized_at = request.round
                self._cancel()
                self._start()
            elif isinstance(averaging, AnswersPeers) and (correction := averaging.take_pending(codec_slot)) is not None:
                request.tensor.add_(correction)
            self._trainer.done(request.number, None)
            return
        exchange = (
            peer_answers_number(self._synchronized_at, request.bucket)
            if answers
            else peer_averaging_number(request.clock, request.bucket)
        )
        coroutine = averaging.mix(
            self._context.link(exchange), request.tensor.clone(), self._codec(strategy), codec_slot, request.clock
        )
        self._pending[request.number] = lambda: None
        cancel = self._context.spawn(coroutine, self._on_done(request, None if answers else exchange))
        if request.number in self._pending:
            self._pending[request.number] = cancel

    def codec_states(self) -> list[Any]:
        """Return the state of each bucket, as plain values."""
        return [codec_slot.state for codec_slot in self._codec_slots]

    def load_codec_states(self, states: Sequence[Any]) -> None:
        """Load the states that were saved on this rank, if there are any.

        Raises:
            DataError: they belong to other buckets.
        """
        if states and len(states) != len(self._codec_slots):
            raise DataError(
                f"the checkpoint has {len(states)} buckets that are averaged with peers, but these models have "
                f"{len(self._codec_slots)}"
            )
        for codec_slot, state in zip(self._codec_slots, states, strict=False):
            codec_slot.state = state

    def _on_done(self, request: ExchangeRequest[Tensor], exchange: int | None) -> OnDone:
        def on_done(value: Tensor, error: BaseException | None) -> None:
            if self._pending.pop(request.number, None) is None:
                return
            if exchange is not None:
                self._context.forget(exchange)
            if error is None:
                request.tensor.copy_(value)
                self._trainer.done(request.number, None)
            elif isinstance(error, PeerLost):
                self._skip(request.number)
                self._context.report_missing_peer(error.peer)
            else:
                self._trainer.failed(request.number, to_stretto_error(error))

        return on_done

    def _answering_ended(self, value: Any, error: BaseException | None) -> None:
        """Report an error. A lost agent is none: it ends the world."""
        if error is not None and not isinstance(error, PeerLost):
            self._fail(to_stretto_error(error))

    def _cancel(self) -> None:
        """Leave pending tensors as they are, and stop answering peers."""
        for number, cancel in list(self._pending.items()):
            cancel()
            self._skip(number)
        for cancel in self._answering:
            cancel()
        self._answering.clear()

    def _codec(self, strategy: Strategy) -> Codec:
        """Return the strategy's codec, which counts its bytes and CPU time."""
        return strategy.codec if strategy.codec == Identity() else MeteredCodec(strategy.codec, self._meter)

    def _skip(self, number: int) -> None:
        """Report that a request was not carried out."""
        self._context.event("unmixed", entry=self._first_round)
        self._pending.pop(number, None)
        self._trainer.done(number, RoundResult(0, not_in_world=True))

    def _start(self) -> None:
        """Reset the codecs, and start answering peers."""
        strategy, rank_info = self._strategy, self._rank_info
        self._codec_slots = []
        if strategy is None or strategy.beside is None or rank_info is None:
            return
        averaging = strategy.beside.mixing
        self._codec_slots = [
            _create_codec_slot(layout, bucket, rank_info) for bucket, layout in enumerate(self._layouts)
        ]
        if isinstance(averaging, AnswersPeers) and len(rank_info.hosts) > 1:
            for bucket, codec_slot in enumerate(self._codec_slots):
                link = self._context.link(peer_answers_number(self._synchronized_at, bucket))
                coroutine = averaging.serve(link, self._codec(strategy), codec_slot)
                self._answering.append(self._context.spawn(coroutine, self._answering_ended))


def _create_codec_slot(layout: BucketLayout, bucket: int, rank_info: RankInfo) -> CodecSlot:
    seed = derive_seed(rank_info.world, bucket)
    info = TensorInfo(
        (layout.num_gradients,),
        getattr(torch, layout.dtype),
        layout.parameters,
        seed,
        derive_seed(seed, rank_info.rank),
    )
    return CodecSlot(info)
