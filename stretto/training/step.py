"""One training step, from top to bottom.

The script owns the loop. Its loader, its backward pass and its optimizer call :class:`Step`::

    for x, y in agent.shard(dataset):    # before_pass(); then before_batch() and on_batch_drawn() for each batch
        loss(model(x), y).backward()     # send_bucket() for each bucket, on_gradients_averaged(), after_backward()
        optimizer.step()                 # before_optimizer_step(), after_optimizer_step()

The calls come from :mod:`stretto.agent.loaders`, from the hooks on the parameters through
:mod:`stretto.training.exchanges`, and from :mod:`stretto.agent.prepare.optimizer_hooks`.

The strategy decides where the exchange is, and which method of :class:`Step` its synchronizer calls at the end:

* :mod:`stretto.training.gradients.allreduce` averages gradients during backward: ``on_gradients_averaged()``.
* :mod:`stretto.training.gradients.delayed` starts its exchange at the end of backward: ``on_weights_exchanged()``.
* :mod:`stretto.training.local.synchronizer` averages weights after the optimizer step: ``on_weights_exchanged()``.
* :mod:`stretto.training.served` pushes before or after the optimizer step. When all agents synchronize:
  ``on_servers_stopped()``.

The methods of ``Synchronizer`` and ``Peers`` are those of an agent that trains alone. The four modules above override
the former, and :class:`stretto.agent.peers.Connected` overrides the latter.

When an exchange has ended, all agents know whose batches it included. Each agent then commits these batches, and adopts
the new members if agents have joined or left. Only the first exchange of a step is a *barrier*: it commits the
batch, and agents can join in it if the kind of loop allows that.

:class:`Step` orders the calls, and remembers only what the script has done in the current step. The kind of loop says
where a step begins and who counts it (:mod:`stretto.training.loops`). The counters belong to
:class:`~stretto.training.position.Position`, and the models to :class:`~stretto.training.state.TrainingState`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any, Final

from torch import Tensor
from torch.optim import Optimizer

from stretto.core.decoding import decode_json
from stretto.core.event_log import EventLog
from stretto.core.logging import logger
from stretto.core.round import RoundResult
from stretto.data.shard_tracker import AnyShard
from stretto.errors import Diverged
from stretto.training.balance import Balance
from stretto.training.blocking import run_blocking
from stretto.training.buckets.bucket import Bucket, Requests
from stretto.training.catching_up.end_of_run import EndOfRun
from stretto.training.catching_up.skipped_batches import SkippedBatches
from stretto.training.catching_up.skipped_epochs import SkippedEpochs
from stretto.training.checkpoint_timing import CheckpointTiming
from stretto.training.closures import Closure, average_loss, with_first_evaluation
from stretto.training.followers import Schedules, average_followers
from stretto.training.gradient_weight import GradientWeight
from stretto.training.gradients.delayed import DelayedGradientSynchronizer
from stretto.training.guesses import Guesses
from stretto.training.local.weighted_step import WeightedStep
from stretto.training.loops import LoopSelector
from stretto.training.peers import Peers
from stretto.training.position import Position
from stretto.training.prepared_models import PreparedModels
from stretto.training.served import TrainingStatus
from stretto.training.services import Services
from stretto.training.state import TrainingState

END_OF_TRAINING: Final = "the end of the training"
"""The name of the exchange in which all weights are compared."""


@dataclass(frozen=True, slots=True)
class Meeting:
    """The script's function that all agents call together each time ``every`` more samples are trained; never if 0."""

    every: int = 0
    callback: Callable[[], object] = lambda: None

    def call_if_due(self, before: int, after: int) -> None:
        """Call the function if due, given how many samples were trained at the last synchronization and are now."""
        if self.every and after // self.every > before // self.every:
            self.callback()


class Step:
    """The training step of one agent. It is also the :class:`~stretto.training.interface.Progress` of synchronizers.

    Attributes:
        services: checkpoints, and changes of the strategy.
        guesses: what only the script's stack or heap can tell.
        loops: selects the kind of loop that the script runs.
        weight: the weight of the current batch in the mean over agents.
        balance: gives faster agents more samples.
        skipped_batches: deals with batches for which the script calls no ``backward()``.
        skipped_epochs: undoes what a resumed script does after epochs that are already trained.
        end_of_run: ends the data if the other agents have finished without this one.
        meeting: with parameter servers: what the script wants to do when the agents synchronize.
        is_set_up_by_script: whether the script has made the weights equal, and divides the data, as under DDP.
        states_received: how often this agent has joined or returned.
    """

    def __init__(
        self,
        position: Position,
        state: TrainingState,
        peers: Peers,
        services: Services,
        guesses: Guesses,
        event_log: EventLog,
    ) -> None:
        self._position, self._state, self._peers = position, state, peers
        self.services, self.guesses = services, guesses
        self.weight = GradientWeight(state)
        self.balance = Balance(position, peers, event_log)
        self.skipped_batches = SkippedBatches(position, state, peers)
        self.skipped_epochs = SkippedEpochs(position, state)
        self.end_of_run = EndOfRun(position, state, guesses)
        self.loops = LoopSelector(position, state, services, self.end_of_run)
        self.meeting = Meeting()
        self.is_set_up_by_script = False
        self.states_received = 0
        self._schedules = Schedules(position, state, peers)
        self._checkpoint_timing = CheckpointTiming(position, state, peers, self.wait_for_exchange)
        self._weighted_step = WeightedStep()

        self._exchanged: list[int] = []
        """The ``prepare()`` calls whose gradients were exchanged since the batch was drawn, in this order."""
        self._is_barrier = False
        """Whether the present exchange of gradients is the first one of its step."""
        self._next_is_barrier = True
        self._admits_agents = False
        """Whether agents can join in the present exchange of gradients."""
        self._is_accumulating = False
        self._has_accumulated = False
        """Whether gradients were accumulated for an optimizer step that is still to come."""
        self._has_ended_accumulation = False
        self._in_closure = False
        """Whether an optimizer has called its closure. All calls of the closure belong to one step."""
        self._has_new_parameters = False
        self._hidden_gradients: list[tuple[Tensor, Tensor]] = []
        self._steps_left_out = 0
        self._last_compared_step = 0
        self._has_checked_sharding = False

    # 1. The loader

    def on_shard_created(self, shard: AnyShard) -> None:
        """The script has created a loader. The next exchange is no barrier, unless a batch is drawn first."""
        self._position.on_shard_created(shard)
        self._next_is_barrier &= not self.loops.current.backward_begins_step

    def epochs(self, count: int) -> Iterator[int]:
        """Yield the numbers of the epochs that the run has not finished."""
        self._position.on_epoch_loop_begun()
        self.services.resume()
        while not self.end_of_run.has_ended and (epoch := self._position.on_epoch_requested(count)) < count:
            self._end_skipping()
            yield epoch
            if not self._position.is_behind:
                self.skipped_epochs.forget_loop()
        self._end_skipping()

    def _end_skipping(self) -> None:
        if not self._position.is_behind:
            self.skipped_epochs.end()

    def before_pass(self, shard: AnyShard, epoch: int | None) -> None:
        """The script begins a loop over a loader. ``epoch``: its own number for that epoch, if it has one."""
        self.services.resume()
        self._position.on_pass_begun(shard, epoch)
        synchronizer, is_trained = self._state.synchronizer, shard.finished_by_others or self._position.is_behind
        if synchronizer.has_open_pass and shard is not self._position.data.training_shard and not is_trained:
            self.run(synchronizer.close_pass())
        self.end_of_run.before_pass()

    def is_unused(self, shard: AnyShard) -> bool:
        """Whether the script has not begun to train the latest batch of this shard."""
        return self._position.data.is_unused(shard) and not self.skipped_batches.has_seen_backward

    def before_batch(self, shard: AnyShard, loader: int, *, end: bool) -> None:
        """The script asks for the next batch of the loader with this index. ``end``: there is none."""
        self.skipped_epochs.before_batch()
        if self._position.on_batch_requested(shard):
            synchronizer = self._state.synchronizer
            ends_accumulation, self._has_ended_accumulation = self._has_ended_accumulation, False
            self.loops.current.on_batch_finished(
                is_accumulating=self._has_accumulated, ends_accumulation=ends_accumulation
            )
            if synchronizer.exchanges_between_steps:
                is_last = end and shard is self._position.data.training_shard
                self._state.tell_other_processes("last exchange" if is_last else "exchange")
                self.run(synchronizer.before_batch(is_last))
            self._between_steps()
        if end:
            self.weight.end_pass()
            if shard.lockstep:
                self._position.on_pass_ended()
            if self.saves_checkpoints and self.loops.current.agent_saves:
                self.skipped_epochs.on_loop_ended()
            self._state.recorded_means.on_epoch_end(f"{loader}.{shard.epochs_after_pass}")

    def _between_steps(self) -> None:
        """The last batch is trained, and the next one is not drawn yet."""
        if self.end_of_run.before_batch():
            return
        self.skipped_batches.before_batch(self._exchanged)
        self._exchanged.clear()
        if not self._position.open_batches:
            self._position.on_step_over()
        if self.settled:
            self.skipped_batches.report_if_announced()
        self.services.switch_if_due()  # (before the comparison: a switch also exchanges newly trained parameters)
        self._compare_final_weights()
        self.services.save_if_due(within_step=self._checkpoint_timing.must_wait())

    def _compare_final_weights(self) -> None:
        """After the last batch: check once that all agents have the same weights, if the strategy keeps them equal.

        An agent that has joined with the last batch does not know that it was the last one. Then nobody checks.
        """
        position = self._position
        if not position.last_batch_drawn:
            return
        if position.committed_steps in (self._last_compared_step, position.last_join_step):
            return
        if self._peers.is_connected and self.settled and not self._state.synchronizer.uses_servers:
            self._last_compared_step = position.committed_steps
            average_followers(self._state, self._peers)
            self._schedules.compare(END_OF_TRAINING)  # (the report of this call has the checksums)

    def on_batch_drawn(self, shard: AnyShard, share: float) -> None:
        """The loader hands out a batch. ``share``: its size, relative to an equal part of the step."""
        self._state.recorded_means.on_batch_drawn()
        if self._position.data.has_only_peeked_at_other(shard) and not self.guesses.peeks_at_one_batch():
            self._position.on_first_peek_over()
        weight = self._position.on_batch_drawn(shard, share)
        self.begin()
        if shard.lockstep:
            self.weight.set(weight, same_step=len(self._position.data.joint_step.shards) > 1)
            self.balance.on_batch_drawn(shard, share)
        else:
            self.weight.on_leased_batch(share)

    def begin(self) -> None:
        """A step begins: its first exchange is a barrier."""
        self._next_is_barrier, self._has_accumulated = True, False
        if self._state.prepared and not self._state.has_optimizers:
            self.loops.current.on_step_without_optimizer()

    def on_epoch_skipped(self, shard: AnyShard, loader: int, *, whole: bool) -> None:
        """A loop yields no batches, because the run has trained its epochs. See :meth:`SkippedEpochs.begin`."""
        self.skipped_epochs.begin(whole)
        self._state.recorded_means.on_epoch_skipped(f"{loader}.{shard.epochs_after_pass}", whole=whole)

    # 2. The backward pass

    @contextmanager
    def accumulate(self, *, exchanged_later: bool = True) -> Iterator[None]:
        """Only accumulate gradients inside the context.

        Args:
            exchanged_later: False for a backward pass that is not for training.
        """
        if exchanged_later:
            self._has_accumulated = True
            self.weight.on_gradients_accumulated()
            self._position.on_batch_used()
        before, self._is_accumulating = self._is_accumulating, True
        synchronizers = [prepared.synchronizer for prepared in self._state.prepared]
        backward_ran = [synchronizer.backward_ran for synchronizer in synchronizers]
        try:
            with ExitStack() as stack:
                for synchronizer in synchronizers:
                    stack.enter_context(synchronizer.accumulate())
                yield
        finally:
            self._is_accumulating = before
            if not exchanged_later:
                for synchronizer, ran in zip(synchronizers, backward_ran, strict=True):
                    synchronizer.backward_ran = ran

    def on_local_gradient(self) -> None:
        """Outside of :meth:`accumulate`, a gradient ends the accumulation.

        The optimizer step cannot tell that: with local steps, a ``GradScaler`` may skip it on one agent only.
        """
        if not self._is_accumulating:
            self._has_accumulated, self._has_ended_accumulation = False, True

    def release(self) -> None:
        """Exchange the accumulated gradients without another backward pass."""
        for prepared in self._state.prepared:
            prepared.synchronizer.release()

    def send_bucket(
        self, prepared: PreparedModels, index: int, count: int, bucket: Bucket
    ) -> Callable[[], RoundResult | None]:
        """Start to average one of ``count`` buckets of gradients, and return a function that waits for the mean."""
        if index == 0:
            self._exchanged.append(prepared.index)
            self.on_gradients_sent(prepared)
            loop = self.loops.current
            self._is_barrier = self._next_is_barrier
            self._next_is_barrier = loop.backward_begins_step and not self._in_closure
            self._admits_agents = loop.on_gradients_sent() and self._is_barrier
        prepared.nonfinite_check.before_send(index, bucket)
        wait = self._peers.all_reduce_bucket(prepared.index, index, count, bucket, barrier=self._admits_agents)

        def wait_and_check() -> RoundResult | None:
            result = wait()
            prepared.nonfinite_check.after_receive(index, bucket)
            return result

        return wait_and_check

    def on_gradients_sent(self, prepared: PreparedModels) -> None:
        """The gradients of a backward pass are about to be sent, with all that were accumulated before."""
        prepared.gradient_exchanges += not self._peers.is_alone
        self.weight.on_gradients_sent()
        self._position.on_batch_used()

    def on_gradients_averaged(self, result: RoundResult, requests: Requests) -> None:
        """The means of all buckets have arrived. The first exchange of a step commits its batch."""
        self._has_new_parameters = requests.parameters_changed
        if result.not_in_world:
            if result.others_finished:
                self.end_of_run.on_loop_ended()
            return
        if result.others_finished:
            self.end_of_run.on_others_finished(trains=True)
        self._record_requests(requests)
        if self._is_barrier:
            self.commit(result, steps=1, pending=0)
        else:
            self.on_members_changed(result)
        self._state.switch_request.after_gradients_averaged()

    def after_backward(self, prepared: PreparedModels) -> None:
        """Each ``.grad`` is the mean over agents. Parameters that had their first gradient are exchanged now."""
        if self._has_new_parameters:
            self._has_new_parameters = False
            self.services.exchange_new_parameters(prepared)

    def exchange_remaining_gradients(self, prepared: PreparedModels, exchanged: Collection[int]) -> None:
        """Exchange the gradients of all parameters whose ``id`` is not in ``exchanged``, as a part of this step."""
        gradients = [(p, p.grad) for key, p in prepared.models.exchanged.items() if key in exchanged]
        for p, _ in gradients:
            p.grad = None
        self.extend()
        prepared.synchronizer.release()
        self._exchanged.pop()
        for p, gradient in gradients:
            p.grad = gradient

    def extend(self) -> None:
        """The next exchange belongs to the current step, so it is no barrier."""
        self._next_is_barrier = False

    # 3. The optimizer step

    def before_optimizer_step(
        self, prepared: PreparedModels, optimizer: Optimizer, closure: Closure | None
    ) -> Closure | None:
        """An optimizer is about to make a step. Returns the closure that it is to call in place of ``closure``."""
        if closure is None:
            self.skipped_batches.before_optimizer_step()
            self._exchange_own_gradients(prepared, optimizer)
        else:
            closure = with_first_evaluation(optimizer, self._with_mean_loss(prepared, closure))
        synchronizer, check = prepared.synchronizer, prepared.nonfinite_check
        nonfinite = check.check_before_step(
            optimizer, averaged=synchronizer.averages_gradients, alone=self._peers.is_alone
        )
        if nonfinite and check.rule == "skip":
            self._hide_gradients(optimizer)
        if (edits := synchronizer.edits) is not None and _has_parameters(optimizer):
            edits.compare()
        self._weighted_step.begin(optimizer, self.weight.step_share if synchronizer.trains_locally else 1.0)
        is_last = optimizer is prepared.optimizers[-1]
        self.loops.current.before_optimizer_step(optimizer, is_last=is_last)
        if is_last and synchronizer.exchanges_between_steps:
            skip, end_run = nonfinite and check.rule != "warn", nonfinite and check.rule == "raise"
            self.run(synchronizer.before_optimizer_step(skip=skip, end_run=end_run))
        return closure

    def _exchange_own_gradients(self, prepared: PreparedModels, optimizer: Optimizer) -> None:
        """Average gradients that the script has computed without ``backward()``."""
        synchronizer = prepared.synchronizer
        if synchronizer.backward_ran or self._is_accumulating or self._peers.is_alone:
            return
        if not any(p.requires_grad and p.grad is not None for group in optimizer.param_groups for p in group["params"]):
            return
        if synchronizer.averages_gradients:
            synchronizer.release()
        else:
            synchronizer.backward_ran = True  # (the batch is trained, though without a backward pass)

    def _with_mean_loss(self, prepared: PreparedModels, closure: Closure) -> Closure:
        """Return a closure that returns the mean loss over agents, if all agents call it at the same time."""

        def evaluate() -> Any:
            self._in_closure = True  # (all exchanges belong to one step, however often the closure is called)
            loss = closure()
            return average_loss(loss, self.weight.value, self._peers) if prepared.synchronizer.synchronous else loss

        return evaluate

    def _hide_gradients(self, optimizer: Optimizer) -> None:
        """Set all gradients to None for this step. Then the optimizer changes neither weights nor its state."""
        for p in (p for group in optimizer.param_groups for p in group["params"]):
            if p.grad is not None:
                self._hidden_gradients.append((p, p.grad))
                p.grad = None

    def after_optimizer_step(self, prepared: PreparedModels, optimizer: Optimizer) -> None:
        """An optimizer has made a step. The last optimizer of a ``prepare()`` call ends the training step."""
        self._position.on_optimizer_step()
        self._weighted_step.end()
        for p, gradient in self._hidden_gradients:
            p.grad = gradient
        self._hidden_gradients.clear()
        last = prepared.optimizers[-1]
        if optimizer is last or (prepared.synchronizer.trains_locally and self.loops.ends_without(last)):
            self._end()
        else:
            prepared.synchronizer.on_earlier_optimizer_step()
        if (edits := prepared.synchronizer.edits) is not None and _has_parameters(optimizer):
            edits.record()
        self.loops.current.after_optimizer_step()

    def _end(self) -> None:
        """End the step. Strategies with local steps exchange weights here, if their schedule says so."""
        self.weight.end_step()
        loop = self.loops.current
        self._next_is_barrier |= self._in_closure and loop.backward_begins_step
        self._in_closure = False
        self._has_accumulated = False
        synchronizer = self._state.synchronizer
        synchronizer.restore_gradients()
        loop.before_step_ends()
        if self._steps_left_out:
            self._steps_left_out -= 1
        elif synchronizer.exchanges_between_steps:
            self.run(synchronizer.on_optimizer_step())
        self.loops.current.after_step()

    def leave_out(self, steps: int) -> None:
        """Exchange nothing after ``steps`` optimizer steps: the others have made them before this agent joined."""
        self._steps_left_out = steps

    # 4. Any exchange: what it carries, and what follows from it

    def requests(self) -> Requests:
        """Return what this agent asks of the others in the next exchange."""
        return self.services.checkpoint_requests()._replace(
            join=self._peers.agent_waiting_to_join,
            switch=self._state.switch_request.needed or self._state.waits_for_new_layout,
            batch_skipped=self.skipped_batches.has_unreported,
        )

    def _record_requests(self, requests: Requests) -> None:
        """Record what any agent has asked for. All agents learn it in the same exchange."""
        self.services.on_checkpoint_requests(requests)
        if requests.switch:
            self._state.switch_request.announce()
        if requests.batch_skipped:
            self.skipped_batches.on_announced()

    def on_weights_exchanged(self, result: RoundResult, requests: Requests, *, pending: int) -> None:
        """Weights or delayed gradients were exchanged. They include all batches but the last ``pending`` ones."""
        if result.not_in_world:
            return
        self._record_requests(requests)
        self._checkpoint_timing.on_weights_exchanged(requests, has_newcomers=result.has_newcomers)
        pending = 0 if result.has_newcomers else pending  # (samples are divided anew only when none is pending)
        self.commit(result, steps=self.loops.current.steps_in_exchange(pending), pending=pending)

    def commit(self, result: RoundResult, *, steps: int, pending: int) -> None:
        """Record that an exchange has completed ``steps`` steps, with all batches but the last ``pending`` ones."""
        self._warn_if_unsharded()
        if self.loops.current.exchange_counts_steps:
            self._position.on_step_committed(steps)
        committed = self._position.on_round_committed(result.contributors, steps=steps, pending=pending)
        self.on_members_changed(result)
        for shard, batches in committed.items() if result.world is None else ():
            self.balance.on_batches_committed(shard, batches)

    def _warn_if_unsharded(self) -> None:
        """After the first step: warn if the script seems to give the same samples to all agents."""
        position, is_checked = self._position, self._has_checked_sharding or self.is_set_up_by_script
        self._has_checked_sharding = True
        if is_checked or position.rank or position.size == 1 or position.batches_drawn:
            return
        if warning := self.guesses.unsharded_loader_warning(position.size):
            logger.info(warning)

    def on_own_step_sent(self) -> None:
        """A step of this agent has ended, and no exchange round will list this agent as its contributor."""
        if not self._position.catching_up:
            self._position.on_own_step_sent()

    def on_servers_stopped(self, result: RoundResult, status: bytes, requests: Requests) -> None:
        """All agents have synchronized with the parameter servers, which report what is trained."""
        self._record_requests(requests)
        before, servers = self._position.data.ledger, self._state.parameter_server
        assert servers is not None
        trained = decode_json(status, TrainingStatus)
        self._position.on_servers_stopped(trained, servers.steps_per_batch, servers.open_batches)
        after = self._position.data.ledger
        if after is not None and requests.batch_skipped:
            self.skipped_batches.report_leased(after)
        self.on_members_changed(result)
        if before is not None and after is not None:
            self.meeting.call_if_due(before.trained_samples, after.trained_samples)

    def on_members_changed(self, result: RoundResult | None) -> None:
        """Adopt the new members if the exchange has ended with other ones. They may change again meanwhile."""
        while result is not None and result.world is not None:
            if result.others_finished:
                self.on_others_finished()
            self._position.on_members_changed(result.world, result.rank, has_newcomers=result.has_newcomers)
            result = self._peers.enter_world()

    def on_others_finished(self) -> None:
        """The other agents have left the run. Weights that the exchange has averaged are not used yet."""
        self.end_of_run.on_others_finished(trains=self._state.synchronizer.trains_locally)

    def on_state_received(self, state: dict[str, Any]) -> None:
        """This agent joins in the middle of a step, and continues from the state of another one."""
        self.skipped_epochs.end()  # (else it would later restore an older state)
        self.states_received += 1
        self._state.load_shared_state(state, join=True)
        self.weight.ignore_current_step(until_next_batch=not self.loops.current.backward_begins_step)
        self.skipped_batches.forget_current_batch()

    # For the script's own calls, and for synchronizers

    def on_script_ended(self) -> None:
        """The script makes no further step. If it has ended within one, the batches of that step are not trained."""
        servers = self._state.parameter_server
        if not (self.loops.current.agent_saves and (servers.has_open_pass if servers else self._position.awaits_step)):
            return
        if not (servers or self._has_accumulated) and (self._has_scaler_skipped or not self._state.has_optimizers):
            return
        if isinstance(synchronizer := self._state.synchronizer, DelayedGradientSynchronizer):
            self.run(synchronizer.undo_backward_passes())
        self._position.on_ended_within_step()

    @property
    def _has_scaler_skipped(self) -> bool:
        """Whether a ``GradScaler`` has left out the step of the last backward pass: its gradients are of no use."""
        if not (any(prepared.scalers for prepared in self._state.prepared) and self.skipped_batches.has_seen_backward):
            return False
        gradients = [p.grad for model in self._state.models for p in model.parameters() if p.grad is not None]
        values = [x.coalesce().values() if x.is_sparse else x for x in gradients]
        are_cleared = not values or (self.weight.value > 0 and not any(x.any() for x in values))
        return are_cleared or not all(x.isfinite().all() for x in values)

    def run[T](self, exchange: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine of a synchronizer to its end.

        Raises:
            Diverged: weights are not finite. The message names the last checkpoint.
        """
        try:
            return run_blocking(exchange)
        except Diverged as e:
            raise self.services.add_last_checkpoint(e) from None

    def synchronize(self, *, followers: bool = True) -> None:
        """Give all agents the same weights now. ``followers``: also frozen ones that the script changes."""
        self.wait_for_exchange()  # (so that the state of the run has the last batch, also with delayed gradients)
        self.run(self._state.synchronizer.synchronize())
        if followers and not self._position.catching_up:
            average_followers(self._state, self._peers)

    def wait_for_exchange(self) -> None:
        """Wait for the exchange in the background, if there is one. Only one exchange can run at a time."""
        has_left = not (self._peers.is_connected or self._peers.is_alone)
        if self._state.synchronizer.exchanges_between_steps and not has_left:
            self.run(self._state.synchronizer.wait_for_exchange())

    @property
    def settled(self) -> bool:
        """Whether all agents are between two steps and have equal weights, and no exchange is in progress."""
        synchronizer = self._state.synchronizer
        return not self._has_accumulated and synchronizer.in_sync and not synchronizer.accumulation.is_open

    @property
    def is_within_step(self) -> bool:
        """Whether the script has accumulated gradients for an optimizer step that is still to come."""
        return self._has_accumulated and self._position.has_uncounted_batches

    @property
    def open_batches(self) -> int:
        return self._position.open_batches

    @property
    def is_accumulating(self) -> bool:
        """Whether ``backward()`` only accumulates gradients now."""
        return self._is_accumulating

    @property
    def rank(self) -> int:
        return self._position.rank

    @property
    def size(self) -> int:
        return self._position.size

    @property
    def batches_drawn(self) -> int | None:
        return self._position.batches_drawn

    @property
    def last_batch_drawn(self) -> bool:
        return self._position.last_batch_drawn

    @property
    def switch_pending(self) -> bool:
        """Whether the strategy is about to change, or this agent has missed a change."""
        return self._state.switch_request.is_pending

    @property
    def saves_checkpoints(self) -> bool:
        return self.services.saves_checkpoints


def _has_parameters(optimizer: Optimizer) -> bool:
    """One without parameters only counts the steps of an unchanged script, and writes no weights."""
    return any(group["params"] for group in optimizer.param_groups)
