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

from collections.abc import Callable
from typing import Any, Final

import torch

from stretto.agent.state import AgentState
from stretto.agent.synchronizers import Synchronizers
from stretto.checkpoint import packing
from stretto.checkpoint.state_dict import load_local_state_dict
from stretto.communicator import Communicator
from stretto.errors import UsageError
from stretto.training.buckets.exchanged_models import unfrozen

_CALL: Final = "the report of skipped batches"
"""The name of this exchange in error messages."""
_HEADER: Final = 64
"""Bytes before each chunk of a transferred state."""


class SkippedBatchHandler:
    """Detects batches that the script of this agent has skipped.

    Args:
        optimizer_steps: returns how many steps the optimizers of this agent have made.
    """

    def __init__(
        self,
        state: AgentState,
        synchronizers: Synchronizers,
        communicator: Communicator | None,
        optimizer_steps: Callable[[], int],
    ) -> None:
        self._state, self._synchronizers, self._communicator, self._optimizer_steps = (
            state,
            synchronizers,
            communicator,
            optimizer_steps,
        )
        self._steps_before = self._handed_out_before = 0
        self._gradients_seen: list[bool] = []
        self._hooked_parameters = set[int]()
        self._drawn_before: int | None = None  # (a resumed run has drawn batches before)
        self._batches_since_exchange = 0
        self._batches_per_exchange, self._exchanged_indices = 1, [0]
        """How many batches lie between two exchanges, and the indices of the ``prepare()`` calls exchanged then."""
        self._has_accumulated = self._missed_step = False
        state.skipped_batches.current_skipped = lambda: (
            not self._uses_servers and self._has_new_batch and not self._batch_trained
        )
        state.skipped_batches.check_last = self._check_last_batch

    @property
    def _has_new_batch(self) -> bool:
        """Whether a batch was drawn that was not checked yet, and there is a model to train."""
        state = self._state
        was_drawn = self._drawn_before is not None and (state.batches_drawn or 0) > self._drawn_before
        return was_drawn and bool(state.models)

    @property
    def _uses_servers(self) -> bool:
        return self._state.synchronizer is not None and self._state.synchronizer.uses_servers

    @property
    def _batch_trained(self) -> bool:
        """Whether a backward pass has run since the batch was drawn, or none is expected (``torch.no_grad()``)."""
        return self._synchronizers.backward_ran or not torch.is_grad_enabled()

    def reset(self) -> None:
        """Forget the current batch. This agent has loaded the state of the others, who train that batch."""
        self._drawn_before, self._batches_since_exchange, self._handed_out_before = (
            None,
            0,
            self._state.data.batches_handed_out,
        )

    def before_batch(self) -> None:
        """Check the previous batch. Called before the next one is drawn."""
        if self._communicator is None:
            self._check_last_batch()
            self._record_in_ledger(self._state.skipped_batches.samples)
            self._state.skipped_batches.samples = 0
        if self._communicator is None or self._uses_servers:
            return
        if self._has_new_batch:
            self._check_batch()
        self._drawn_before = self._state.batches_drawn or 0
        self._synchronizers.begin_batch()
        skipped = self._state.skipped_batches
        if skipped.reported and self._synchronizers.settled:
            skipped.reported = False
            self._report_skipped(self._communicator)

    def _check_last_batch(self) -> bool:
        """Return whether the last batch was skipped, if there are no exchanges by which to tell.

        Hooks on the parameters show whether a backward pass has run. The number of steps is not enough: a
        ``GradScaler`` may skip the step.
        """
        optimizer_steps, handed = self._optimizer_steps(), self._state.data.batches_handed_out
        has_new_batch = handed > self._handed_out_before and bool(self._state.models)
        skipped = (
            has_new_batch
            and not self._gradients_seen
            and optimizer_steps == self._steps_before
            and torch.is_grad_enabled()
        )
        if skipped:
            self._count_batch()
        self._drawn_before, self._handed_out_before, self._steps_before = (
            self._state.batches_drawn or 0,
            handed,
            optimizer_steps,
        )
        self._gradients_seen.clear()
        new_parameters = [
            p for model in self._state.models for p in model.parameters() if id(p) not in self._hooked_parameters
        ]
        gradients_seen = self._gradients_seen  # (hooks must not keep models alive)
        with unfrozen(new_parameters):
            for p in new_parameters:
                p.register_post_accumulate_grad_hook(lambda _: gradients_seen.append(True))
        self._hooked_parameters.update(map(id, new_parameters))
        return skipped

    def _count_batch(self) -> None:
        """Add the samples of the batch to those that are to be reported."""
        shard = self._state.data.training_shard
        self._state.skipped_batches.samples += shard.batch_samples if shard is not None else 0

    def _record_in_ledger(self, samples: int) -> None:
        """Record that so many samples were skipped."""
        shard = self._state.data.training_shard
        if shard is not None:
            shard.add_skipped(samples)

    def _check_batch(self) -> None:
        """Check the previous batch, and join the exchange of the others if it was skipped."""
        self._batches_since_exchange += 1
        if self._synchronizers.exchange_rest():  # (the script has caught an exception of backward)
            self._check_can_skip()
            self._count_batch()
            exchanged = self._synchronizers.current_step.exchanged
            missing = [index for index in self._exchanged_indices if index not in exchanged]
            self._synchronizers.exchange_zeros(missing, send_accumulated=False)
            self._missed_step, self._batches_since_exchange, self._has_accumulated = True, 0, False
        elif self._synchronizers.current_step.exchanged:
            self._batches_per_exchange, self._exchanged_indices = (
                self._batches_since_exchange,
                list(self._synchronizers.current_step.exchanged),
            )
            self._batches_since_exchange, self._has_accumulated = 0, False
        elif self._batch_trained:
            self._has_accumulated |= self._synchronizers.backward_ran
        else:
            self._check_can_skip()
            self._count_batch()
            if self._state.synchronizer is None and self._batches_since_exchange >= self._batches_per_exchange:
                self._synchronizers.exchange_zeros(self._exchanged_indices, send_accumulated=self._has_accumulated)
                self._missed_step, self._batches_since_exchange, self._has_accumulated = True, 0, False

    def _check_can_skip(self) -> None:
        if self._synchronizers.has_replica_group:
            raise UsageError(
                f"step {self._state.steps + 1}: the script skipped a batch, and agents of several processes must "
                "train every batch: clean bad samples before the model sees them, as with torch.nan_to_num(x)"
            )

    def _report_skipped(self, communicator: Communicator) -> None:
        """Sum the skipped samples of all agents, and bring agents that missed a step up to date."""
        own_samples = self._state.skipped_batches.samples
        (*means, share), result = communicator.average_numbers([own_samples, self._missed_step, 1], _CALL)
        if result is None or result.not_in_world:
            return
        count = len(result.contributors)
        samples, missed = (mean * count / share for mean in means)
        self._state.skipped_batches.samples = 0
        self._record_in_ledger(round(samples))
        if 0.5 < missed < count - 0.5:
            self._catch_up(communicator)
        self._missed_step = False

    @torch.no_grad()
    def _catch_up(self, communicator: Communicator) -> None:
        """Agents that missed the step load the state of the first agent that made it."""
        state = self._state
        own = torch.empty(0, dtype=torch.uint8)
        if not self._missed_step:
            shared = state.shared_state("", ())
            own = packing.pack_new({"models": shared["models"], "stateful": shared["stateful"]})
        size = torch.zeros(_HEADER, dtype=torch.uint8)
        size[:8].view(torch.int64)[0] = len(own)
        length = int(communicator.choose_first(size, _CALL)[:8].view(torch.int64))
        received = torch.empty(length, dtype=torch.uint8)
        chunk_size = len(communicator.scratch) - _HEADER
        for start in range(0, length, chunk_size):
            chunk = torch.zeros(min(chunk_size, length - start) + _HEADER, dtype=torch.uint8)
            if not self._missed_step:
                chunk[0] = 1
                chunk[_HEADER:] = own[start : start + chunk_size]
            received[start : start + chunk_size] = communicator.choose_first(chunk, _CALL)[_HEADER:]
        if self._missed_step:
            self._load_state(packing.unpack(received))

    def _load_state(self, state: dict[str, Any]) -> None:
        for model, loaded in zip(self._state.models, state["models"], strict=True):
            model.load_state_dict(loaded)
        for part, loaded in zip(self._state.stateful, state["stateful"], strict=True):
            load_local_state_dict(part, loaded)
        self._state.mark_buffers_as_common()
