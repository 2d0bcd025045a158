"""Training with parameter servers: request samples, push gradients, pull values, and synchronize all agents if needed.

Normally agents do not wait for each other. Each one repeats:

1. It requests a batch assignment (a *lease*) from the servers, and trains these samples.
2. In the optimizer's step it pushes the gradients, in the same message in which it reports the samples as trained, and
   requests the next samples.
3. It continues with the parameter values that come back.

A push commits the leases of all batches in its optimizer step. Until then they are *open*, and other agents train them
if this one is lost. They also stay open if the loop over the data ends within a step.

With pseudo-gradients only every few batches are pushed. Batches that were trained and not pushed yet are pushed earlier
if the agent would otherwise wait for samples (the servers may be waiting for just these), and before it synchronizes.

For a checkpoint, a joining agent, a change of strategy, and at the end, all agents *synchronize*. Servers answer
requests for samples with the order to stop. Then all agents take part in an exchange round, pull the same values, and
take part in another round. Between these two rounds nobody pushes.

An agent that joins, or was disconnected and comes back, is let in there, and is given the state of the others. This
includes which epoch they are in. Its script may be some epochs behind. So it gets no samples until it says that it is
in an epoch that has samples left (:meth:`ParameterServerSynchronizer.start_epoch`). The others do not train another
epoch because of it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import msgspec
from torch import Tensor
from torch.optim import Optimizer

from stretto.core.decoding import decode_json
from stretto.core.logging import logger
from stretto.core.round import RoundResult
from stretto.errors import UsageError
from stretto.hooks.shared.manual_edits import ManualEdits
from stretto.parameter_server.leases import Lease
from stretto.parameter_server.messages import BARRIER, END, GRANTED, SKIP_STEP, WAIT
from stretto.parameter_server.samples import ENDS_WITHIN_STEP, WITHIN_STEP, DataOptions, decode_lease, encode_lease
from stretto.parameter_server.training.gradient_changes import GradientChanges
from stretto.parameter_server.training.gradients import ServerGradients
from stretto.parameter_server.training.pseudo_gradients import ServerPseudoGradients
from stretto.parameter_server.training.requests import ServerRequests
from stretto.training.buckets.bucket import NO_REQUESTS, Requests
from stretto.training.buckets.model_buffers import BufferAverage
from stretto.training.interface import (
    BucketExchange,
    Communication,
    Progress,
    read_counts,
    read_status,
    write_status,
)
from stretto.training.local.pseudo_gradients import diverged_error
from stretto.training.prepared_models import PreparedModels
from stretto.training.served import ServedSynchronizer, TrainingStatus


class ParameterServerSynchronizer(ServedSynchronizer):
    """Trains the parameters of one optimizer with parameter servers. Its coroutines run without autograd.

    Args:
        gradients: what is pushed.
        status: memory for this agent's status and the mean of all
            (:func:`stretto.training.interface.status_tensors`).
        memory: :data:`MESSAGE_BYTES` bytes that the communicator can access.
        joining: this agent joins others that are training already.
        buffers: model buffers, which are averaged when all agents synchronize.
        loss_scales: returns the scales of all ``GradScaler`` s.
        gradient_changes: finds out whether the script changes gradients, if the servers make the optimizer's steps.
        name: the strategy, for messages.

    Attributes:
        synchronous: whether all agents make each step together (staleness 0).
        in_sync: whether this agent has made no step since all agents synchronized.
        weights_differ: whether agents may have made different numbers of steps since they last had the same values.
        pauses_to_save: whether the agents have agreed on a checkpoint for which they wait for each other. No samples
            are requested until the loader resets it, since an agent might wait for those that a saving one has.
    """

    stored_as = "Pushing"
    exchanges_between_steps = True
    keeps_weights_equal = False
    in_sync: bool = True
    weights_differ: bool = False
    pauses_to_save: bool = False

    def __init__(
        self,
        gradients: ServerGradients | ServerPseudoGradients,
        status: tuple[Tensor, Tensor],
        memory: Tensor,
        communication: Communication,
        progress: Progress,
        *,
        joining: bool,
        synchronous: bool,
        buffers: BufferAverage | None = None,
        loss_scales: Callable[[], Sequence[float]] = lambda: (),
        gradient_changes: GradientChanges | None = None,
        name: str = "",
    ) -> None:
        self._gradient_changes, self._name = gradient_changes, name
        self.gradients, self.synchronous, self._loss_scales = gradients, synchronous, loss_scales
        self.asynchronous = not synchronous
        self._buffer_average = self.model_buffers = buffers
        self._diverged, self._scales_at_start = False, loss_scales()
        self._status, self._communication, self._progress = status, communication, progress
        self._joining = joining
        self._servers = ServerRequests(communication, memory)
        self._epochs = 0
        self._synchronizations = 0
        self._steps = 0
        self._batch_size = 0
        self._finished = False
        self._leaving = False
        self._just_joined = False
        self._answer: Awaitable[bool] | None = None
        self._open_leases: list[int] = []
        """The leases of the batches since the last optimizer step."""
        self._is_push_owed = False
        self._is_marked = self._accumulates = False
        """Whether the script has called ``accumulate()`` for the last batch, and for an earlier open one."""
        self._closed_batches = self._closed_steps = 0
        """Since the last synchronization."""
        self._repeatable: Lease | None = None
        """The last lease, unless the script has got its samples a second time."""
        self._trained_lease = -1
        self._skipped_leases: list[int] = []

    @property
    def is_consistent(self) -> bool:
        return self.in_sync

    @property
    def trains_locally(self) -> bool:
        return isinstance(self.gradients, ServerPseudoGradients)

    @property
    def edits(self) -> ManualEdits:
        return self.gradients.edits

    def close(self) -> None:
        """Give the parameters memory of their own again. The next strategy assigns open leases again."""
        if self._open_leases:
            self._drop_gradients()
        self.gradients.close()
        if self._gradient_changes is not None:
            self._gradient_changes.close()

    def _drop_gradients(self) -> None:
        for bucket in self.gradients.buckets:
            for p in bucket.parameters:
                p.grad = None

    @property
    def rank(self) -> int:
        return self._progress.rank

    @property
    def size(self) -> int:
        return self._progress.size

    @property
    def joining(self) -> bool:
        """Whether this agent is let in, and gets the state of the others, at its next synchronization."""
        return self._joining

    @property
    def finished(self) -> bool:
        """Whether all samples of all epochs are trained."""
        return self._finished

    @property
    def open_batches(self) -> int:
        """How many batches this agent has drawn for an optimizer step that is still to come."""
        return len(self._open_leases)

    def accumulate(self) -> AbstractContextManager[None]:
        self._is_marked = True
        return nullcontext()

    async def start(self) -> None:
        """Load the parameter values of the first agent into the servers. All agents call this at the same point."""
        self.gradients.attach()
        if not self._joining:
            await self._load_servers()
            await self._pull_together()

    async def _load_servers(self) -> None:
        """Let the first agent load its values into the servers. If it is lost meanwhile, the next one does it."""
        while True:
            await self._servers.load_values()
            if (await self._exchange_status(barrier=False)).world is None:
                return

    async def _pull_together(self) -> None:
        """Pull the values of the servers, and wait until all agents have them. Only then may anybody push."""
        await self._pull()
        await self._exchange_status(barrier=False)

    async def before_epoch(self) -> None:
        """An epoch of the script is about to begin. A joining agent is let in first, to learn which epoch it is."""
        if self._joining:
            await self._synchronize_all()

    async def start_epoch(self, options: bytes, batch_size: int) -> None:
        """Tell the servers that this agent is in an epoch with samples left to train.

        Call it at the beginning of an epoch, and each time this agent was let in. If the others are in that epoch
        already, this agent joins them.

        Args:
            options: how samples are assigned (:class:`stretto.parameter_server.samples.DataOptions`, as JSON).
            batch_size: samples of this agent in each step.
        """
        self._batch_size = batch_size
        joined, self._just_joined = self._just_joined and self._epochs > 0, False
        if joined or self._joining or self._progress.switch_pending:
            return  # (a joining agent is let in when it requests samples, and then calls this again)
        self._epochs += 1
        self._finished, self._repeatable = False, None
        continues, self.has_open_pass = self.has_open_pass, False
        data = msgspec.structs.replace(decode_json(options, DataOptions), continues=continues)
        self._joining |= not await self._servers.start_epoch(msgspec.json.encode(data), self._epochs)

    async def next_assignment(self, prefetch: bool = False) -> Lease | None:
        """Return the samples to train next, or None at the end.

        It is also None if this agent was let in: then call :meth:`start_epoch` again if there is something to train.
        And it is None while :attr:`pauses_to_save` is set.

        Args:
            prefetch: the last batch is not trained yet. Return None instead of waiting.
        """
        if self.synchronous:
            if prefetch:
                return None
            await self._push_nothing_if_owed()
        answer = await self._wait_for_samples(prefetch)
        if answer is None and self.gradients.has_unpushed and not prefetch:
            await self._push()
            answer = await self._wait_for_samples()
        if answer is None:
            return None
        lease = decode_lease(answer)
        self._repeatable = lease if lease.number and not self.synchronous else None
        return lease

    async def return_assignment(self, number: int) -> None:
        """Return the samples of a lease to the servers: this agent will not train them."""
        await self._servers.return_samples(number)

    def skip_batch(self) -> None:
        """The script has skipped its last batch, so nothing will be pushed for it.

        If agents make each step together, an empty push is needed: see :meth:`_push_nothing_if_owed`.
        """
        if self._open_leases and not self.synchronous:
            self._skipped_leases.append(self._open_leases.pop())
        elif len(self._open_leases) == 1:
            self._trained_lease = self._close_leases()

    def batch_started(self, lease: int, weight: float) -> None:
        """The script starts to train the batch of this lease, which has this weight."""
        self._accumulates |= self._is_marked and self.open_batches > 0
        self._is_push_owed, self._is_marked = True, False
        self._open_leases.append(lease)
        self._scales_at_start = self._loss_scales()
        self.gradients.set_weight(weight)
        if not self.gradients.push_due:  # no push will follow with which the next samples could be requested
            self._answer = self._answer or self._request_samples(prefetch=True)

    def check_new_optimizer(self, optimizer: Optimizer) -> None:
        if not self.trains_locally:
            raise UsageError(
                f"{self._name}: servers step with the optimizer that was given to prepare(), and this "
                f"{type(optimizer).__name__} is another one: change the param groups of the first one, or add some"
            )

    async def before_optimizer_step(self, *, skip: bool = False, end_run: bool = False) -> None:
        """Push gradients. The agent's own optimizer then has none, and changes nothing.

        Raises:
            UsageError: the script has changed weights that the servers hold.
        """
        if self.edits.pop_changed():
            raise UsageError(
                f"{self._name}: the script has changed weights since the last step. Servers hold the weights, so the "
                "change would be lost: load weights before prepare(); to clamp or replace them during training use a "
                "strategy without servers, such as allreduce()"
            )
        if self.trains_locally:
            return
        self._diverged |= end_run
        changed = self._gradient_changes is not None and not skip and self._gradient_changes.found_before_step()
        if changed and self.rank == 0 and self.size > 1:
            logger.warning(
                "the script changes gradients before optimizer.step(). With parameter servers these are the "
                "gradients of one agent, not their mean: to clip the norm of the whole batch's gradient take "
                "allreduce()"
            )
        await self._push_if_due(skip=skip)

    def restore_gradients(self) -> None:
        self.gradients.restore_gradients()

    async def on_optimizer_step(self) -> None:
        """Push pseudo-gradients, if it is time to."""
        self._progress.on_own_step_sent()
        if self.trains_locally:
            await self._push_if_due(skip=False)

    async def _push_if_due(self, *, skip: bool) -> None:
        """A batch is trained: push, if it is time to, and request the next samples.

        Args:
            skip: if agents make each step together, no agent is to make this one.
        """
        self._steps += 1
        self._is_push_owed = False
        self.in_sync, self.weights_differ = False, not self.synchronous
        self.gradients.batch_trained()
        if not self._batch_size and (self.gradients.push_due or self._joining):
            # Without agent.shard() no samples are requested, but all agents may have to synchronize.
            await self._wait_for_turn()
        if self._open_leases:
            self._trained_lease = self._close_leases()
        if self.gradients.push_due:
            await self._push(request_samples=not self._finished, skip_step=skip)
        if self.has_open_pass and self.synchronous:  # (a step after the loop: learn what it has committed)
            await self.synchronize()

    def _close_leases(self) -> int:
        """Return the number of the last open lease that has samples of its own. A push commits all up to this one."""
        leases, self._open_leases = self._open_leases, []
        batches = sum(map(bool, leases))
        self._closed_batches += batches
        self._closed_steps += 1 if self._accumulates else batches
        self._accumulates = False
        return next(filter(None, reversed(leases)), 0)

    async def _wait_for_turn(self) -> None:
        """Ask the servers whether to push. An agent that is let in meanwhile asks again, as the others do."""
        while True:
            self._just_joined = False
            await self._wait_for_samples()
            if not self._just_joined:
                return

    async def _push(self, *, request_samples: bool = False, skip_step: bool = False) -> None:
        """Push what was trained, and wait for the new values.

        Args:
            request_samples: request the next samples at the same time, and push only the buckets that are due.
        """
        lease, self._trained_lease = self._trained_lease, -1
        parts = self.gradients.take_push(everything=not request_samples)
        weights = [SKIP_STEP for _ in parts] if skip_step and self.synchronous else self.gradients.weights
        pushed = self._communication.push(weights, lease, self.gradients.hyperparameters, parts)
        if request_samples:
            # It must not wait: workers may have read leases ahead, which this agent has to train first.
            self._answer = self._answer or self._request_samples(prefetch=not self.synchronous)
        self._joining |= not await pushed
        self.gradients.apply_values()

    async def _pull(self) -> None:
        """Pull all values, with all rows of embeddings."""
        await self._servers.pull()
        self.gradients.apply_values(all_rows=True)

    async def pull_rows(self, bucket: int, rows: Tensor) -> None:
        """Pull these rows of an embedding (int64, ascending, each once)."""
        await self._servers.pull_rows(bucket, rows)

    async def pull(self) -> None:
        """Pull all values between two steps of this agent, whatever the others do."""
        if self.gradients.has_unpushed:
            await self._push()
        await self._pull()

    async def _wait_for_samples(self, prefetch: bool = False) -> Tensor | None:
        """Return the servers' answer about the next samples. Synchronize with all agents first, if servers order it.

        None: there are no more samples, or the strategy is about to change, or this agent would have to wait. It does
        not wait with ``prefetch``, nor while it has batches that are not pushed.
        """
        may_end = False
        while not (self._finished or self._just_joined or self.pauses_to_save or self._progress.switch_pending):
            answer, self._answer = self._answer, None
            if self._joining:
                if answer is not None:
                    await answer  # (no server has answered it)
                await self._synchronize_all()
                continue
            must_not_wait = prefetch or self.gradients.has_unpushed
            if not await (answer or self._request_samples(must_not_wait, may_end=may_end)):
                self._joining = True
                continue
            message = self._servers.answer
            if message[0] == BARRIER:
                self._synchronizations = int(message[1])
                await self._synchronize_all()
            elif message[0] == END and not must_not_wait and self._open_leases and not may_end:
                # The script could not know that its batch was the last one. So it gets one that says so, with weight 0.
                if (lease := self._repeatable) is not None:
                    return encode_lease(Lease(0, lease.epoch, lease.ranges, 0.0, last=True), self._synchronizations)
                may_end = True
            elif message[0] == END and not must_not_wait:
                self._finished = True
                await self._synchronize_all(last=True)
                self._finished &= not self._joining  # (if it was disconnected, this agent lacks the others' state)
            elif message[0] not in (END, WAIT):
                return message
            elif must_not_wait:
                return None
        return None

    async def close_pass(self) -> None:
        """All agents go on to other data within a step. Servers keep only one loader's leases, so these count now."""
        if self._open_leases:
            logger.warning(
                f"{self._name}: the script goes on to another loader within an accumulated step. Its batches count as "
                "trained, and are lost if this agent ends before optimizer.step(). So make the last step inside the "
                "loop, when loader.is_last_batch is true"
            )
        self._skipped_leases += self._open_leases
        self._close_leases()
        self._joining |= not await self._request_samples(prefetch=True)
        await self._synchronize_all(last=True)
        self.has_open_pass = False

    async def _push_nothing_if_owed(self) -> None:
        """Make an empty push if no optimizer step followed the last batch: with staleness 0 the others wait for it.

        The push commits no lease whose gradient waits for a step. If a ``GradScaler`` has found infinities since the
        batch started, which it shows by a smaller scale, no agent is to make this step.
        """
        if not self._is_push_owed:
            return
        overflow = any(now < start for now, start in zip(self._loss_scales(), self._scales_at_start, strict=True))
        if overflow and self._open_leases:
            self._trained_lease = self._close_leases()
        if overflow and isinstance(self.gradients, ServerGradients):
            self.gradients.forget_step()
        lease, self._trained_lease, self._is_push_owed = self._trained_lease, -1, False
        nothing = [() for _ in self.gradients.buckets]
        weights = [SKIP_STEP if overflow else 0.0 for _ in nothing]
        self._joining |= not await self._communication.push(weights, lease, self.gradients.hyperparameters, nothing)
        self.gradients.apply_values()

    def _request_samples(self, prefetch: bool = False, *, may_end: bool = False) -> Awaitable[bool]:
        within_step = (ENDS_WITHIN_STEP if may_end else WITHIN_STEP) if self._open_leases and not prefetch else 0
        requests = self._progress.requests()._replace(batch_skipped=False)
        must_synchronize = self._leaving or self._diverged or requests.need_exchange
        skipped, self._skipped_leases = self._skipped_leases, []
        return self._servers.request_samples(
            self._batch_size,
            skipped,
            self._synchronizations,
            must_synchronize=must_synchronize,
            within_step=within_step,
            prefetch=prefetch,
        )

    # Synchronization of all agents

    async def synchronize(self) -> None:
        """Pull the same values at all agents, which all call this after the same number of batches."""
        if self.gradients.has_unpushed and not self._joining:
            await self._push()
        if not self._joining:
            await self._exchange_status(barrier=False, buffers=self._buffer_average)
            await self._pull()
            if self.has_open_pass:  # (scripts may have made their steps after the loop)
                self._agree_on_steps(*read_counts(self._status[1])[:2])
                await self._read_server_state(RoundResult(0, not_in_world=True), NO_REQUESTS, keep=True)
            await self._exchange_status(barrier=False)
            self.weights_differ = False

    async def _synchronize_all(self, *, last: bool = False) -> None:
        """Stop with all other agents, let waiting agents join, and continue with the same values.

        Args:
            last: all samples are trained.

        Raises:
            Diverged: weights are not finite. All agents raise it.
        """
        if self.gradients.has_unpushed and not self._joining:  # (other agents train what a joining one had trained)
            await self._push()
        result = await self._exchange_status(barrier=True, buffers=self._buffer_average)
        if result.not_in_world:
            return
        self._joining = False
        requests, _ = read_status(self._status[1])
        saves_together = requests.checkpoint and requests.separate_folder and not requests.writing
        self.pauses_to_save = saves_together and self._batch_size > 0 and not (self.synchronous or last)
        await self._pull()
        self._agree_on_steps(*read_counts(self._status[1])[:2])
        await self._read_server_state(result, requests, keep=requests.checkpoint or last)
        await self._exchange_status(barrier=False)
        if read_status(self._status[1])[1]:
            raise diverged_error(self._steps)

    def _agree_on_steps(self, batches: float, steps: float) -> None:
        """The agents have closed these numbers of batches and steps, on average."""
        self.steps_per_batch = steps / batches if batches else 1.0
        self._closed_batches = self._closed_steps = 0

    async def _read_server_state(self, result: RoundResult, requests: Requests, *, keep: bool) -> None:
        """Nobody pushes now, and the values are pulled. Ask the servers which samples are trained.

        Args:
            keep: if checkpoints are written, also fetch this agent's part of the servers' state.
        """
        status = await self._servers.read_status()
        if status is None:
            self._joining = True  # (this agent was disconnected meanwhile)
            return
        if self._progress.saves_checkpoints and keep:
            await self._servers.keep_state(self._progress.rank, self._progress.size)
        self.in_sync, self.weights_differ = True, False
        self.has_open_pass = decode_json(status, TrainingStatus).has_open_pass
        self._progress.on_servers_stopped(result, status, requests)

    async def _prepare_to_leave(self) -> None:
        """This agent leaves, and has made steps since the last synchronization.

        If agents make each step together, its state is the same as that of the others. Else all synchronize once more.
        """
        answer, self._answer, self._leaving = self._answer, None, True
        while not (self.in_sync or self._joining):
            if self.synchronous and answer is None:
                await self._pull()
                self._agree_on_steps(self._closed_batches, self._closed_steps)
                await self._read_server_state(RoundResult(0, not_in_world=True), NO_REQUESTS, keep=True)
                return
            if not await (answer or self._request_samples(prefetch=True)):
                return
            answer, message = None, self._servers.answer
            if message[0] in (BARRIER, END):
                self._synchronizations, self._finished = int(message[1]), bool(message[0] == END)
                await self._synchronize_all(last=self._finished)
                return
            if message[0] == GRANTED and message.numel() > 2 and not self.synchronous:
                await self.return_assignment(int(message[2]))

    async def _exchange_status(self, *, barrier: bool, buffers: BufferAverage | None = None) -> RoundResult:
        """Wait for all agents, exchange their status, and average these model buffers.

        Args:
            barrier: whether waiting agents may join here.
        """
        own, mean = self._status
        requests = self._progress.requests()
        write_status(
            own,
            requests._replace(
                checkpoint=requests.checkpoint or (barrier and self._leaving),
                writing=requests.writing or (self._finished and self.open_batches > 0),  # (it waits for their step)
            ),
            counts=() if self._joining else (self._closed_batches, self._closed_steps),
            diverged=self._diverged or not self.gradients.is_finite,
        )
        exchanges = [BucketExchange(0, own, mean)]
        if buffers is not None and buffers.copy_in():
            exchanges.append(BucketExchange(1, buffers.flat, buffers.mean))
        result = await self._communication.all_reduce(exchanges, barrier=barrier)
        if not barrier:
            self._progress.on_members_changed(result)
        if len(exchanges) > 1 and buffers is not None and not result.not_in_world:
            buffers.copy_out(float(mean[0]))
        return result

    # State for joining agents and checkpoints

    def shared_tensors(self) -> dict[int, Tensor]:
        """Return the values that all agents share, by the ``id`` of a parameter, where they differ from its own."""
        return self.gradients.shared_tensors()

    def shared_state(self) -> list[Any]:
        """Return the number of epochs and synchronizations, and whether training has finished."""
        return [self._epochs, self._synchronizations, self._finished]

    def load_shared_state(self, state: list[Any]) -> None:
        """Load :meth:`shared_state`. The models have the shared weights already.

        Other agents train the samples that were assigned to this one, so their gradients are dropped.
        """
        self._drop_gradients()
        self.gradients.reset()
        self._just_joined, self._open_leases, self._trained_lease = True, [], -1
        self._accumulates = self._is_push_owed = False
        self._skipped_leases.clear()
        if state:
            self._epochs, self._synchronizations, self._finished = state

    async def fetch_server_state(self) -> None:
        """Fetch all state of the servers into the communicator, while all agents are synchronized."""
        await self._servers.keep_state(0, 1)

    async def restore_server_state(self) -> None:
        """Load the state that communicators were given (``Communicator.load_codec_state``) into the servers."""
        await self._servers.restore_state()
        await self._exchange_status(barrier=False)
        await self._pull_together()

    async def after_resume(self) -> None:
        """Load a checkpoint into the servers. All agents have its weights, and each a part of the servers' state.

        If an agent is lost meanwhile, partitions of its part have their values but not the state of the optimizer.
        """
        self._epochs = self._synchronizations = 0
        self._finished = self._just_joined = self.has_open_pass = False
        await self._load_servers()
        await self.restore_server_state()

    async def local_state(self) -> None:
        """Synchronize, if this agent has made steps since, so that all parts of a checkpoint belong together.

        It has no state of its own.
        """
        if not self.in_sync:
            await self._prepare_to_leave()
            self._leaving = False  # (a script without a loader also saves in this way while it trains)


def synchronizer_of(prepared: PreparedModels) -> ParameterServerSynchronizer:
    """Return the synchronizer of models that parameter servers hold."""
    assert isinstance(prepared.synchronizer, ParameterServerSynchronizer)
    return prepared.synchronizer
