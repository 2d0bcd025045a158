"""Local training with periodic synchronization: local SGD, DiLoCo, gossip and elastic averaging.

All agents draw the same number of batches, and count them; an agent that joins later takes over the count. (Without
``agent.shard()`` optimizer steps are counted instead.) After each step, :meth:`LocalTrainingSynchronizer.after_step`
looks at the strategy's schedule and

1. applies the result of an exchange that was started earlier and is now due,
2. averages with some peers, if the strategy does that,
3. starts the next exchange.

If a ``GradScaler`` skips the optimizer's step, this happens before the next batch is drawn. So it does if there are
several optimizers, since weights must not change while the loss of another optimizer still needs its backward.

There are two kinds of exchanges:

* A *full synchronization* averages all parameters, and agents wait for it. It leaves all agents with what they share,
  and waiting agents join there. Strategies such as local SGD and DiLoCo use only this kind. For a large model it
  consists of several rounds (:mod:`stretto.training.local.transfers`).
* Other exchanges cover a fragment of the parameters, or run while agents train on, or only report which samples are
  trained. No agent can join there.

Whatever the schedule says, a full synchronization is also made if the strategy is to be changed, if this agent finds
that it was disconnected, after the last batch, when the script calls ``agent.synchronize()``, and, with strategies that
use the second kind, if an agent waits to join. If the schedule does not ask for an outer step then, the plain mean of
the weights is used.

A full synchronization for a join or a new strategy waits until no agent is within an accumulated step. The agents'
steps can end after different batches, so no agent decides that alone: agents that accumulate exchange their status.

Only one exchange is in progress at a time. Whatever else needs the communicator waits for its result first; the result
is still applied only when it is due.

Weights that the script itself changes are no training: :mod:`stretto.training.local.script_edits`.

A batch counts as trained when every fragment has been exchanged after the optimizer step that contains the batch.

Everything that waits is a coroutine. A training process runs it to its end at once
(:mod:`stretto.training.blocking`); a forecast runs it in virtual time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import nullcontext
from itertools import pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from stretto.core import Strategy
from stretto.core.round import RoundResult
from stretto.core.strategy import steps_between
from stretto.errors import Diverged
from stretto.hooks.shared.manual_edits import ManualEdits
from stretto.strategies.weight_updates import Replace, RestartFromShared
from stretto.training.buckets.bucket import NO_REQUESTS, Requests
from stretto.training.interface import (
    Accumulation,
    BucketExchange,
    Communication,
    Progress,
    read_accumulation,
    read_status,
    read_upper_bound,
    to_bits,
    write_status,
)
from stretto.training.local.peer_averages import PeerAverages
from stretto.training.local.pending_exchange import PendingExchange
from stretto.training.local.pseudo_gradients import PseudoGradients, diverged_error
from stretto.training.local.script_edits import ScriptEdits
from stretto.training.local.transfers import Transfer
from stretto.training.peers import Peers
from stretto.training.synchronizer import Handover, Synchronizer


class ExchangeOrder(NamedTuple):
    """An exchange that all agents have agreed on. Their updates are finite, and touch no other fragment.

    Attributes:
        outer: the fragments that take an outer step. The others take the plain mean.
        admits: waiting agents join, which needs all fragments and no outer step.
    """

    fragments: range
    outer: Collection[int] = ()
    admits: bool = False


class LocalTrainingSynchronizer(Synchronizer):
    """Synchronizes agents that train locally, as ``strategy`` says. Its coroutines run without autograd.

    Args:
        status: memory for this agent's status and the mean of all
            (:func:`stretto.training.interface.status_tensors`).
        joining: this agent joins others that are training already. Its first exchange is a full synchronization, which
            gives it their state.
        agents: for exchanges that only edited weights need; None in a forecast.
        optimizers: returns those that update the parameters.

    Attributes:
        pseudo_gradients: how far each bucket has moved from the weights that all agents share.
        peers: averages with some peers, if the strategy does that.
        script: what the script has written into the weights.
        order: if set, it replaces the schedule in the next step.
        last_result: of the latest exchange.
    """

    stored_as = "Loose"
    exchanges_between_steps = True
    regular_call = "an exchange of weights"
    keeps_weights_equal = False

    def __init__(
        self,
        strategy: Strategy,
        pseudo_gradients: PseudoGradients,
        status: tuple[Tensor, Tensor],
        communication: Communication,
        progress: Progress,
        *,
        joining: bool,
        agents: Peers | None = None,
        optimizers: Callable[[], Sequence[Optimizer]] = list,
    ) -> None:
        self.pseudo_gradients, self._several_optimizers = pseudo_gradients, len(optimizers()) > 1
        self.buckets, self.model_buffers = pseudo_gradients.buckets, pseudo_gradients.model_buffers
        self._strategy, self._status = strategy, status
        self._communication, self._progress = communication, progress
        pseudo_gradients.on_gradient = progress.on_local_gradient
        self._full_next = joining
        """Whether the next exchange is a full synchronization, even if the strategy does not ask for it."""
        self._full_requested = False
        """Whether this agent asks the others for a full synchronization."""
        self._equal_weights = True
        """Whether all agents have the same weights now."""
        self._replaces_weights = False
        """Whether all agents continue from the shared weights after the full synchronization in progress."""
        self._accumulates = False
        """Whether the script has ever ended a batch within a step."""
        self._steps_without_loader = 0
        self._last_step = 0
        self._had_no_loader = False
        self._exchanged_at = [0] * len(pseudo_gradients.fragments)
        """For each fragment, the last batch that was in its weights when it was sent."""
        self._pending: PendingExchange | None = None
        self.last_result = RoundResult(0)
        self.order: ExchangeOrder | None = None
        self.peers = PeerAverages(strategy.beside, pseudo_gradients, communication)
        self.script = ScriptEdits(strategy, pseudo_gradients, agents, optimizers)

    @property
    def weight(self) -> float:
        """The weight of the batch that is being trained."""
        return self.pseudo_gradients.weight

    @weight.setter
    def weight(self, weight: float) -> None:
        self.pseudo_gradients.weight = weight

    @property
    def backward_ran(self) -> bool:
        """Set to True when backward reaches a parameter."""
        return self.pseudo_gradients.backward_ran

    @backward_ran.setter
    def backward_ran(self, ran: bool) -> None:
        self.pseudo_gradients.backward_ran = ran

    @property
    def edits(self) -> ManualEdits:
        return self.pseudo_gradients.edits

    def close(self) -> None:
        """Remove the hooks that weight gradients."""
        self.pseudo_gradients.close()

    async def before_batch(self, end: bool) -> None:
        """The next batch is about to be drawn. ``end``: there is none, which is not known before for a stream."""
        self.script.before_batch()
        self._accumulates |= self._progress.is_within_step
        await self.after_step()
        if end:
            await self.synchronize()

    def on_earlier_optimizer_step(self) -> None:
        self._equal_weights = False

    async def on_optimizer_step(self) -> None:
        """An optimizer has made a step."""
        self.script.on_optimizer_step()
        has_no_loader = self._progress.batches_drawn is None
        self._steps_without_loader += has_no_loader
        if self._had_no_loader and not has_no_loader:  # Steps count from the loader's first batch from now on.
            self._equal_weights = False
            await self.synchronize()
        self._had_no_loader = has_no_loader
        trains_again = self.count_steps() <= self._last_step  # (after the exchange of the same batch)
        if trains_again or (self._several_optimizers and self._progress.batches_drawn is not None):
            self._equal_weights = False
        else:
            await self.after_step()

    async def synchronize(self) -> None:
        """Make a full synchronization now, unless weights are equal. All agents call this after the same batch.

        Waiting agents do not join here, since the script is not at the end of a step.
        """
        if not self._equal_weights:
            self._last_step = self.count_steps()
            with self.script.exchanging():
                await self._synchronize_fully(barrier=False)

    def request_full_synchronization(self) -> None:
        """Let all agents take the mean of all weights soon, if the strategy does not do that by itself."""
        self._full_requested = self.averages_with_peers_only

    async def before_checkpoint(self) -> None:
        """If peers answer while they train, give all agents equal weights first.

        Agents reach the same batch at different moments. An average that they make in between would be in the part of
        only one of them, and the mean of all parts would not be that of the training.
        """
        if self.peers.has_peers_that_answer:
            await self.synchronize()

    async def end_skipped_step(self) -> None:
        """If a ``GradScaler`` has skipped the step of this batch, do now what the other agents have done in theirs."""
        if not self.backward_ran or self._progress.batches_drawn is None or self.count_steps() <= self._last_step:
            return
        if self._several_optimizers:
            self._equal_weights = False
        else:
            await self.after_step(is_late=True)

    async def after_step(self, *, is_late: bool = False) -> None:
        """Apply, average or start whatever the schedule asks for after this batch. Does nothing if called twice for one
        batch.

        Args:
            is_late: the script may have written weights since, which it is about to evaluate or save.
        """
        step, strategy = self.count_steps(), self._strategy
        if step <= self._last_step:
            return
        self._last_step = step
        if self.order is not None:
            await self._follow(self.order)
            return
        self._equal_weights = False
        is_scheduled = any(plan is not None and plan.schedule.due(step - 1) for plan in (strategy, strategy.beside))
        is_requested = self._full_next or self._progress.switch_pending or self._progress.last_batch_drawn
        if is_scheduled or is_requested or self._result_is_due(step):
            with self.script.hiding_untrained() if is_late else nullcontext(), self.script.exchanging():
                await self._exchange(step)

    async def _follow(self, order: ExchangeOrder) -> None:
        if not order.fragments:
            return
        pseudo_gradients, self._equal_weights = self.pseudo_gradients, False
        if len(order.fragments) == len(pseudo_gradients.fragments):
            with self.script.exchanging():
                await self._synchronize_fully(barrier=False, admits=order.admits)
            return
        buckets = [index for fragment in order.fragments for index in pseudo_gradients.fragments[fragment]]
        if rounds := pseudo_gradients.transfers.rounds_of(buckets):
            result = await self._stream(rounds, buckets, admits=False)
        else:
            for index in buckets:
                pseudo_gradients.write_bucket(index)
            result = await self._send(buckets, barrier=False)
        await self._handle_result(result, 0)
        if not result.not_in_world:
            self._apply_last(rounds, buckets, result, edited=False)
            self._equal_weights = True

    def parameters_of(self, fragments: Iterable[int]) -> list[Tensor]:
        buckets = (index for fragment in fragments for index in self.pseudo_gradients.fragments[fragment])
        return [p for index in buckets for p in self.buckets[index].parameters]

    def parameters_in(self, steps: int) -> tuple[Sequence[Tensor], Sequence[Tensor]]:
        """Return the parameters that are read after this number of steps, and those that are changed then."""
        schedule, step = self._strategy.schedule, self.count_steps() + steps
        if schedule.fragments < 2 or self._full_next or self._progress.switch_pending:
            return self.pseudo_gradients.parameters, self.pseudo_gradients.parameters
        sent = self.parameters_of([schedule.fragment_at(step - 1)] if schedule.due(step - 1) else [])
        landing = [
            p for index in (self._pending.buckets if self._pending else ()) for p in self.buckets[index].parameters
        ]
        return [*sent, *landing], landing if self._strategy.landing.behind else sent

    async def _exchange(self, step: int) -> None:
        strategy = self._strategy
        if self._result_is_due(step):
            await self._apply_pending()
        due = strategy.schedule.due(step - 1)
        is_planned = self._progress.last_batch_drawn or (due and self._always_full)
        is_requested = self._full_next or self._progress.switch_pending
        if is_planned or (is_requested and not await self._is_any_within_step()):
            await self._synchronize_fully(barrier=True, admits=not self._progress.is_within_step)
            return
        if strategy.beside is not None and strategy.beside.schedule.due(step - 1):
            await self.peers.average(step, edited=self.script.has_unsent)
        if due:
            await self._start_exchange(step)

    async def _is_any_within_step(self) -> bool:
        """Return whether any agent is within an accumulated step. All agents call this after the same batch."""
        if not self.accumulation.is_used:
            return self._progress.is_within_step
        await self.wait_for_exchange()
        result = await self._start_round((), NO_REQUESTS, finite=True, barrier=False)
        if result.not_in_world:
            return self._progress.is_within_step
        is_open = read_accumulation(self._status[1]).is_open
        self._progress.on_members_changed(result)
        return is_open

    async def wait_for_exchange(self) -> None:
        """Wait for the exchange in progress. Its result is applied later, when it is due."""
        pending = self._pending
        if pending is not None and pending.exchange is not None and pending.result is None:
            pending.result = result = await pending.exchange
            requests = await self._handle_result(result, self.count_steps() - pending.started_at)
            pending.weights_edited = requests.weights_edited

    @property
    def in_sync(self) -> bool:
        """Whether all agents have equal weights, and no exchange is in progress."""
        return self._equal_weights and self._pending is None and not self.peers.in_progress

    @property
    def weights_differ(self) -> bool:
        return not self.in_sync

    @property
    def trains_locally(self) -> bool:
        return True

    def handover(self) -> Handover:
        """Return what the next strategy needs."""
        return Handover(self._steps_without_loader, self.pseudo_gradients.momentum, self._strategy.schedule)

    async def take_over(self, handover: Handover) -> None:
        """Continue from the state of the last strategy. All agents have equal weights.

        Momentum is scaled by the number of steps between two exchanges: over half as many steps, weights move half as
        far.
        """
        if handover.momentum and self._strategy.schedule.fragments:
            scale = steps_between(self._strategy.schedule) / steps_between(handover.schedule)
            self.pseudo_gradients.load_momentum({key: x * scale for key, x in handover.momentum.items()})
        self._steps_without_loader = handover.steps
        self._last_step = self.count_steps()
        self._exchanged_at = [self._last_step] * len(self._exchanged_at)
        await self.peers.restart()

    # Exchanges with all agents

    def _result_is_due(self, step: int) -> bool:
        """Return whether the pending result is to be applied now.

        With :class:`RestartFromShared` it is applied when the next exchange starts: :meth:`_restart_from_shared`.
        """
        update, pending = self._strategy.landing, self._pending
        return (
            not isinstance(update, RestartFromShared)
            and pending is not None
            and step - pending.started_at >= max(1, update.behind)
        )

    @property
    def _always_full(self) -> bool:
        """Whether every exchange of this strategy is a full synchronization."""
        return self._strategy.schedule.fragments == 1 and self._strategy.landing.behind == 0

    async def _synchronize_fully(self, *, barrier: bool, admits: bool = False) -> None:
        """Average all parameters, and wait for the result.

        Args:
            barrier: the script is at the end of a batch.
            admits: waiting agents may join here.
        """
        await self.peers.finish(self.count_steps())
        every, transfers = range(len(self.pseudo_gradients.buckets)), self.pseudo_gradients.transfers
        if isinstance(self._strategy.landing, RestartFromShared):
            await self._restart_from_shared(self.count_steps(), 0.0)
        else:
            await self._apply_pending()
            for index in () if transfers.rounds else every:
                self.pseudo_gradients.write_bucket(index)
        rounds = transfers.rounds  # (they depend on the members, which all agents know when no exchange is pending)
        last, switch = self._progress.last_batch_drawn, self._progress.switch_pending
        self._replaces_weights = not barrier or self._full_next or last or switch
        # (While it waits, it may send its state to a joining agent.)
        result = await (self._stream(rounds, every, admits=admits) if rounds else self._send(every, barrier=admits))
        requests = await self._handle_result(result, 0)
        if result.not_in_world:
            return
        edited, is_newcomer = requests.weights_edited, self._equal_weights  # (load_shared_state() has set it)
        self._full_next = False
        self._apply_last(rounds, every, result, edited=edited)
        if requests.weights_written:
            self.script.agree(is_newcomer=is_newcomer)
        await self.peers.restart()
        self._last_step = self.count_steps()
        self._equal_weights = self._replaces_weights or isinstance(self._strategy.landing, Replace)
        if self._equal_weights or edited:
            self.script.on_weights_replaced()
        self._exchanged_at = [self._last_step - self._progress.open_batches] * len(self._exchanged_at)

    def _apply_last(
        self, rounds: Sequence[Sequence[Transfer]], buckets: Sequence[int], result: RoundResult, *, edited: bool
    ) -> None:
        """Apply the last of these rounds, or the buckets if the model is not streamed."""
        if rounds:
            self._apply_round((rounds[-1], result), edited)
        for index in () if rounds else buckets:
            self.pseudo_gradients.apply_mean(index, result, self.count_steps(), **self._how_to_apply(index, edited))

    def _how_to_apply(self, bucket: int, edited: bool) -> dict[str, bool]:
        """Return how a mean is applied that the agents have waited for. ``edited``: see :meth:`_handle_result`."""
        if self.order is not None:
            is_ordered = any(bucket in self.pseudo_gradients.fragments[fragment] for fragment in self.order.outer)
            return {"replace": True, "outer_step": is_ordered and not edited}
        scheduled = self._always_full and self._strategy.schedule.due(self.count_steps() - 1)
        return {"replace": self._replaces_weights or edited, "outer_step": scheduled and not edited}

    async def _stream(
        self, rounds: Sequence[Sequence[Transfer]], buckets: Sequence[int], *, admits: bool
    ) -> RoundResult:
        """Exchange the rounds of these buckets, apply all but the last one, and return the result of that.

        An agent that joins takes part in the last round only. The state that it gets includes all the others.
        """
        pseudo_gradients, edits = self.pseudo_gradients, self._pop_edits(buckets)
        pseudo_gradients.begin_rounds(buckets)
        # All weights are checked first: those of an agent that has diverged may be finite and huge in early rounds.
        finite = pseudo_gradients.write_round(rounds[0]) and (
            self.order is not None or pseudo_gradients.check_finite(())
        )
        arrived: tuple[Sequence[Transfer], RoundResult] | None = None
        for transfers, following in pairwise(rounds):
            exchanges = [transfer.exchange for transfer in transfers]
            exchange = self._start_round(exchanges, edits, finite=finite, barrier=False)
            try:
                self._apply_round(arrived, edits.weights_edited)
            except Diverged:
                await exchange
                raise
            finite = pseudo_gradients.write_round(following)
            result = await exchange
            if result.not_in_world and result.others_finished:
                return result
            arrived = None if result.not_in_world else (transfers, result)
            edits = self._read_requests(result)
            self._progress.on_members_changed(result)
        self._apply_round(arrived, edits.weights_edited)
        requests = self._with_requests(edits)
        return await self._start_round([one.exchange for one in rounds[-1]], requests, finite=finite, barrier=admits)

    def _apply_round(self, arrived: tuple[Sequence[Transfer], RoundResult] | None, edited: bool) -> None:
        if arrived is not None:
            transfers, result = arrived
            for transfer in transfers:
                how = self._how_to_apply(transfer.piece.bucket, edited)
                self.pseudo_gradients.apply_round([transfer], result, self.count_steps(), **how)

    async def _start_exchange(self, step: int) -> None:
        """Start an exchange that is no full synchronization."""
        schedule, update = self._strategy.schedule, self._strategy.landing
        if isinstance(update, RestartFromShared):
            await self._restart_from_shared(step, update.guess / self._progress.size)
            every = range(len(self.pseudo_gradients.buckets))
            self._exchanged_at = [step - self._progress.open_batches]
            self._pending = PendingExchange(step, step, every, self._send(every, barrier=False))
            return
        await self._apply_pending()
        fragment = schedule.fragment_at(step - 1)
        buckets = self.pseudo_gradients.fragments[fragment] if schedule.fragments else []
        for index in buckets:
            self.pseudo_gradients.write_bucket(index)
        trained_until = step
        if buckets:
            self._exchanged_at[fragment] = step - self._progress.open_batches
            trained_until = min(self._exchanged_at)
        exchange = self._send(buckets, barrier=False, left_out=step - trained_until)
        self._pending = PendingExchange(step, trained_until, buckets, exchange)
        if buckets and update.behind == 0:
            await self._apply_pending()

    async def _restart_from_shared(self, step: int, guess: float) -> None:
        """Apply the pending result, and write what was trained since into the buckets.

        Args:
            guess: see :meth:`PseudoGradients.restart_from_shared`.
        """
        await self.wait_for_exchange()
        pending, self._pending = self._pending, None
        result = pending.result if pending is not None else None
        if result is not None and result.not_in_world:
            result = None
        outer_step = pending is None or not pending.weights_edited
        keep_weights = self.script.has_unsent and guess > 0
        for index in range(len(self.pseudo_gradients.buckets)):
            self.pseudo_gradients.restart_from_shared(
                index, result, step, guess, outer_step=outer_step, keep_weights=keep_weights
            )

    async def _apply_pending(self) -> None:
        """Wait for the exchange in progress, and apply its result."""
        await self.wait_for_exchange()
        pending, self._pending = self._pending, None
        if pending is None or pending.result is None or pending.result.not_in_world:
            return
        for index in pending.buckets:
            self.pseudo_gradients.apply_mean(
                index, pending.result, self.count_steps(), outer_step=not pending.weights_edited
            )

    def _send(self, indices: Sequence[int], *, barrier: bool, left_out: int = 0) -> Awaitable[RoundResult]:
        """Start to exchange this agent's status and these buckets. ``left_out``: the last batches that others lack."""
        requests = self._with_requests(self._pop_edits(indices))
        finite = self.pseudo_gradients.check_finite(indices)
        exchanges = self.pseudo_gradients.transfers.exchanges(indices)
        return self._start_round(exchanges, requests, finite=finite, barrier=barrier, left_out=left_out)

    def _start_round(
        self, exchanges: Sequence[BucketExchange], requests: Requests, *, finite: bool, barrier: bool, left_out: int = 0
    ) -> Awaitable[RoundResult]:
        own, mean = self._status
        is_open = self._progress.is_within_step
        accumulation = Accumulation(is_used=self._accumulates or is_open, is_open=is_open)
        counts = to_bits(max(left_out, self._progress.open_batches))
        write_status(own, requests, diverged=not finite, accumulation=accumulation, counts=counts)
        status = BucketExchange(len(self.buckets), own, mean)
        return self._communication.all_reduce([status, *exchanges], barrier=barrier)

    def _pop_edits(self, indices: Sequence[int]) -> Requests:
        """Return what the exchange of these buckets is to report of edited weights, and note that it has."""
        edits, requested, self._full_requested = self.script.pop_requests(indices), self._full_requested, False
        return edits._replace(weights_edited=edits.weights_edited or requested)

    def _with_requests(self, edits: Requests) -> Requests:
        """Return what this agent requests of the others now, together with these reports of edited weights."""
        requests = self._progress.requests()
        return requests._replace(weights_edited=edits.weights_edited, weights_written=edits.weights_written)

    async def _handle_result(self, result: RoundResult, drawn_since: int) -> Requests:
        """Read what an exchange has told about the other agents.

        Args:
            drawn_since: the number of batches that were drawn since this exchange began.

        Returns:
            What any agent requests. If a script has edited weights, the outer optimizer must not be used: it would take
            the change for a direction in which to continue.

        Raises:
            Diverged: weights of an agent are not finite. All agents raise it, before anything is applied.
        """
        requests, self.last_result = self._read_requests(result), result
        if result.not_in_world:
            self._full_next = True
            return NO_REQUESTS
        self.accumulation = read_accumulation(self._status[1])
        if self._strategy.beside is not None:
            # An agent that has left takes a part of the averages with it. Edited weights have not been exchanged yet.
            self._full_next |= result.world is not None or requests.weights_edited
        self._full_next |= (requests.join or requests.weights_written) and not self._always_full
        pending = max(0, drawn_since + read_upper_bound(self._status[1]))  # (scripts may accumulate differently)
        self._progress.on_weights_exchanged(result, requests, pending=pending)
        return requests

    def _read_requests(self, result: RoundResult) -> Requests:
        """Return what any agent has requested in the round with this result. Raise Diverged if any has diverged."""
        requests, diverged = read_status(self._status[1])
        if diverged and not result.not_in_world:
            raise diverged_error(self.count_steps())
        return requests

    # State for joining agents and checkpoints

    def shared_tensors(self) -> dict[int, Tensor]:
        """Return the shared value of each parameter and model buffer, by its ``id``."""
        return self.pseudo_gradients.shared_tensors()

    def shared_state(self) -> list[Any]:
        """Return the state that all agents share, in plain values.

        These are the number of steps, whether agents continue from the shared weights after the full synchronization in
        progress, the state of the outer optimizer, and what rounding has taken from half-precision weights.
        """
        return [self._steps_without_loader, self._replaces_weights, *self.pseudo_gradients.shared_state()]

    @torch.no_grad()
    def load_shared_state(self, state: list[Any]) -> None:
        """Load :meth:`shared_state`. The models have the shared weights already."""
        self._steps_without_loader, self._replaces_weights, *shared = state
        self.pseudo_gradients.load_shared(shared)
        self._last_step, self._equal_weights = self.count_steps(), True
        self._exchanged_at = [self._last_step] * len(self._exchanged_at)
        self._pending = None
        self.peers.clear()
        self.script.load(None)

    async def local_state(self) -> dict[str, Any] | None:
        """Return the state of this agent alone, in plain values; None if it has only what all agents share."""
        await self.wait_for_exchange()
        pending, answered = self._pending, self.peers.has_peers_that_answer
        is_unedited = self._equal_weights and self.pseudo_gradients.has_shared_weights
        if self.peers.in_progress or answered:
            with self.script.exchanging():
                await self.peers.finish(self.count_steps())
        edits = self.script.state()
        in_sync = self._equal_weights and pending is None and (answered or self._strategy.beside is None)
        if in_sync and is_unedited and edits is None:
            return None
        return {
            "drifts": self.pseudo_gradients.local_state(),
            "agreed": self._exchanged_at,
            "whole_next": self._full_next or (answered and not in_sync),
            "in_sync": in_sync,
            "edits": edits,
            "flight": pending.state(self.buckets) if pending is not None else None,
        }

    @torch.no_grad()
    def load_local_state(self, state: dict[str, Any]) -> None:
        """Load what :meth:`local_state` returned."""
        self.pseudo_gradients.load_local_state(state["drifts"])
        self._equal_weights = state.get("in_sync", False)  # (older checkpoints have neither this nor edits)
        self.script.load(state.get("edits"))
        self._last_step, self._exchanged_at = self.count_steps(), list(state["agreed"])
        self._full_next = state["whole_next"]
        self._pending = self.load_pending(state)

    @property
    def averages_with_peers_only(self) -> bool:
        """Whether parameters are averaged with some peers only, and never over all agents while they train."""
        return not self._strategy.schedule.fragments

    def load_pending(self, state: dict[str, Any]) -> PendingExchange | None:
        """Return the pending exchange in a :meth:`local_state`, if any, and write its means into the buckets."""
        return PendingExchange.load(state["flight"], self.buckets, buffer_changes="sent" in state["drifts"])

    def count_steps(self) -> int:
        """Return the number of batches drawn so far, or of optimizer steps if batches are not drawn from a shard."""
        batches = self._progress.batches_drawn
        return self._steps_without_loader if batches is None else batches
