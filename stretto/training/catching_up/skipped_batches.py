"""Lets scripts skip batches, as in ``if not loss.isfinite(): continue``.

Before each batch an agent checks whether a backward pass has run since the previous one. If not, the script has skipped
that batch. The other agents may have trained theirs and wait for the exchange of gradients. So this agent takes part in
it without gradients, and the mean is that of the others. If the script has caught an exception of ``backward()``, the
first buckets may be exchanged already. Then this agent takes part in that of the remaining ones.

The others then clip their gradients, and step their optimizers and schedulers; the script of this agent does not. So
before the next batch this agent receives their weights, and the state of everything else given to ``prepare()``. In the
same place all agents report how many samples they have skipped, and record it in their ledgers. That samples were
skipped is announced in the exchange of gradients (:class:`stretto.training.buckets.bucket.Requests`).

If a script accumulates gradients over several batches, batches that are skipped between two exchanges are only counted.
The same holds with parameter servers, where no agent waits for a missing gradient.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import torch

from stretto.checkpoint import packing
from stretto.checkpoint.state_dict import load_local_state_dict
from stretto.core.logging import logger
from stretto.data import Ledger
from stretto.data.shard_tracker import AnyShard
from stretto.errors import UsageError
from stretto.training.buckets.exchanged_models import unfrozen
from stretto.training.model_state import load_model_state
from stretto.training.peers import MAX_BYTES, Peers
from stretto.training.position import Position
from stretto.training.state import TrainingState

_CALL: Final = "the report of skipped batches"
"""The name of this exchange in error messages."""
_HEADER: Final = 64
"""Bytes before each chunk of a transferred state."""


class SkippedBatches:
    """Detects batches that the script of this agent has skipped, and reports them to the other agents."""

    def __init__(self, position: Position, state: TrainingState, peers: Peers) -> None:
        self._position, self._state, self._peers = position, state, peers
        self._samples = 0
        """Samples that this agent has skipped, and has not reported yet."""
        self._is_announced = False
        """Whether all agents know that one of them has something to report."""
        self._steps_before = 0
        self._handed_out_before = 0
        self._gradients_seen: list[bool] = []
        self._hooked_parameters = set[int]()
        self._drawn_before: int | None = None  # (a resumed run has drawn batches before)
        self._batches_since_exchange = 0
        self._batches_per_exchange, self._exchanged_indices = 1, [0]
        """How many batches lie between two exchanges, and the indices of the ``prepare()`` calls exchanged then."""
        self._has_accumulated = False
        self._missed_step = False
        self._has_told_of_drawing_ahead = False
        self._skipped_first: tuple[AnyShard, int] | None = None
        """The latest pass whose first batch was skipped: its shard, and the epochs at its end."""

    @property
    def has_unreported(self) -> bool:
        """Whether the script has skipped samples that the others do not know of. The current batch may be one."""
        return self._samples > 0 or (
            not self._state.synchronizer.uses_servers and self._has_new_batch and not self._batch_trained
        )

    @property
    def is_missing_from_ledger(self) -> bool:
        """Whether this agent knows of skipped samples that no report has counted yet."""
        return self._samples > 0 or self._is_announced

    @property
    def _has_new_batch(self) -> bool:
        """Whether a batch was drawn that was not checked yet, and there is a model to train."""
        was_drawn = self._drawn_before is not None and (self._position.batches_drawn or 0) > self._drawn_before
        return was_drawn and bool(self._state.prepared)

    @property
    def _backward_ran(self) -> bool:
        return any(prepared.synchronizer.backward_ran for prepared in self._state.prepared)

    @property
    def _batch_trained(self) -> bool:
        """Whether a backward pass has run since the batch was drawn, or none is expected (``torch.no_grad()``)."""
        return self._backward_ran or not torch.is_grad_enabled()

    @property
    def has_seen_backward(self) -> bool:
        """Whether a backward pass has run since the last batch was drawn."""
        return bool(self._gradients_seen) or (self._backward_ran and not self._state.synchronizer.uses_servers)

    def forget_current_batch(self) -> None:
        """This agent has loaded another state, to which the current batch does not belong."""
        self._drawn_before, self._batches_since_exchange = None, 0
        self._handed_out_before = self._position.data.batches_handed_out

    def before_batch(self, exchanged: Sequence[int]) -> None:
        """Check the last batch before the next one is drawn.

        Args:
            exchanged: the ``prepare()`` calls whose gradients were exchanged for it. Further exchanges are appended.
        """
        if self._peers.is_alone:
            self.check_without_exchange()
            self._position.on_samples_skipped(self._samples)
            self._samples = 0
        elif not self._state.synchronizer.uses_servers:
            if self._has_new_batch:
                self._check_batch(exchanged)
            self._drawn_before = self._position.batches_drawn or 0
            for prepared in self._state.prepared:
                prepared.synchronizer.backward_ran = False

    def check_without_exchange(self) -> bool:
        """Return whether the last batch was skipped, if there are no exchanges by which to tell.

        Hooks on the parameters show whether a backward pass has run. The number of steps is not enough: a
        ``GradScaler`` may skip the step.
        """
        position = self._position
        optimizer_steps, handed = position.optimizer_steps, position.data.batches_handed_out
        has_new_batch = handed > self._handed_out_before and bool(self._state.prepared)
        skipped = (
            has_new_batch
            and not self._gradients_seen
            and optimizer_steps == self._steps_before
            and torch.is_grad_enabled()
        )
        if skipped:
            self._count_batch()
        self._drawn_before = position.batches_drawn or 0
        self._handed_out_before, self._steps_before = handed, optimizer_steps
        self._gradients_seen.clear()
        new_parameters = [
            p for model in self._state.models for p in model.parameters() if id(p) not in self._hooked_parameters
        ]
        gradients_seen = self._gradients_seen  # (hooks must not keep models alive)
        with unfrozen(new_parameters):
            for p in (p for p in new_parameters if p.requires_grad):
                p.register_post_accumulate_grad_hook(lambda _: gradients_seen.append(True))
        self._hooked_parameters.update(map(id, new_parameters))
        return skipped

    def _count_batch(self) -> None:
        """Add the samples of the batch to those that are to be reported."""
        shard = self._position.data.training_shard
        if shard is not None:
            self._samples += shard.batch_samples
            if shard.batches_in_pass == 1:
                self._skipped_first = shard, shard.epochs_after_pass

    def before_optimizer_step(self) -> None:
        """Warn if the script has only seemed to skip the first batch of a pass, and trains a batch after its end."""
        if self._skipped_first is None or self._has_told_of_drawing_ahead or self._position.rank:
            return
        shard, epochs = self._skipped_first
        has_ended = epochs == shard.epochs_after_pass and shard.is_last_batch and not shard.in_progress
        if has_ended and self.has_seen_backward and shard is self._position.data.training_shard:
            self._has_told_of_drawing_ahead = True
            logger.warning(
                "the script seems to draw batches ahead, as a prefetcher or list(loader) does. Gradients then get the "
                "weight of another batch, and the proof and checkpoints count the wrong samples. Train each batch "
                "before drawing the next; to load ahead, give agent.shard() num_workers and pin_memory"
            )

    def _check_batch(self, exchanged: Sequence[int]) -> None:
        """Check the last batch, and join the exchange of the others if it was skipped."""
        self._batches_since_exchange += 1
        interrupted = [prepared.synchronizer.exchange_rest() for prepared in self._state.prepared]
        if any(interrupted):  # (the script has caught an exception of backward)
            self._check_can_skip()
            self._count_batch()
            self._miss_step([i for i in self._exchanged_indices if i not in exchanged], send_accumulated=False)
        elif exchanged:
            self._batches_per_exchange, self._exchanged_indices = self._batches_since_exchange, list(exchanged)
            self._batches_since_exchange, self._has_accumulated = 0, False
        elif self._batch_trained:
            self._has_accumulated |= self._backward_ran
        else:
            self._check_can_skip()
            self._count_batch()
            others_wait = self._batches_since_exchange >= self._batches_per_exchange
            if others_wait and not self._state.synchronizer.exchanges_between_steps:
                self._miss_step(self._exchanged_indices, send_accumulated=self._has_accumulated)

    def _check_can_skip(self) -> None:
        if self._state.is_split:
            raise UsageError(
                f"step {self._position.committed_steps + 1}: the script skipped a batch, and agents of several "
                "processes must train every batch: clean bad samples before the model sees them, as with "
                "torch.nan_to_num(x)"
            )

    def _miss_step(self, indices: Sequence[int], *, send_accumulated: bool) -> None:
        """Take part in the exchanges of these ``prepare()`` calls without a batch.

        Args:
            send_accumulated: send the gradients that were accumulated before, instead of nothing.
        """
        for index in indices:
            self._state.prepared[index].synchronizer.exchange_without_batch(adds=send_accumulated)
        self._missed_step, self._batches_since_exchange, self._has_accumulated = True, 0, False

    # The report

    def on_announced(self) -> None:
        """An exchange has told all agents that one of them has skipped samples."""
        self._is_announced = True

    def report_if_announced(self) -> None:
        """Sum the skipped samples of all agents, and bring agents that missed a step up to date."""
        if not self._is_announced or self._peers.is_alone or self._state.synchronizer.uses_servers:
            return
        self._is_announced = False
        sums = self._peers.sum([self._samples, self._missed_step, 1], _CALL)
        if sums is None:
            return
        samples, missed, agents = map(round, sums.tolist())
        self._samples = 0
        self._position.on_samples_skipped(samples)
        if 0 < missed < agents:
            self._catch_up()
        self._missed_step = False

    def report_leased(self, ledger: Ledger) -> None:
        """Sum the skipped samples of all agents, when the parameter servers have reported this ledger."""
        sums = self._peers.sum([self._samples], _CALL)
        if sums is not None:
            self._samples, self._is_announced = 0, False
            if samples := round(float(sums)):
                self._position.on_leased_samples_skipped(ledger, samples)

    @torch.no_grad()
    def _catch_up(self) -> None:
        """Agents that missed the step load the state of the first agent that made it."""
        own = torch.empty(0, dtype=torch.uint8, device="cpu")
        if not self._missed_step:
            shared = self._state.shared_state()
            own = packing.pack_new({"models": shared["models"], "stateful": shared["stateful"]})
        size = torch.zeros(_HEADER, dtype=torch.uint8, device="cpu")
        size[:8].view(torch.int64)[0] = len(own)
        chosen = self._peers.choose_first(size, _CALL)
        if chosen is None:
            return  # (this agent gets the state when it is let in again)
        length, chunk_size = int(chosen[:8].view(torch.int64)), MAX_BYTES - _HEADER
        received = torch.empty(length, dtype=torch.uint8, device="cpu")
        for start in range(0, length, chunk_size):
            chunk = torch.zeros(min(chunk_size, length - start) + _HEADER, dtype=torch.uint8, device="cpu")
            if not self._missed_step:
                chunk[0] = 1
                chunk[_HEADER:] = own[start : start + chunk_size]
            chosen = self._peers.choose_first(chunk, _CALL)
            if chosen is None:
                return
            received[start : start + chunk_size] = chosen[_HEADER:]
        if self._missed_step:
            self._load_state(packing.unpack(received))

    def _load_state(self, state: dict[str, Any]) -> None:
        for model, loaded in zip(self._state.models, state["models"], strict=True):
            load_model_state(model, loaded)
        for part, loaded in zip(self._state.stateful, state["stateful"], strict=True):
            load_local_state_dict(part, loaded)
        self._state.mark_buffers_as_common()
